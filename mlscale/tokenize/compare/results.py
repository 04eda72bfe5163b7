"""Evaluation of tokenizer pairs with and without word-boundary markers, and the findings."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from mlscale.core.data.source import hash_texts
from mlscale.core.report.numbers import format_interval, format_percent, format_percentage_points
from mlscale.core.runs.results import to_jsonable
from mlscale.core.runs.run import Run
from mlscale.core.statistics.signs import get_interval_sign
from mlscale.core.system.files import to_json
from mlscale.tokenize.compare.config import CompareConfig
from mlscale.tokenize.compare.training import TokenizerPair, get_tokenizer_directory
from mlscale.tokenize.evaluation.metrics import DEFAULT_RENYI_ALPHA, TokenizerMetrics
from mlscale.tokenize.evaluation.results import (
    TokenizerRow,
    add_boundary_metrics,
    build_tokenizer_row,
    evaluate_tokenizer,
)
from mlscale.tokenize.evaluation.token_counts import TextCounts
from mlscale.tokenize.gold.base import GoldSet
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

MODEL_TITLES = {"bpe": "BPE", "wordpiece": "WordPiece", "unigram": "Unigram"}
FINDING_SENTENCE_KEYS = {
    "f1": "boundary F1",
    "prefix_f1": "prefix F1",
    "suffix_f1": "suffix F1",
}


class MarkerChangeRow(TypedDict):
    """Row of the `changes` table: metrics without markers minus those with them, by gold set."""

    model: str
    size: int
    golds: dict[str, dict[str, Any]]


class MarkerFindingRow(TypedDict):
    """Row of the `findings` table: sentences on the effect of removing one model's markers."""

    model: str
    size: int
    sentences: dict[str, str]


class TokenizerPairEvaluator:
    """Evaluator of tokenizers on one corpus and its gold sets.

    Results for each pair are cached in the run directory, so a resumed run does not repeat them.
    """

    def __init__(
        self,
        text: TextCounts,
        golds: Sequence[GoldSet],
        config: CompareConfig,
        run: Run,
        corpus_sha256: str,
    ) -> None:
        self._text = text
        self._golds = golds
        self._config = config
        self._run = run
        self._conditions = [corpus_sha256, *(gold.source.sha256 for gold in golds)]

    def evaluate_pair(self, pair: TokenizerPair) -> tuple[list[TokenizerRow], MarkerChangeRow]:
        """Return both tokenizers' rows and the change in metrics from removing the markers.

        Sequence lengths are relative to the tokenizer with markers.
        """
        name = f"measures/{pair.model}-{pair.size}.json"
        key = self._compute_cache_key(pair)
        document = self._load_cached(name, key)
        if document is None:
            rows, change = self._evaluate_uncached(pair)
            document = to_jsonable({"key": key, "rows": rows, "change": change})
            self._run.write(name, to_json(document))
        return document["rows"], document["change"]

    def evaluate_other(self, tokenizer: Tokenizer, first: TokenizerRow) -> TokenizerRow:
        """Return the row of a tokenizer trained elsewhere, with lengths relative to `first`."""
        metrics = self._compute_metrics(tokenizer)
        row = build_tokenizer_row(tokenizer, metrics, metrics)
        row["size"] = None
        for values in row["streams"].values():
            values["relative_length"] = (
                values["num_tokens"] / first["streams"]["kept"]["num_tokens"]
            )
        self._add_boundary_metrics([row], [metrics])
        return row

    def _compute_cache_key(self, pair: TokenizerPair) -> str:
        """Hash everything that a pair's metrics depend on."""
        both = (trained.tokenizer.backend.to_str() for trained in (pair.default, pair.prime))
        return hash_texts([*self._conditions, *both])

    def _load_cached(self, name: str, key: str) -> dict[str, Any] | None:
        """Load cached results from before a resume, or return None if they are missing or stale."""
        if self._run.path is None:
            return None
        try:
            document: dict[str, Any] = json.loads((self._run.path / name).read_text("utf-8"))
        except (OSError, ValueError):
            return None
        if document.get("key") != key:
            return None
        self._run.add_artifacts([name])
        return document

    def _evaluate_uncached(self, pair: TokenizerPair) -> tuple[list[TokenizerRow], MarkerChangeRow]:
        both = (pair.default, pair.prime)
        metrics = [self._compute_metrics(trained.tokenizer) for trained in both]
        rows = []
        for trained, by_stream in zip(both, metrics, strict=True):
            row = build_tokenizer_row(trained.tokenizer, by_stream, metrics[0])
            row["size"] = trained.size
            row["path"] = get_tokenizer_directory(trained.variant, trained.size)
            rows.append(row)
        changes = self._add_boundary_metrics(rows, metrics)
        return rows, {"model": pair.model, "size": pair.size, "golds": changes}

    def _compute_metrics(self, tokenizer: Tokenizer) -> dict[TokenStream, TokenizerMetrics]:
        return evaluate_tokenizer(
            tokenizer, self._text, self._golds, self._run, alpha=DEFAULT_RENYI_ALPHA
        )

    def _add_boundary_metrics(
        self, rows: Sequence[TokenizerRow], metrics: Sequence[dict[TokenStream, TokenizerMetrics]]
    ) -> dict[str, dict[str, Any]]:
        """Add boundary metrics to tokenizer rows; return the last row's change from the first."""
        changes = {}
        for gold in self._golds:
            bootstrap = {"num_resamples": self._config.resamples, "seed": self._config.seed}
            for change in add_boundary_metrics(rows, metrics, gold, **bootstrap):
                changes[gold.name] = {
                    name: difference._asdict() | {"n": rows[0]["golds"][gold.name][name]["n"]}
                    for name, difference in change.items()
                }
        return changes


