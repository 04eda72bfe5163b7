"""Result rows of a tokenizer evaluation: corpus metrics per stream, and boundary metrics."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NotRequired, TypedDict

from mlscale.core.report.numbers import format_significant
from mlscale.core.runs.run import Run
from mlscale.tokenize.evaluation.bootstrap import percentile_interval
from mlscale.tokenize.evaluation.boundaries import (
    MetricDifference,
    bootstrap_boundary_metrics,
    compute_paired_differences,
)
from mlscale.tokenize.evaluation.metrics import TokenizerMetrics, compute_tokenizer_metrics
from mlscale.tokenize.evaluation.token_counts import TextCounts, count_dropped_chars, count_tokens
from mlscale.tokenize.gold.base import GoldSet
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

TOKEN_STREAMS: tuple[TokenStream, ...] = ("kept", "removed")
CORPUS_METRICS = (
    "num_tokens",
    "fertility",
    "bytes_per_token",
    "kept_whole",
    "unknown",
    "num_used",
    "shannon",
    "renyi",
)
"""Corpus metrics that a result row stores for each stream."""
UNK_RATE_WARNING_THRESHOLD = 0.01
"""A note is shown if more than this fraction of the non-whitespace tokens is unknown."""


class MetricEstimate(TypedDict):
    """A metric's value, its 95% bootstrap confidence interval and the sample size."""

    value: float
    ci95: tuple[float, float] | None
    n: int


class TokenizerRow(TypedDict):
    """Row of the `tokenizers` table; `size` is the requested vocabulary size in a comparison."""

    name: str
    path: str
    kind: str
    spaces: str
    vocabulary_size: int
    redundancy: float
    streams: dict[str, dict[str, float]]
    golds: dict[str, dict[str, MetricEstimate]]
    dropped: NotRequired[float]
    size: NotRequired[int | None]
    labeled: NotRequired[dict[str, dict[str, Any]]]
    files: NotRequired[dict[str, dict[str, int]]]
    languages: NotRequired[dict[str, dict[str, Any]]]


def evaluate_tokenizer(
    tokenizer: Tokenizer, text: TextCounts, golds: Sequence[GoldSet], run: Run, *, alpha: float
) -> dict[TokenStream, TokenizerMetrics]:
    """Compute a tokenizer's metrics with whitespace tokens (also scoring gold sets) and without."""

    def on_progress(num_encoded: int, total: int) -> None:
        run.reporter.progress(num_encoded, total, f"encoding distinct words with {tokenizer.name}")

    tokens = count_tokens(tokenizer, text, on_progress)
    if tokens.by_line:
        run.note(f"{tokenizer.name} has tokens that can span words, so every line was encoded")
    metrics = {
        stream: compute_tokenizer_metrics(
            tokenizer,
            text,
            golds if stream == TOKEN_STREAMS[0] else (),
            stream=stream,
            alpha=alpha,
            tokens=tokens,
        )
        for stream in TOKEN_STREAMS
    }
    unknown = metrics["removed"].unknown
    if unknown > UNK_RATE_WARNING_THRESHOLD:
        run.note(
            f"{tokenizer.name}: {format_significant(100 * unknown, 2)}% of the text's tokens are "
            "unknown, so its token count does not cover the whole text"
        )
    segments = text.line_starts + text.line_internal
    if num_dropped := count_dropped_chars(tokenizer, segments):
        num_chars = sum(len(segment) * count for segment, count in segments.items())
        dropped = num_dropped / num_chars
        metrics = {stream: replace(values, dropped=dropped) for stream, values in metrics.items()}
        run.note(
            f"{tokenizer.name} has no unknown token and drops {num_dropped:,} of {num_chars:,} "
            "characters, so its token count does not cover the whole text"
        )
    return metrics


def build_tokenizer_row(
    tokenizer: Tokenizer,
    metrics: dict[TokenStream, TokenizerMetrics],
    reference: dict[TokenStream, TokenizerMetrics],
) -> TokenizerRow:
    """Build a tokenizer's result row without gold metrics; lengths are relative to `reference`."""
    first = metrics[TOKEN_STREAMS[0]]
    row: TokenizerRow = {
        "name": tokenizer.name,
        "path": tokenizer.path.as_posix() if tokenizer.path else "None",
        "kind": tokenizer.kind,
        "spaces": tokenizer.spaces,
        "vocabulary_size": first.vocabulary_size,
        "redundancy": first.redundancy,
        "streams": {
            stream: {name: getattr(values, name) for name in CORPUS_METRICS}
            | {"relative_length": values.relative_length(reference[TOKEN_STREAMS[0]])}
            for stream, values in metrics.items()
        },
        "golds": {},
    }
    if first.dropped:
        row["dropped"] = first.dropped
    return row


def add_boundary_metrics(
    rows: Sequence[TokenizerRow],
    metrics: Sequence[dict[TokenStream, TokenizerMetrics]],
    gold: GoldSet,
    *,
    num_resamples: int,
    seed: int,
) -> list[dict[str, MetricDifference]]:
    """Add each tokenizer's boundary metrics and confidence intervals on a gold set to its row.

    Returns:
        The paired differences from the first tokenizer, for each of the others.
    """
    all_counts = [by_stream[TOKEN_STREAMS[0]].golds[gold.name] for by_stream in metrics]
    resamples = bootstrap_boundary_metrics(all_counts, num_resamples=num_resamples, seed=seed)
    for row, counts, rates_B in zip(rows, all_counts, resamples, strict=True):
        num_words = counts.num_words()
        row["golds"][gold.name] = {
            name: {
                "value": value,
                "ci95": percentile_interval(rates_B[name], num_words[name]),
                "n": num_words[name],
            }
            for name, value in counts.values().items()
        }
    others = zip(all_counts[1:], resamples[1:], strict=True)
    return [
        compute_paired_differences(all_counts[0], counts, resamples[0], rates_B)
        for counts, rates_B in others
    ]
