"""Coverage of the closed-form intervals, by seeded simulation."""

import math

import numpy as np
import pytest
from scipy import stats

from mlscale.core.statistics.bootstrap import IntervalMethod, stratified_bootstrap
from mlscale.core.statistics.intervals import (
    mean_interval,
    paired_accuracy_interval,
    ratio_interval,
)

NUM_TRIALS = 2000


def compute_coverage(intervals: list, truth: float) -> float:
    return float(np.mean([low <= truth <= high for low, high in intervals]))


def test_mean_interval_covers_true_mean_with_unequal_weights() -> None:
    rng = np.random.default_rng(0)
    means_TN = rng.normal(2.0, 1.0, (NUM_TRIALS, 8))
    lengths_TN = rng.integers(64, 257, means_TN.shape)
    intervals = [mean_interval(*trial) for trial in zip(means_TN, lengths_TN, strict=True)]
    assert compute_coverage(intervals, 2.0) == pytest.approx(0.95, abs=0.02)


@pytest.mark.parametrize("num_units", [3, 20])
def test_ratio_interval_covers_true_ratio(num_units: int) -> None:
    rng = np.random.default_rng(num_units)
    denominators_TN = rng.normal(1.0, 0.7, (NUM_TRIALS, num_units))
    numerators_TN = rng.normal(52.0, 5.0, denominators_TN.shape) - 2 * denominators_TN
    intervals = [
        ratio_interval(*trial) for trial in zip(numerators_TN, denominators_TN, strict=True)
    ]
    assert compute_coverage(intervals, 50.0) == pytest.approx(0.95, abs=0.015)


def test_ratio_interval_inverts_t_test() -> None:
    numerators_N, denominators_N = np.array([[9.0, 12.0, 10.0, 14.0], [1.0, 1.4, 0.8, 1.1]])
    for bound in ratio_interval(numerators_N, denominators_N):
        residuals_N = numerators_N - bound * denominators_N
        assert stats.ttest_1samp(residuals_N, 0).pvalue == pytest.approx(0.05)
    assert ratio_interval(numerators_N, [1.0, -1.0, 2.0, 0.0])[1] == math.inf
    assert ratio_interval([1.0], [1.0]) is None


@pytest.mark.parametrize(
    ("num_examples", "gained", "lost"), [(20, 0.0, 0.03), (100, 0.0, 0.01), (100, 0.05, 0.1)]
)
def test_paired_accuracy_interval_has_coverage_when_models_rarely_disagree(
    num_examples: int, gained: float, lost: float
) -> None:
    rng = np.random.default_rng(0)
    counts_T3 = rng.multinomial(num_examples, [gained, lost, 1 - gained - lost], NUM_TRIALS)
    intervals = [paired_accuracy_interval(*counts[:2], num_examples) for counts in counts_T3]
    assert compute_coverage(intervals, gained - lost) > 0.935


def test_paired_accuracy_interval_has_nonzero_width_when_models_agree() -> None:
    assert paired_accuracy_interval(0, 0, 98) == pytest.approx((-0.0196, 0.0196), abs=1e-5)


@pytest.mark.parametrize(
    ("method", "num_seeds", "documented"),
    [("percentile", 3, 0.75), ("percentile", 5, 0.83), ("t", 3, 0.95), ("t", 5, 0.95)],
)
def test_bootstrap_coverage_with_few_seeds_is_as_documented(
    method: IntervalMethod, num_seeds: int, documented: float
) -> None:
    # Each trial is one value of the statistic, so that a single call resamples all of them.
    trials_RT = np.random.default_rng(0).normal(size=(num_seeds, 1000))
    intervals = stratified_bootstrap(
        np.arange(float(num_seeds))[:, None],
        lambda run_BN: trials_RT[run_BN.astype(int)].mean(axis=1),
        method=method,
        num_resamples=2000,
    )
    assert intervals is not None
    coverage = ((intervals.low <= 0) & (intervals.high >= 0)).mean()
    assert coverage == pytest.approx(documented, abs=0.035)
