"""The answers of `mlscale tokenize`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from mlscale.core.report.answers import (
    Difference,
    describe_differences,
    format_estimate,
    format_names,
    format_points,
    format_signed_percent,
    join_clauses,
    join_sentences,
)
from mlscale.core.report.numbers import format_fixed, format_percent
from mlscale.core.report.summary import Document
from mlscale.tokenize.compare.results import MODEL_TITLES
from mlscale.tokenize.evaluation.results import UNK_RATE_WARNING_THRESHOLD, TokenizerRow
from mlscale.tokenize.evaluation.unknown import has_many_unknown_tokens, list_incomplete_languages


def answer_eval(document: Document) -> str:
    """Give the tokenizers' compression, and compare their F1 with that of the first one."""
    rows = document["tables"]["tokenizers"]
    compression = _describe_compression(rows, document["protocol"]["text"])
    return join_sentences(join_clauses(compression, _describe_parity(rows)), _describe_f1(document))


def _describe_parity(rows: Sequence[TokenizerRow]) -> str:
    names = [
        f"{language} with {row['name']}"
        for row in rows
        for language in list_incomplete_languages(row)
    ]
    if not names:
        return ""
    return f"Unknown or dropped characters make the parity of {format_names(names)} unreliable"


def _describe_compression(rows: Sequence[TokenizerRow], source: Mapping[str, Any]) -> str:
    sizes = sorted(
        (size, row["name"]) for row in rows if (size := row["streams"]["kept"]["bytes_per_token"])
    )
    if not sizes:
        return "The text has no tokens"
    low, high = (f"{format_fixed(size)} bytes with {name}" for size, name in (sizes[0], sizes[-1]))
    text = low if len(sizes) == 1 else f"from {low} to {high}"
    if len(sizes) > 1 and sizes[0][0] == sizes[-1][0]:
        text = f"{format_fixed(sizes[0][0])} bytes with each tokenizer"
    # Without --corpus, the text is not one that the user gave.
    corpus = " of Python docstrings" if source["origin"] == "packages" else ""
    return (
        f"Counting space tokens, the average token{corpus} covers {text}{_describe_unknown(rows)}"
    )


def _describe_unknown(rows: Sequence[TokenizerRow]) -> str:
    """Return a clause on the tokenizers that lose much of the text, or "" if there are none."""
    unknown = [row["name"] for row in rows if has_many_unknown_tokens(row)]
    dropping = [row["name"] for row in rows if row.get("dropped", 0) > UNK_RATE_WARNING_THRESHOLD]
    clauses = [
        f"{cause} distort the counts of {format_names(names)}"
        for cause, names in (("unknown tokens", unknown), ("dropped characters", dropping))
        if names
    ]
    return f", but {' and '.join(clauses)}" if clauses else ""


def _describe_f1(document: Document) -> str:
    """Describe the first labeled dataset, which the user asked for, or else the first gold set."""
    first, *others = document["tables"]["tokenizers"]
    protocol = document["protocol"]
    if dataset := next(iter(protocol["labeled"]), None):
        metric = f"naive Bayes macro-F1 on {dataset}"
        score = first["labeled"][dataset]["macro_f1"]
        changes = [row["labeled"][dataset]["to_first"] for row in others]
    elif gold := next(iter(protocol["golds"]), None):
        metric = f"morpheme boundary F1 on {gold}"
        score = first["golds"][gold]["f1"]
        changes = [
            row["rates"]["f1"] for row in document["tables"]["differences"] if row["gold"] == gold
        ]
    else:
        return ""
    if score["value"] is None:
        return ""
    if not others:
        return f"The {metric} is {format_estimate(score['value'], score['ci95'], format_percent)}"
    differences = [
        Difference(row["name"], change["value"], change["ci95"])
        for row, change in zip(others, changes, strict=True)
    ]
    baseline = f"{format_percent(score['value'])} for {first['name']}"
    return describe_differences(metric, baseline, differences, format_points, " points")


def answer_compare(document: Document) -> str:
    """Say what removing the word-boundary markers does, at the largest vocabulary size."""
    tables = document["tables"]
    size = max(row["size"] for row in tables["changes"])
    rows = [row for row in tables["tokenizers"] if row["size"] == size]
    tokens = (
        f"At a vocabulary size of {size:,}, removing the word-boundary markers changes the token "
        f"count by {_format_token_changes(rows, 'kept')} with space tokens, and by "
        f"{_format_token_changes(rows, 'removed')} without them{_describe_unknown(rows)}"
    )
    gold = next(iter(document["protocol"]["golds"]), None)
    if gold is None:
        return join_sentences(tokens)
    changes = {
        row["model"]: row["golds"][gold]["f1"] for row in tables["changes"] if row["size"] == size
    }
    differences = [
        Difference(MODEL_TITLES[model], change["value"], change["ci95"])
        for model, change in changes.items()
    ]
    metric = f"morpheme boundary F1 on {gold}"
    return join_sentences(
        tokens,
        describe_differences(metric, "keeping the markers", differences, format_points, " points"),
    )


def _format_token_changes(rows: Sequence[TokenizerRow], stream: str) -> str:
    """Format the range over the models. The rows alternate between with and without markers."""
    counts = [row["streams"][stream]["num_tokens"] for row in rows]
    changes = [after / before - 1 for before, after in zip(counts[::2], counts[1::2], strict=True)]
    low, high = map(format_signed_percent, (min(changes), max(changes)))
    return low if low == high else f"between {low} and {high}"
