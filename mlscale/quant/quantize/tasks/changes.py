"""The change of a metric between two models, with a confidence interval paired by example.

Shape letters: N examples.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from mlscale.core.data.labeled.tags import compute_f1
from mlscale.core.statistics.intervals import (
    ConfidenceInterval,
    mean_interval,
    paired_accuracy_interval,
)
from mlscale.quant.metrics.outputs import MIN_SEQUENCES_FOR_CI
from mlscale.quant.quantize.rows import TaskMetricRow

if TYPE_CHECKING:
    Values = NDArray[np.float64]

NUM_BOOTSTRAP_SAMPLES = 1000


def make_row(
    measured: str, before: float, after: float, ci95: ConfidenceInterval | None, count: int | None
) -> TaskMetricRow:
    """Return the row of a metric whose change is a difference.

    If all examples change by the same amount, usually zero, there is no interval. One of zero
    width would claim that no other example can differ.
    """
    if ci95 is not None and ci95[0] == ci95[1]:
        ci95 = None
    return {
        "measured": measured,
        "before": float(before),
        "after": float(after),
        "change": float(after - before),
        "ci95": ci95,
        "texts": count,
    }


def compare_means(measured: str, before_N: Values, after_N: Values) -> TaskMetricRow:
    """Compare the means of per-example values. Zeros and ones get the Agresti-Min interval."""
    if not np.isin([before_N, after_N], (0, 1)).all():
        return compare_ratios(measured, before_N, after_N, np.ones(len(before_N)))
    num_gained = int((after_N > before_N).sum())
    num_lost = int((after_N < before_N).sum())
    ci95 = paired_accuracy_interval(num_gained, num_lost, len(before_N))
    return make_row(measured, before_N.mean(), after_N.mean(), ci95, len(before_N))


def compare_ratios(
    measured: str, before_N: Values, after_N: Values, counts_N: Values
) -> TaskMetricRow:
    """Compare a metric that divides a sum by a count, such as word errors by words.

    The t-interval is that of the linearized ratio estimator, with the example as its unit. An
    example may have errors but no words.
    """
    before = before_N.sum() / counts_N.sum()
    after = after_N.sum() / counts_N.sum()
    changes_N = after_N - before_N
    is_used_N = (counts_N > 0) | (changes_N != 0)
    ci95 = None
    if is_used_N.sum() >= MIN_SEQUENCES_FOR_CI:
        residuals_N = (changes_N - (after - before) * counts_N)[is_used_N]
        ci95 = mean_interval(after - before + residuals_N / counts_N[is_used_N].mean())
    return make_row(measured, before, after, ci95, len(counts_N))


def compare_f1(measured: str, before_N3: Values, after_N3: Values) -> TaskMetricRow:
    """Compare micro-averaged F1, given each example's correct, true and predicted spans.

    F1 is a ratio whose denominator differs between the models, so each is linearized on its own.
    """
    scores = []
    residuals = []
    for counts_N3 in (before_N3, after_N3):
        score = compute_f1(*counts_N3.sum(axis=0))
        spans_N = counts_N3[:, 1] + counts_N3[:, 2]
        residuals.append((2 * counts_N3[:, 0] - score * spans_N) / (spans_N.mean() or 1.0))
        scores.append(score)
    before, after = scores
    ci95 = None
    if len(before_N3) >= MIN_SEQUENCES_FOR_CI:
        ci95 = mean_interval(after - before + residuals[1] - residuals[0], scale=1.0)
    return make_row(measured, before, after, ci95, len(before_N3))


def bound_unchanged(row: TaskMetricRow) -> TaskMetricRow:
    """Give a fraction that no example changes the interval of a classifier in that case."""
    if row["change"] or row["ci95"] or not row["texts"]:
        return row
    return row | {"ci95": paired_accuracy_interval(0, 0, row["texts"])}


def compare_perplexities(before_N: Values, after_N: Values, counts_N: Values) -> TaskMetricRow:
    """Compare perplexities, given each example's summed NLL in nats. The change is relative."""
    row = compare_ratios("perplexity", before_N, after_N, counts_N)
    ci95 = row["ci95"]
    return row | {
        "before": float(np.exp(row["before"])),
        "after": float(np.exp(row["after"])),
        "change": float(np.expm1(row["change"])),
        "ci95": ci95 and (float(np.expm1(ci95[0])), float(np.expm1(ci95[1]))),
    }


def compare_with_original(measured: str, similarities_N: Values) -> TaskMetricRow:
    """Summarize each example's similarity to the original model's output, which itself has 1."""
    ones_N = np.ones(len(similarities_N))
    return clip_interval(compare_ratios(measured, ones_N, similarities_N, ones_N), -2.0, 0.0)


def compare_agreement(measured: str, num_same: int, count: int) -> TaskMetricRow:
    """Summarize how many outputs equal the original model's, with the Clopper-Pearson interval."""
    from scipy.stats import binomtest

    low, high = binomtest(num_same, count).proportion_ci()
    return make_row(measured, 1.0, num_same / count, (float(low) - 1, float(high) - 1), count)


def clip_interval(row: TaskMetricRow, low: float, high: float) -> TaskMetricRow:
    """Limit the interval of a row to the changes that are possible."""
    ci95 = row["ci95"]
    return row | {"ci95": ci95 and (max(ci95[0], low), min(ci95[1], high))}


def compare_correlations(before_N: Values, after_N: Values, labels_N: Values) -> TaskMetricRow:
    """Compare two models' Pearson correlations with the labels, by a paired bootstrap."""
    rng = torch.Generator().manual_seed(0)
    changes = []
    for _ in range(NUM_BOOTSTRAP_SAMPLES):
        rows_N = torch.randint(len(labels_N), labels_N.shape, generator=rng).numpy()
        old, new = (_correlate(scores[rows_N], labels_N[rows_N]) for scores in (before_N, after_N))
        changes.append(new - old)
    low, high = np.quantile(changes, [0.025, 0.975])
    before, after = (_correlate(scores, labels_N) for scores in (before_N, after_N))
    return make_row("correlation", before, after, (float(low), float(high)), len(labels_N))


def _correlate(scores_N: Values, labels_N: Values) -> float:
    """Return the Pearson correlation, which is 0 for constant scores."""
    with np.errstate(divide="ignore", invalid="ignore"):
        return float(np.nan_to_num(np.corrcoef(scores_N, labels_N)[0, 1]))