def summarize_findings(
    rows: Sequence[TokenizerRow], changes: Sequence[MarkerChangeRow], size: int
) -> list[MarkerFindingRow]:
    """Summarize the effect of removing markers for each model at one vocabulary size.

    `rows` alternates between the tokenizers with and without markers, in the order of `changes`.
    """
    pairs = zip(rows[::2], rows[1::2], changes, strict=True)
    return [
        {
            "model": change["model"],
            "size": size,
            "sentences": _describe_change(default, prime, change),
        }
        for default, prime, change in pairs
        if change["size"] == size
    ]


def _describe_change(
    default: TokenizerRow, prime: TokenizerRow, change: MarkerChangeRow
) -> dict[str, str]:
    sentences = {}
    for gold, rates in change["golds"].items():
        for rate, title in FINDING_SENTENCE_KEYS.items():
            if rate in rates:
                name = title if len(change["golds"]) == 1 else f"{title}, {gold}"
                before, after = (row["golds"][gold][rate]["value"] for row in (default, prime))
                sentences[name] = format_metric_change(before, after, rates[rate])
    before, after = (row["streams"]["removed"]["num_tokens"] for row in (default, prime))
    with_spaces = prime["streams"]["kept"]["num_tokens"] / default["streams"]["kept"]["num_tokens"]
    sentences["token count"] = (
        f"{_format_ratio(after / before)} without space tokens, {_format_ratio(with_spaces)} with "
        "them"
    )
    sentences["redundancy"] = (
        f"{format_percent(default['redundancy'])} of tokens are duplicates with markers, "
        f"{format_percent(prime['redundancy']) if prime['redundancy'] else 'none'} without"
    )
    return sentences


def format_metric_change(before: float, after: float, change: Mapping[str, Any]) -> str:
    """Describe a metric's change from `before` to `after` and whether it is significant."""
    rates = f"{format_percent(before)} to {format_percent(after)}"
    if change["ci95"] is None:
        return f"{rates}, {format_percentage_points(change['value'])} points"
    size = (
        f"{format_percentage_points(change['value'])} points"
        if get_interval_sign(change["ci95"])
        else "no significant change"
    )
    return f"{rates}, {size} (95% CI {format_interval(change['ci95'], format_percentage_points)})"


def _format_ratio(ratio: float) -> str:
    if round(ratio, 3) == 1:
        return "unchanged"
    return f"{format_percent(abs(ratio - 1), 2)} {'more' if ratio > 1 else 'fewer'}"
