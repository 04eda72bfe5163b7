"""The confidence-interval policy for results over seeds, and the verdicts that follow from it.

- The unit is the seed: each training run contributes one value.
- A mean gets a 95% t-interval, and a difference gets a t-interval paired by seed.
- There is no interval for one seed, for a non-finite value, or for a few identical values (see
  `intervals.mean_interval`).
- Callers exclude diverged seeds and report them. A censored seed counts at its budget.
- "Better" and "worse" need an interval that excludes zero (`side`). An interval that includes zero
  is not evidence of equality: "no worse" needs a margin (`assess_noninferiority`).

Return values are plain data for the tables of a result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypedDict

import numpy as np

from mlscale.core.intervals import Interval, mean_interval, t_interval

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import ArrayLike, NDArray

INTERVAL_METHOD = "95% t-interval over seeds; differences are paired by seed"
BETTER = {1: "better", -1: "worse", 0: "not told apart", None: "too few seeds to tell"}
"""Stored verdict for each value of `side`, for a metric where higher is better."""


class OverSeeds(TypedDict):
    """A measure over seeds: a value of each, their mean, and its 95 % interval if there is one."""

    values: list[float]
    mean: float
    ci95: Interval | None


class Difference(OverSeeds):
    """Differences between two models over the seeds that both were trained with."""

    seeds: list[int]


class MeanCurve(TypedDict):
    """A mean curve over seeds with its pointwise 95% band, if there is one."""

    mean: list[float]
    low: list[float] | None
    high: list[float] | None


def over_seeds(values: Sequence[float | None]) -> OverSeeds | None:
    """Return the mean of one value per seed, with its t-interval.

    Returns:
        None if there are no values or one is missing.
    """
    known_R = [float(value) for value in values if value is not None]
    if not known_R or len(known_R) < len(values):
        return None
    return {"values": known_R, "mean": float(np.mean(known_R)), "ci95": mean_interval(known_R)}


def curve_over_seeds(curves_RK: ArrayLike) -> MeanCurve:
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


def by_seed(seeds: Sequence[int], measure: OverSeeds | None) -> dict[int, float]:
    """Return the values of a measure by seed; {} where there is none."""
    return {} if measure is None else dict(zip(seeds, measure["values"], strict=True))


def difference(first: Mapping[int, float], second: Mapping[int, float]) -> Difference | None:
    """Return the mean of `first` minus `second` over their common seeds, with a paired t-interval.

    Args:
        first: Values by seed.
        second: Values by seed.

    Returns:
        None if they have no seed in common.
    """
    seeds = [seed for seed in first if seed in second]
    if not seeds:
        return None
    values = [float(first[seed] - second[seed]) for seed in seeds]
    ci95 = mean_interval(values, scale=max(abs(first[seed]) for seed in seeds))
    return {"seeds": seeds, "values": values, "mean": float(np.mean(values)), "ci95": ci95}


def with_texts(found: OverSeeds, variance: float, num_texts: int) -> Interval | None:
    """Return the 95 % interval of a mean difference that holds for other seeds and other texts.

    78 right of 80 against 77 beats nothing, however many seeds agree. The two variances add up;
    degrees of freedom are those of Welch and Satterthwaite.

    Args:
        found: The difference over seeds.
        variance: Of its mean, by the texts measured on.
        num_texts: Over so many.

    Returns:
        None of a single seed, which does not tell how training runs differ.
    """
    num_seeds = len(found["values"])
    if num_seeds < 2 or num_texts < 2:
        return None
    of_seeds = float(np.var(found["values"], ddof=1)) / num_seeds
    whole = of_seeds + variance
    if not whole:
        return found["mean"], found["mean"]
    freedom = whole**2 / (of_seeds**2 / (num_seeds - 1) + variance**2 / (num_texts - 1))
    return t_interval(found["mean"], whole, freedom)


def side(ci95: Sequence[float] | None) -> int | None:
    """Return on which side of zero an interval lies: 1, -1, or 0 for both; None without one."""
    if ci95 is None:
        return None
    return 1 if ci95[0] > 0 else -1 if ci95[1] < 0 else 0


def assess_noninferiority(
    ci95: Sequence[float] | None, margin: float
) -> Literal["non-inferior", "inferior", "inconclusive"]:
    """Return whether a difference is shown to be above or below `-margin`.

    Args:
        ci95: Interval of candidate minus reference, for a metric where higher is better.
        margin: Largest acceptable loss, in the unit of the metric.
    """
    if ci95 is not None and ci95[0] > -margin:
        return "non-inferior"
    if ci95 is not None and ci95[1] < -margin:
        return "inferior"
    return "inconclusive"


def spearman(first_N: ArrayLike, second_N: ArrayLike) -> float | None:
    """Return Spearman's rank correlation: Pearson's of the places, ties sharing their mean place.

    Args:
        first_N: (N,) values of one measure.
        second_N: (N,) values of another, in the same order.

    Returns:
        From -1 to 1; None where one of them does not vary, so that there is none.

    Raises:
        ValueError: The two have not the same length.
    """
    first_N, second_N = np.asarray(first_N), np.asarray(second_N)
    if first_N.ndim != 1 or first_N.shape != second_N.shape:
        raise ValueError(f"expected two equal (N,), got {first_N.shape} and {second_N.shape}")
    places_N, others_N = _centred_places(first_N), _centred_places(second_N)
    scale = np.sqrt((places_N @ places_N) * (others_N @ others_N))
    return float(places_N @ others_N / scale) if scale > 0 else None


def _centred_places(values_N: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return each value's place minus the mean place, ties sharing the mean of theirs, (N,)."""
    _, which_N, counts = np.unique(values_N, return_inverse=True, return_counts=True)
    last = np.cumsum(counts)
    places_N = (last - (counts - 1) / 2)[which_N]
    return np.asarray(places_N - (len(values_N) + 1) / 2)
