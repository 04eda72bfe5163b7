"""Aggregate statistics, checked against hand-computed values and rliable.

Reference values are from rliable 1.2.0 (arch 7.2.0, scipy 1.17.1, numpy 2.4.6).
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

import numpy as np
import pytest
import scipy.stats
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from mlscale.core.statistics import bootstrap as stats

if TYPE_CHECKING:
    from mlscale.core.statistics.bootstrap import FloatArray

SMALL_X = np.array([[0.1, 1.5, -0.2, 2.0], [0.4, 1.1, 0.3, 2.5], [0.4, 0.9, 0.0, 3.5]])
SMALL_Y = np.array(
    [[0.2, 1.5, 0.1, 1.0], [0.4, 0.7, -0.3, 2.0], [0.3, 0.8, 0.3, 2.5], [0.5, 1.2, 0.0, 0.4]]
)
SMALL_THRESHOLDS = np.array([0.0, 0.4, 1.0, 2.5])
THRESHOLDS = np.array([0.0, 0.25, 0.5, 1.0, 2.0, 4.0])
RAGGED = [np.array([0.1, 0.4, 0.4]), np.array([1.5, 1.1, 0.9, 3.0, 2.0]), np.array([-0.2])]


def make_two_agent_scores() -> tuple[FloatArray, FloatArray]:
    """Return (5, 57) and (7, 57) scores with varied scales, independent of the NumPy version."""
    scale_G = np.exp(1.2 * np.sin(np.arange(57.0)) - 0.5)
    x_RG = scale_G * (1 + 0.7 * np.sin(12.9898 * np.arange(5 * 57).reshape(5, 57)))
    y_SG = scale_G * (0.85 + 0.7 * np.sin(78.233 * np.arange(7 * 57).reshape(7, 57)))
    return x_RG, y_SG


def compute_four_aggregates(x_BN: FloatArray) -> FloatArray:
    """Return IQM, optimality gap, mean and median of 57 games of 5 runs, (B, 4)."""
    mean_BG = stats.game_means_rows(x_BN, np.full(57, 5))
    columns = (
        stats.iqm_rows(x_BN),
        1 - np.minimum(x_BN, 1).mean(axis=-1),
        mean_BG.mean(axis=-1),
        np.median(mean_BG, axis=-1),
    )
    return np.stack(columns, axis=-1)


def compute_mean(x_BN: FloatArray) -> FloatArray:
    return x_BN.mean(axis=-1, keepdims=True)


def assert_bounds_close(
    intervals: stats.BootstrapIntervals | None, low: list[float], high: list[float]
) -> None:
    """Assert that interval bounds match the reference within the Monte Carlo error of both.

    For a near-normal bootstrap distribution with standard deviation s, the 2.5% quantile estimated
    from B resamples has a standard error of sqrt(0.025 * 0.975 / B) / 0.0584 * s = 2.7 s / sqrt(B).
    For 10,000 resamples that is 0.027 s, or 0.007 of the interval width 3.92 s, and 0.01 for the
    difference of two estimates. The tolerance of 4% of the width is four such standard errors, and
    half of the 8% by which a 90% interval's bound would differ.
    """
    assert intervals is not None
    tolerance = 0.04 * (np.array(high) - np.array(low))
    assert (np.abs(intervals.low - low) < tolerance).all()
    assert (np.abs(intervals.high - high) < tolerance).all()


def test_iqm_equals_rliable() -> None:
    x_RG, _ = make_two_agent_scores()
    assert stats.iqm(SMALL_X) == pytest.approx(0.7666666666666666, rel=1e-12)
    assert stats.iqm(x_RG) == pytest.approx(0.5752614013850434, rel=1e-12)


@pytest.mark.parametrize(
    ("num_scores", "expected"),
    # Squares 0, 1, 4, ...: nothing is trimmed for up to three scores, then a quarter from each end.
    [(1, 0.0), (3, 5 / 3), (4, 2.5), (5, 14 / 3), (7, 11.0), (8, 13.5)],
)
def test_iqm_trims_a_quarter_rounded_down_from_each_end(num_scores: int, expected: float) -> None:
    assert stats.iqm(np.arange(num_scores)[:, None] ** 2.0) == pytest.approx(expected)


def test_iqm_weights_scores_equally_with_unequal_run_counts() -> None:
    # Sorted: -0.2 0.1 | 0.4 0.4 0.9 1.1 1.5 | 2.0 3.0
    assert stats.iqm(RAGGED) == pytest.approx(4.3 / 5)


def test_probability_of_improvement_equals_rliable() -> None:
    assert stats.probability_of_improvement(SMALL_X, SMALL_Y) == pytest.approx(0.59375, rel=1e-12)
    assert stats.probability_of_improvement(*make_two_agent_scores()) == pytest.approx(
        0.6015037593984962, rel=1e-12
    )


def test_probability_of_improvement_matches_pair_counting_with_unequal_runs() -> None:
    other = [np.array([0.4, 0.2]), np.array([1.1, 1.1, 1.1]), np.array([0.0, -0.2, -0.5])]
    win_rates = [
        np.mean([(x > y) + 0.5 * (x == y) for x, y in itertools.product(x_R, y_S)])
        for x_R, y_S in zip(RAGGED, other, strict=True)
    ]
    assert stats.probability_of_improvement(RAGGED, other) == pytest.approx(np.mean(win_rates))


def test_probability_of_improvement_is_one_half_for_identical_scores() -> None:
    assert stats.probability_of_improvement(SMALL_X, SMALL_X) == 0.5


def test_performance_profile_equals_rliable() -> None:
    x_RG, _ = make_two_agent_scores()
    np.testing.assert_allclose(
        stats.performance_profile(SMALL_X, SMALL_THRESHOLDS),
        [0.8333333333333334, 0.5, 0.4166666666666667, 0.08333333333333333],
    )
    np.testing.assert_allclose(
        stats.performance_profile(x_RG, THRESHOLDS),
        np.array([285, 216, 150, 84, 35, 0]) / 285,
    )


def test_performance_profile_rejects_unsorted_thresholds() -> None:
    with pytest.raises(ValueError, match="ascending thresholds"):
        stats.performance_profile(SMALL_X, np.array([1.0, 0.0]))


# rliable ignores its `random_state`: its intervals here come from numpy's global seed 1, with
# 50,000 resamples, or 10,000 for the probability of improvement.
def test_bootstrap_intervals_of_aggregates_match_rliable() -> None:
    x_RG, _ = make_two_agent_scores()
    assert_bounds_close(
        stats.stratified_bootstrap(x_RG, compute_four_aggregates, method="percentile"),
        [0.5273006045986884, 0.4090340978798019, 0.7848853976740027, 0.4762751314114844],
        [0.6258405005086051, 0.4522104933520755, 0.8985060582261835, 0.6739773297290693],
    )


def test_bootstrap_performance_profile_matches_rliable() -> None:
    x_RG, _ = make_two_agent_scores()
    intervals = stats.bootstrap_performance_profile(x_RG, THRESHOLDS, method="percentile")
    low = [1.0, 0.719298, 0.491228, 0.259649, 0.094737, 0.0]
    high = [1.0, 0.796491, 0.561404, 0.329825, 0.150877, 0.0]
    # Fractions are multiples of 1/285, so a quantile may differ from the reference by one step.
    assert intervals is not None
    np.testing.assert_allclose(intervals.low, low, atol=1.01 / 285)
    np.testing.assert_allclose(intervals.high, high, atol=1.01 / 285)


def test_bootstrap_probability_of_improvement_matches_rliable() -> None:
    interval = stats.compute_improvement_interval(*make_two_agent_scores(), method="percentile")
    assert interval == pytest.approx((0.5573934837092731, 0.6451253132832079), abs=0.0035)


@pytest.mark.parametrize("scales", [(1, 1, 1), (10, 1, 1), (1, 1, 5), (0, 1, 0)])
def test_t_interval_of_mean_over_games_matches_welch(scales: tuple[int, ...]) -> None:
    rng = np.random.default_rng(0)
    num_runs_G = np.array([3, 4, 9])
    games = [scale * rng.normal(size=n) for scale, n in zip(scales, num_runs_G, strict=True)]
    variances_G = np.array([game.var(ddof=1) / game.size for game in games])
    degrees = variances_G.sum() ** 2 / (variances_G**2 / (num_runs_G - 1)).sum()
    half_width = scipy.stats.t.ppf(0.975, degrees) * np.sqrt(variances_G.sum()) / 3
    intervals = stats.stratified_bootstrap(
        games, lambda x_BN: stats.game_means_rows(x_BN, num_runs_G).mean(axis=1, keepdims=True)
    )
    assert intervals is not None
    mean = np.mean([game.mean() for game in games])
    expected = mean - half_width, mean + half_width
    assert intervals.at(0) == pytest.approx(expected, abs=0.03 * half_width)


def test_t_interval_of_large_input_uses_smallest_game(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stats, "MAX_RUNS_FOR_WELCH", 2)
    intervals = stats.stratified_bootstrap(np.array([[1.0], [2.0], [3.0]]), compute_mean)
    assert intervals is not None
    assert intervals.at(0) == pytest.approx((2 - 2.484, 2 + 2.484), abs=0.05)


@pytest.mark.parametrize("sizes", [(3, 3), (4, 5), (5, 5), (10, 7)])
def test_improvement_interval_excludes_one_half_if_mann_whitney_rejects(
    sizes: tuple[int, int],
) -> None:
    rng = np.random.default_rng(0)
    for shift in np.linspace(-3, 3, 60):
        x_R, y_S = rng.normal(shift, size=sizes[0]), rng.normal(size=sizes[1])
        low, high = stats.compute_improvement_interval([x_R], [y_S]) or (0.5, 0.5)
        assert 0 <= low <= stats.probability_of_improvement([x_R], [y_S]) + 1e-12 <= high + 2e-12
        test = scipy.stats.mannwhitneyu(x_R, y_S, method="asymptotic")
        assert (not low <= 0.5 <= high) == (test.pvalue < 0.05)


def test_bootstrap_of_one_game_matches_exact_distribution() -> None:
    # The 27 equally likely resamples of 0, 0, 1 have means 0, 1/3, 2/3, 1 with probabilities
    # 8, 12, 6 and 1 in 27, so the 97.5% quantile is 1 (0.963 lies below it), the 2.5% one 0.
    intervals = stats.stratified_bootstrap(
        np.array([[0.0], [0.0], [1.0]]), compute_mean, method="percentile"
    )
    assert intervals is not None
    assert intervals.at(0) == (0.0, 1.0)


def test_bootstrap_resamples_within_each_game() -> None:
    games = [np.full(3, 1.0), np.full(5, 20.0), np.full(4, 300.0)]
    intervals = stats.stratified_bootstrap(games, lambda x_BN: x_BN, num_resamples=50)
    assert intervals is not None
    np.testing.assert_array_equal(intervals.low, np.concatenate(games))
    np.testing.assert_array_equal(intervals.high, np.concatenate(games))


def test_bootstrap_samples_runs_uniformly() -> None:
    num_draws = 40_000
    chunks = stats.iter_resampled_indices(np.array([3, 5]), num_draws, seed=0)
    x_BN = np.concatenate(list(chunks))
    for column, runs in ((0, range(3)), (5, range(3, 8))):
        fractions = [float(np.mean(x_BN[:, column] == run)) for run in runs]
        # Five standard errors of a fraction of 1/3 or 1/5.
        np.testing.assert_allclose(fractions, 1 / len(runs), atol=5 * np.sqrt(0.23 / num_draws))


@pytest.mark.parametrize("chunk_draws", [1, 2000, 1 << 30])
def test_bootstrap_is_independent_of_chunk_size(chunk_draws: int) -> None:
    x_RG, _ = make_two_agent_scores()
    default = stats.stratified_bootstrap(x_RG, compute_four_aggregates, num_resamples=1500, seed=3)
    chunked = stats.stratified_bootstrap(
        x_RG, compute_four_aggregates, num_resamples=1500, seed=3, chunk_draws=chunk_draws
    )
    assert default is not None
    assert chunked is not None
    np.testing.assert_allclose(default.low, chunked.low, rtol=1e-12)
    np.testing.assert_allclose(default.high, chunked.high, rtol=1e-12)


def test_bootstrap_is_determined_by_seed() -> None:
    x_RG, _ = make_two_agent_scores()
    first, again, other = (
        stats.stratified_bootstrap(x_RG, compute_four_aggregates, num_resamples=500, seed=seed)
        for seed in (1, 1, 2)
    )
    assert first is not None
    assert again is not None
    assert other is not None
    assert first.at(0) == again.at(0)
    assert first.at(0) != other.at(0)


def test_bootstrap_returns_none_with_fewer_than_three_runs() -> None:
    two_runs = [np.arange(3.0), np.arange(2.0)]
    three_runs = [np.arange(3.0), np.arange(3.0)]
    assert stats.stratified_bootstrap(two_runs, compute_mean) is None
    assert stats.bootstrap_performance_profile(two_runs, THRESHOLDS) is None
    assert stats.compute_improvement_interval(three_runs, two_runs) is None
    assert stats.stratified_bootstrap(three_runs, compute_mean, num_resamples=10) is not None


def test_bootstrap_reduces_resamples_for_large_inputs(monkeypatch: pytest.MonkeyPatch) -> None:
    scores = np.zeros((100, 2))
    monkeypatch.setattr(stats, "MAX_RESAMPLED_SCORES", 200 * 250)
    reduced = stats.stratified_bootstrap(scores, compute_mean)
    monkeypatch.setattr(stats, "MAX_RESAMPLED_SCORES", 200)
    minimal = stats.stratified_bootstrap(scores, compute_mean)
    assert reduced is not None
    assert reduced.num_resamples == 250
    assert minimal is not None
    assert minimal.num_resamples == stats.MIN_RESAMPLES


@pytest.mark.parametrize(
    ("scores", "message"),
    [
        (np.zeros(3), r"shape \(runs, games\), got \(3,\)"),
        (np.zeros((3, 0)), "at least one game"),
        (np.zeros((0, 3)), r"\(runs,\), got \(0,\)"),
        ([np.zeros(3), np.zeros((2, 2))], r"\(runs,\), got \(2, 2\)"),
        ([[0.0, np.nan]], "finite"),
    ],
)
def test_iqm_rejects_invalid_scores(scores: stats.Scores, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        stats.iqm(scores)


def test_probability_of_improvement_rejects_mismatched_games() -> None:
    with pytest.raises(ValueError, match="same games on both sides, got 4 and 57"):
        stats.probability_of_improvement(SMALL_X, make_two_agent_scores()[0])


def test_bootstrap_rejects_zero_resamples() -> None:
    with pytest.raises(ValueError, match="at least one resample, got 0"):
        stats.stratified_bootstrap(SMALL_X, compute_mean, num_resamples=0)


score_matrices = hnp.arrays(
    np.float64,
    st.tuples(st.integers(1, 6), st.integers(1, 5)),
    # Few distinct values, so that ties are common.
    elements=st.integers(-3, 3).map(float),
)


@given(score_matrices, st.randoms(use_true_random=False))
def test_iqm_is_invariant_to_order_of_runs_and_games(scores_RG: FloatArray, random: object) -> None:
    rng = np.random.default_rng(random.getrandbits(32))  # type: ignore[attr-defined]
    shuffled_RG = rng.permuted(scores_RG, axis=0)[:, rng.permutation(scores_RG.shape[1])]
    assert stats.iqm(shuffled_RG) == pytest.approx(stats.iqm(scores_RG))


@given(score_matrices, st.data())
def test_probabilities_of_improvement_both_ways_sum_to_one(
    x_RG: FloatArray, data: st.DataObject
) -> None:
    num_runs = data.draw(st.integers(1, 6))
    elements = st.integers(-3, 3).map(float)
    y_SG = data.draw(hnp.arrays(np.float64, (num_runs, x_RG.shape[1]), elements=elements))
    probability = stats.probability_of_improvement(x_RG, y_SG)
    assert probability + stats.probability_of_improvement(y_SG, x_RG) == pytest.approx(1)
    # Raising every score of x can only help.
    assert stats.probability_of_improvement(x_RG + 1, y_SG) >= probability - 1e-12


@given(score_matrices)
def test_performance_profile_matches_counting_and_is_non_increasing(scores_RG: FloatArray) -> None:
    thresholds_T = np.arange(-4.0, 5.0)
    profile_T = stats.performance_profile(scores_RG, thresholds_T)
    np.testing.assert_allclose(profile_T, [(scores_RG > t).mean() for t in thresholds_T])
    assert (np.diff(profile_T) <= 0).all()


@given(score_matrices, st.floats(0, 5))
def test_iqm_is_monotonic_in_scores(scores_RG: FloatArray, by: float) -> None:
    better_RG = scores_RG.copy()
    better_RG[0] += by
    assert stats.iqm(better_RG) >= stats.iqm(scores_RG) - 1e-12
