"""Notes on metrics that are omitted, computed on training text, or not meaningful for a corpus."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.data.corpus.docstrings import parse_package_names
from mlscale.core.data.corpus.read import Corpus
from mlscale.core.data.saved_datasets import is_dataset_dict
from mlscale.core.data.scripts import compute_unspaced_fraction
from mlscale.core.inputs.patterns import expand_pattern, is_pattern
from mlscale.tokenize.evaluation.results import TokenizerRow
from mlscale.tokenize.evaluation.token_counts import TextCounts
from mlscale.tokenize.evaluation.unknown import describe_incomplete_parts
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

MIN_UNSPACED_FRACTION = 0.1
"""With more characters than this in scripts without spaces, word-based metrics get a note."""
UNDEFINED_METRICS = {
    "precision": ("boundary precision", "no word is split"),
    "prefix_precision": ("prefix precision", "no prefixed word is split"),
    "suffix_precision": ("suffix precision", "no suffixed word is split"),
    "morph_score": ("MorphScore", "no word with exactly one gold boundary is split"),
}
"""The title of each boundary metric that can be undefined, and the reason."""


def describe_caveats(
    tokenizers: Sequence[Tokenizer], rows: Sequence[TokenizerRow], corpus: Corpus, text: TextCounts
) -> Iterator[str]:
    """Yield the notes on an evaluation.

    Args:
        tokenizers: The evaluated tokenizers.
        rows: Their result rows.
        corpus: The evaluation corpus, which must have been read.
        text: Its word counts.
    """
    yield from _describe_training_text(tokenizers, corpus)
    for row in rows:
        yield from describe_incomplete_parts(row)
    unspaced = compute_unspaced_fraction(text.sample)
    if unspaced > MIN_UNSPACED_FRACTION:
        yield (
            f"{unspaced:.0%} of the text is in scripts without spaces between words, so a whole "
            "phrase counts as one word: tokens per word (fertility) and single-token words are "
            "not meaningful; compare bytes per token instead"
        )
        if any("hunspell" in row["golds"] for row in rows):
            yield "the boundary metrics are computed on Hunspell words, not on the corpus"
    if any(math.isnan(_to_float(row["streams"]["kept"]["kept_whole"])) for row in rows):
        yield "the fraction of single-token words is omitted: the text has no letters or digits"
    for gold in rows[0]["golds"]:
        yield from _describe_boundary_metrics(gold, rows)


def _describe_training_text(tokenizers: Sequence[Tokenizer], corpus: Corpus) -> Iterator[str]:
    """Name the tokenizers whose recorded training corpus is, or overlaps, the evaluation corpus."""
    names: dict[str, list[str]] = {}
    for tokenizer in tokenizers:
        training = tokenizer.facts.get("corpus") or {}
        if training.get("sha256") == corpus.source().sha256:
            names.setdefault("is", []).append(tokenizer.name)
        elif _shares_source(training, corpus):
            names.setdefault("shares a source with", []).append(tokenizer.name)
    for relation, group in names.items():
        yield (
            f"the evaluation corpus {relation} the training corpus of "
            f"{', '.join(dict.fromkeys(group))}, so the corpus metrics may be optimistic; use "
            "`tokenize eval --corpus` with held-out text"
        )


def _shares_source(training: Mapping[str, Any], corpus: Corpus) -> bool:
    """Return whether a training corpus names a package, Hub dataset or file of this corpus."""
    packages = parse_package_names(training.get("version") or "")
    names = [name for name in (training.get("name") or "").split(", ") if name]
    if packages & parse_package_names(corpus.version) or set(names) & set(corpus.hub):
        return True
    names = list(map(os.path.expanduser, names))
    sources = {
        (path / "train" if is_dataset_dict(path) else path).resolve() for path in map(Path, names)
    }
    for matches in map(expand_pattern, filter(is_pattern, map(Path, names))):
        sources |= {(matches.root / name).resolve() for name in matches.files}
    return bool(sources) and any(
        not sources.isdisjoint((file, *file.parents)) for file in map(Path.resolve, corpus.paths)
    )


def _describe_boundary_metrics(gold: str, rows: Sequence[TokenizerRow]) -> Iterator[str]:
    """Describe the metrics and confidence intervals that are undefined on one gold set."""
    absent = [
        affix for affix in ("prefix", "suffix") if f"{affix}_f1" not in rows[0]["golds"][gold]
    ]
    if absent:
        yield (
            f"{gold}: omitted {' and '.join(f'{affix} F1' for affix in absent)}, because no word "
            f"is marked as having only a {' or a '.join(absent)}"
        )
    for metric, (title, reason) in UNDEFINED_METRICS.items():
        names = [
            row["name"]
            for row in rows
            if metric in row["golds"][gold]
            and math.isnan(_to_float(row["golds"][gold][metric]["value"]))
        ]
        if names:
            yield f"{gold}: omitted {title} for {', '.join(names)}, because {reason}"
    without_interval = dict.fromkeys(
        metric
        for row in rows
        for metric, estimate in row["golds"][gold].items()
        if estimate["ci95"] is None and not math.isnan(_to_float(estimate["value"]))
    )
    if without_interval:
        yield (
            f"{gold}: omitted confidence intervals of {', '.join(without_interval)}, because some "
            "bootstrap resamples have no word to compute them on"
        )


def _to_float(value: float | None) -> float:
    """Return NaN for None, which stands for it in rows that were read from JSON."""
    return math.nan if value is None else value
