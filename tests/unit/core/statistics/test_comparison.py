"""Tests for summaries over seeds, paired differences, intervals and rank correlation."""

import numpy as np
import pytest
from scipy import stats

from mlscale.core.statistics.comparison import (
    assess_noninferiority,
    compute_combined_interval,
    compute_paired_difference,
    get_verdict,
    index_by_seed,
    spearman_correlation,
    summarize_seed_curves,
    summarize_seeds,
)
from mlscale.core.statistics.signs import get_interval_sign


@pytest.mark.parametrize(("num_seeds", "expected"), [(2, None), (5, None), (6, (2.5, 2.5))])
def test_summarize_seeds_needs_six_identical_values_for_zero_width_interval(
    num_seeds: int, expected: object
) -> None:
    assert summarize_seeds([2.5] * num_seeds)["ci95"] == expected


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e200])
def test_summarize_seeds_has_no_interval_after_divergence(value: float) -> None:
    assert summarize_seeds([1.0, 2.0, value])["ci95"] is None


def test_paired_difference_ignores_rounding_error_between_ties() -> None:
    first = {0: 1e6 + 0.1, 1: 2e6 + 0.1, 2: 3e6 + 0.1}
    assert compute_paired_difference(first, {0: 1e6, 1: 2e6, 2: 3e6})["ci95"] is None


@pytest.mark.parametrize("num_seeds", [2, 3, 5, 10])
def test_seed_curve_interval_covers_true_mean(num_seeds: int) -> None:
    trials_RK = np.random.default_rng(num_seeds).normal(3.0, 2.0, (num_seeds, 2000))
    curve = summarize_seed_curves(trials_RK)
    expected = stats.ttest_1samp(trials_RK, 0).confidence_interval()
    np.testing.assert_allclose([curve["low"], curve["high"]], expected, atol=1e-6)
    is_covered = (np.array(curve["low"]) <= 3) & (np.array(curve["high"]) >= 3)
    assert is_covered.mean() == pytest.approx(0.95, abs=0.015)


def test_summarize_seed_curves_handles_ties_and_missing_values() -> None:
    assert summarize_seed_curves([[1.0, 0.0], [1.0, 2.0]])["low"][0] == 1.0
    assert summarize_seed_curves([[1.0, 0.0]])["low"] is None
    assert summarize_seed_curves([[1.0, None], [1.0, 2.0]])["low"] is None


@pytest.mark.parametrize("seed_effect", [0.0, 5.0])
def test_paired_difference_interval_covers_true_effect(seed_effect: float) -> None:
    rng = np.random.default_rng(0)
    shared_TR = seed_effect * rng.normal(size=(2000, 3))
    first_TR = shared_TR + rng.normal(1.0, 3.0, shared_TR.shape)
    second_TR = shared_TR + rng.normal(0.0, 0.5, shared_TR.shape)
    low_T, high_T = np.transpose(
        [
            compute_paired_difference(dict(enumerate(first_R)), dict(enumerate(second_R)))["ci95"]
            for first_R, second_R in zip(first_TR, second_TR, strict=True)
        ]
    )
    expected = stats.ttest_rel(first_TR, second_TR, axis=1).confidence_interval()
    np.testing.assert_allclose([low_T, high_T], expected, atol=1e-6)
    assert ((low_T <= 1) & (high_T >= 1)).mean() == pytest.approx(0.95, abs=0.015)


@pytest.mark.parametrize(
    ("ci95", "expected"),
    [
        ((-0.5, -0.1), "non-inferior"),
        ((-0.5, 9.0), "non-inferior"),
        ((-9.0, 9.0), "inconclusive"),
        ((-9.0, -0.5), "inconclusive"),
        ((-1.0, 1.0), "inconclusive"),
        (None, "inconclusive"),
        ((-9.0, -1.5), "inferior"),
    ],
)
def test_assess_noninferiority_compares_with_margin(
    ci95: tuple[float, float] | None, expected: str
) -> None:
    assert assess_noninferiority(ci95, margin=1.0) == expected


@pytest.mark.parametrize("num_seeds", [2, 3, 5, 30])
def test_seed_summary_interval_matches_scipy_t_interval(num_seeds: int) -> None:
    values = np.random.default_rng(num_seeds).normal(3.0, 2.0, num_seeds)
    summary = summarize_seeds(values.tolist())
    assert summary is not None
    assert summary["mean"] == pytest.approx(values.mean())
    expected = stats.t.interval(0.95, num_seeds - 1, values.mean(), stats.sem(values))
    assert summary["ci95"] == pytest.approx(expected)


