"""The confidence-interval policy for results over seeds, and the verdicts that follow from it.

- The unit is the seed: each training run contributes one value.
- A mean gets a 95% t-interval, and a difference gets a t-interval paired by seed.
- There is no interval for one seed, for a non-finite value, or for a few identical values (see
  `intervals.mean_interval`).
- Callers exclude diverged seeds and report them. A censored seed counts at its budget.
- "Better" and "worse" need an interval that excludes zero (`get_interval_sign`). An interval that
  includes zero is not evidence of equality: "no worse" needs a margin (`assess_noninferiority`).
- If more seeds of one method diverged, its survivors can only show that it is worse
  (`withhold_biased_interval`).

Return values are plain data for the tables of a result.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Any, Literal, NotRequired, TypedDict, cast

import numpy as np
from numpy.typing import ArrayLike

from mlscale.core.statistics.intervals import ConfidenceInterval, mean_interval, t_interval
from mlscale.core.statistics.signs import get_interval_sign

INTERVAL_METHOD = "95% t-interval over seeds; differences are paired by seed"
REFERENCE_VERDICT = "reference"
"""Stands in place of a verdict for the method with which the others are compared."""
BIASED_DIFFERENCE = "inconclusive, because more seeds of one side diverged"


class Verdict(StrEnum):
    """The outcome of a paired comparison."""

    BETTER = "better"
    WORSE = "worse"
    NOT_SIGNIFICANT = "not significant"
    EQUAL = "equal on every seed"
    CONSTANT = "constant difference"
    NOT_FINITE = "not finite"
    TOO_FEW_SEEDS = "too few seeds"
    BIASED = "inconclusive"


VERDICT_BY_SIGN = {1: Verdict.BETTER, -1: Verdict.WORSE, 0: Verdict.NOT_SIGNIFICANT}
"""The verdict for each sign of `get_interval_sign`, for a metric where higher is better."""


class SeedSummary(TypedDict):
    """A metric over seeds: the per-seed values, their mean, and its 95% CI if there is one."""

    values: list[float]
    mean: float
    ci95: ConfidenceInterval | None


class MeanDifference(SeedSummary):
    """Per-seed differences between two methods, over the seeds that they have in common.

    `is_biased` is present if `withhold_biased_interval` has removed the interval.
    """

    seeds: list[int]
    is_biased: NotRequired[bool]


class MeanCurve(TypedDict):
    """A mean curve over seeds with its pointwise 95% band, if there is one."""

    mean: list[float]
    low: list[float] | None
    high: list[float] | None


def summarize_seeds(values: Sequence[float | None]) -> SeedSummary | None:
    """Return the mean of one value per seed, with its t-interval.

    Returns:
        None if there are no values or one is missing.
    """
    present_R = [float(value) for value in values if value is not None]
    if not present_R or len(present_R) < len(values):
        return None
    return summarize_values(present_R)


def summarize_values(values: Iterable[float]) -> SeedSummary:
    """Return the mean and t-interval of one value per seed; there must be at least one value."""
    values_R = [float(value) for value in values]
    return {"values": values_R, "mean": float(np.mean(values_R)), "ci95": mean_interval(values_R)}


def summarize_seed_curves(curves_RK: ArrayLike) -> MeanCurve:
    """Return the mean of R curves of K points, with a t-interval at each point.

    The band has zero width at points where all seeds agree. There is no band for one seed or if
    a value is missing or non-finite.
    """
    curves_RK = np.asarray(curves_RK, dtype=np.float64)
    mean_K: list[float] = curves_RK.mean(axis=0).tolist()
    if len(curves_RK) < 2 or not np.isfinite(curves_RK).all():
        return {"mean": mean_K, "low": None, "high": None}
    band = [
        mean_interval(values_R) or (mean, mean)
        for values_R, mean in zip(curves_RK.T, mean_K, strict=True)
    ]
    return {"mean": mean_K, "low": [low for low, _ in band], "high": [high for _, high in band]}


def index_by_seed(seeds: Sequence[int], summary: SeedSummary | None) -> dict[int, float]:
    """Map each seed to its value in a summary; empty if there is no summary."""
    return {} if summary is None else dict(zip(seeds, summary["values"], strict=True))


def compute_paired_difference(
    first: Mapping[int, float], second: Mapping[int, float]
) -> MeanDifference | None:
    """Return the mean of `first` minus `second` over their common seeds, with a paired t-interval.

    Both arguments map seeds to values. Returns None if they have no seed in common.
    """
    seeds = [seed for seed in first if seed in second]
    if not seeds:
        return None
    values = [float(first[seed] - second[seed]) for seed in seeds]
    ci95 = mean_interval(values, scale=max(abs(first[seed]) for seed in seeds))
    return {"seeds": seeds, "values": values, "mean": float(np.mean(values)), "ci95": ci95}


def withhold_biased_interval[DifferenceT: Mapping[str, Any] | None](
    difference: DifferenceT, excess_diverged: int, *, higher_is_better: bool = True
) -> DifferenceT:
    """Remove the interval of a difference, unless it favors the method that diverged less often.

    The surviving seeds are a method's best, so they cannot show that it is better or equal.

    Args:
        difference: The first method's metric minus the second's.
        excess_diverged: The first method's number of diverged seeds minus the second's.
        higher_is_better: The direction of the metric.
    """
    if difference is None or not excess_diverged:
        return difference
    sign_if_stable_wins = -1 if (excess_diverged > 0) == higher_is_better else 1
    if get_interval_sign(difference["ci95"]) == sign_if_stable_wins:
        return difference
    return cast("DifferenceT", {**difference, "ci95": None, "is_biased": True})


def get_verdict(difference: Mapping[str, Any] | None, *, higher_is_better: bool = True) -> Verdict:
    """Return the verdict on the first method of a `MeanDifference`."""
    if difference is None:
        return Verdict.TOO_FEW_SEEDS
    if difference.get("is_biased"):
        return Verdict.BIASED
    sign = get_interval_sign(difference["ci95"])
    if sign is None:
        return explain_missing_interval(difference["values"])
    return VERDICT_BY_SIGN[sign if higher_is_better else -sign]


def explain_missing_interval(differences: Sequence[float | None]) -> Verdict:
    """Return why per-seed differences have no interval. None is a stored non-finite value."""
    if len(differences) < 2:
        return Verdict.TOO_FEW_SEEDS
    if not all(value is not None and math.isfinite(value) for value in differences):
        return Verdict.NOT_FINITE
    return Verdict.CONSTANT if any(differences) else Verdict.EQUAL


def compute_combined_interval(
    summary: SeedSummary, variance: float, num_texts: int
) -> ConfidenceInterval | None:
    """Return a 95% CI of a mean difference that covers both seed and test-set sampling variance.

    78 correct out of 80 does not beat 77, however many seeds agree. The two variances are added,
    with Welch-Satterthwaite degrees of freedom.

    Args:
        summary: The difference, summarized over seeds.
        variance: Variance of its mean due to sampling the evaluation texts.
        num_texts: Number of evaluation texts.

    Returns:
        None if there are fewer than two seeds or two texts.
    """
    num_seeds = len(summary["values"])
    if num_seeds < 2 or num_texts < 2:
        return None
    seed_variance = float(np.var(summary["values"], ddof=1)) / num_seeds
    total_variance = seed_variance + variance
    if not total_variance:
        return summary["mean"], summary["mean"]
    dof = total_variance**2 / (seed_variance**2 / (num_seeds - 1) + variance**2 / (num_texts - 1))
    return t_interval(summary["mean"], total_variance, dof)


def assess_noninferiority(
    ci95: Sequence[float] | None, margin: float
) -> Literal["non-inferior", "inferior", "inconclusive"]:
    """Test non-inferiority by comparing the CI of a difference with `-margin`.

    Args:
        ci95: Interval of candidate minus reference, for a metric where higher is better.
        margin: Largest acceptable loss, in the unit of the metric.
    """
    if ci95 is not None and ci95[0] > -margin:
        return "non-inferior"
    if ci95 is not None and ci95[1] < -margin:
        return "inferior"
    return "inconclusive"


def summarize_correlations(values: Sequence[float]) -> SeedSummary | None:
    """Summarize one correlation coefficient per seed, with the interval clipped to [-1, 1]."""
    summary = summarize_seeds(values)
    if summary is None or summary["ci95"] is None:
        return summary
    low, high = summary["ci95"]
    return {**summary, "ci95": (max(low, -1.0), min(high, 1.0))}


def spearman_correlation(first_N: ArrayLike, second_N: ArrayLike) -> float | None:
    """Return Spearman's rank correlation of two (N,) arrays, with average ranks for ties.

    Returns:
        A value in [-1, 1], or None if either array is constant or contains NaN.
    """
    from scipy.stats import spearmanr  # The import takes more than a second.

    if len(np.unique(first_N)) < 2 or len(np.unique(second_N)) < 2:
        return None
    correlation = float(spearmanr(first_N, second_N).statistic)
    return None if np.isnan(correlation) else correlation