def test_seed_summary_interval_has_95_percent_coverage() -> None:
    rng = np.random.default_rng(0)
    summaries = [summarize_seeds(rng.normal(size=3).tolist()) for _ in range(2000)]
    missed = [
        summary
        for summary in summaries
        if summary and not summary["ci95"][0] <= 0 <= summary["ci95"][1]
    ]
    assert 0.03 < len(missed) / 2000 < 0.07


@pytest.mark.parametrize("values", [[], [None], [1.0, None, 2.0]])
def test_seed_summary_is_none_if_any_value_is_missing(values: list[float | None]) -> None:
    assert summarize_seeds(values) is None


def test_seed_summary_has_no_interval_for_one_seed() -> None:
    assert summarize_seeds([4.0]) == {"values": [4.0], "mean": 4.0, "ci95": None}


def test_paired_difference_uses_only_common_seeds() -> None:
    candidate = index_by_seed([0, 1, 2], summarize_seeds([5.0, 7.0, 9.0]))
    paired = compute_paired_difference(candidate, {2: 6.0, 1: 5.0, 8: 0.0})
    assert paired is not None
    assert (paired["seeds"], paired["values"], paired["mean"]) == ([1, 2], [2.0, 3.0], 2.5)
    assert compute_paired_difference(candidate, {}) is None
    assert index_by_seed([], None) == {}


@pytest.mark.parametrize(
    ("ci95", "expected"), [((0.1, 2), 1), ((-2, -0.1), -1), ((-1, 1), 0), ((0, 1), 0), (None, None)]
)
def test_interval_sign_is_zero_if_interval_includes_zero(
    ci95: tuple[float, float] | None, expected: int | None
) -> None:
    assert get_interval_sign(ci95) == expected


def test_combined_interval_adds_test_set_variance() -> None:
    summary = summarize_seeds([1.0, 2.0, 3.0])
    assert summary is not None
    assert compute_combined_interval(summary, 0.0, 100) == pytest.approx(summary["ci95"])
    # variance 1/3 + 1/3; dof (2/3)^2 / ((1/3)^2 / 2 + (1/3)^2 / 100) = 400/51
    half = stats.t.ppf(0.975, 400 / 51) * (2 / 3) ** 0.5
    assert compute_combined_interval(summary, 1 / 3, 101) == pytest.approx((2 - half, 2 + half))


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([1, 2, 3, 4, 5], [5, 6, 7, 8, 7], 0.8207826816681233),  # ranks 1 2 3.5 5 3.5
        ([1, 2, 3], [10, 20, 30], 1),
        ([1, 2, 3], [3, 2, 1], -1),
        ([1, 2, 3, 4], [1, 3, 2, 4], 0.8),  # 1 - 6 * 2 / (4 * 15)
        ([1, 1, 2, 2], [1, 2, 1, 2], 0),
        ([3, 3, 1, 5], [2, 2, 1, 9], 1),
        ([1, 1, 2], [1, 2, 3], 0.8660254037844387),  # ranks 1.5 1.5 3: 1.5 / sqrt(1.5 * 2)
    ],
)
def test_spearman_matches_known_values(
    first: list[int], second: list[int], expected: float
) -> None:
    assert spearman_correlation(first, second) == pytest.approx(expected, abs=1e-12)
    assert spearman_correlation(second, first) == pytest.approx(expected, abs=1e-12)


def test_spearman_is_invariant_to_monotonic_transform() -> None:
    values = np.random.default_rng(0).normal(size=20)
    assert spearman_correlation(values, np.exp(values)) == pytest.approx(1)


@pytest.mark.parametrize("values", [[2, 2, 2], [2], []])
def test_spearman_is_none_for_constant_input(values: list[int]) -> None:
    assert spearman_correlation(values, values) is None
    assert spearman_correlation(values, list(range(len(values)))) is None


def test_spearman_is_none_with_nan() -> None:
    assert spearman_correlation([1, 2, 3], [1, float("nan"), 2]) is None


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([1.0], "too few seeds"),
        ([2.0], "too few seeds"),
        ([1.0] * 5, "equal on every seed"),
        ([3.0] * 3, "constant difference"),
        ([float("inf"), 2.0], "not finite"),
        ([0.0, 2.0], "not significant"),
        ([3.0, 3.1, 3.2], "better"),
        ([0.0, 0.1, 0.2], "worse"),
    ],
)
def test_get_verdict_says_why_there_is_no_interval(values: list[float], expected: str) -> None:
    difference = compute_paired_difference(dict(enumerate(values)), dict.fromkeys(range(5), 1.0))
    assert get_verdict(difference) == expected
