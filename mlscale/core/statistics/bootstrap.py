"""Aggregate statistics over runs and games, with stratified bootstrap confidence intervals.

Implements the interquartile mean, probability of improvement and performance profile of Agarwal et
al. 2021 (arXiv 2108.13264). The bootstrap resamples the runs within each game. Games may have
different numbers of runs: pass scores as a runs x games matrix, or as a list with one array per
game. All scores have equal weight.

The default method, "t", gives the estimate plus or minus a t quantile times the bootstrap's
standard error. The paper's method, "percentile", is too narrow with few runs, because resamples of
n runs have only (n - 1) / n of the variance, and because that variance is itself uncertain.
`benchmarks/interval_coverage.py` measures both.

Shape letters: R, S runs of one game; G games; N scores of all games, concatenated by game;
B resamples; K values of one statistic; T thresholds; D distinct scores.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mlscale.core.statistics.intervals import mann_whitney_interval, t_quantile

type FloatArray = NDArray[np.float64]
type IntArray = NDArray[np.intp]
type Scores = FloatArray | Sequence[ArrayLike]
"""An (R, G) array of runs by games, or a sequence of G arrays of shape (R,), one per game."""
type BootstrapStatistic = Callable[[FloatArray], FloatArray]
"""Maps scores (B, N) to values (B, K). Each row is one resample, concatenated by game."""
type IntervalMethod = Literal["t", "percentile"]

MIN_RUNS_FOR_INTERVAL = 3
"""If any game has fewer runs, the resamples barely vary and no interval is reported."""

NUM_RESAMPLES = 10_000
MAX_RESAMPLED_SCORES = 100_000_000
"""Total budget of resampled scores. Large inputs get fewer resamples, down to `MIN_RESAMPLES`."""
MIN_RESAMPLES = 100
MAX_SCORES_PER_CHUNK = 1 << 17
MAX_RESAMPLES_PER_CHUNK = 1024
"""Chunk limits (1 MB of scores). A statistic allocates about ten temporaries of this size."""
MAX_RUNS_FOR_WELCH = 20_000
"""Welch's degrees of freedom take (N, K) values. Larger inputs get those of their smallest game."""


@dataclass(frozen=True, slots=True)
class BootstrapIntervals:
    """95% confidence intervals for the K values of a statistic.

    Args:
        low: (K,) lower bounds, in the unit of the statistic.
        high: (K,) upper bounds, in the unit of the statistic.
        num_resamples: Number of resamples used, which is lower than requested for large inputs.
    """

    low: FloatArray
    high: FloatArray
    num_resamples: int

    def at(self, k: int) -> tuple[float, float]:
        """Return the lower and upper confidence bound for the statistic's k-th value."""
        return float(self.low[k]), float(self.high[k])

    def clip(self, low: float, high: float) -> BootstrapIntervals:
        """Restrict the intervals to the range of values that the statistic can take."""
        return BootstrapIntervals(
            self.low.clip(low, high), self.high.clip(low, high), self.num_resamples
        )


def split_scores_by_game(scores: Scores) -> list[FloatArray]:
    """Validate scores and return one (R,) array of run scores per game.

    Args:
        scores: (R, G) array, or a sequence of G arrays (R,) that may differ in length.

    Raises:
        ValueError: The scores are empty, have the wrong shape or are not finite.
    """
    if isinstance(scores, np.ndarray) and scores.ndim != 2:
        raise ValueError(f"expected scores of shape (runs, games), got {scores.shape}")
    games = scores.T if isinstance(scores, np.ndarray) else scores
    arrays = [np.asarray(game_R, dtype=np.float64) for game_R in games]
    if not arrays:
        raise ValueError("expected scores of at least one game, got none")
    for array in arrays:
        if array.ndim != 1 or array.size == 0:
            raise ValueError(f"expected a game's scores to have shape (runs,), got {array.shape}")
        if not np.isfinite(array).all():
            raise ValueError("expected finite scores, got NaN or infinity")
    return arrays


def iqm(scores: Scores) -> float:
    """Compute the interquartile mean (IQM): the mean of the middle 50% of all scores.

    Args:
        scores: (R, G) array, or G arrays (R,).

    Raises:
        ValueError: The scores are empty, have the wrong shape or are not finite.

    Source: Agarwal et al. 2021, section 4.3; `scipy.stats.trim_mean(scores, 0.25, axis=None)`.
    """
    return float(iqm_rows(_flatten_scores(scores))[0])


def performance_profile(scores: Scores, thresholds_T: FloatArray) -> FloatArray:
    """Compute the performance profile: the fraction of scores strictly above each threshold.

    Args:
        scores: (R, G) array, or G arrays (R,).
        thresholds_T: (T,) ascending, in the unit of the scores.

    Returns:
        (T,) fractions in [0, 1].

    Raises:
        ValueError: The scores are invalid, or the thresholds are not ascending.

    Source: Agarwal et al. 2021, section 4.2 (run-score distribution).
    """
    return performance_profile_rows(_flatten_scores(scores), thresholds_T).ravel()


def probability_of_improvement(x: Scores, y: Scores) -> float:
    """Compute P(X > Y) for random runs on the same game, averaged over games. Ties count half.

    Args:
        x: (R, G) array, or G arrays (R,).
        y: (S, G) array, or G arrays (S,), of the same games in the same order.

    Raises:
        ValueError: The scores are invalid, or the numbers of games differ.

    Source: Agarwal et al. 2021, section 4.3 (Mann-Whitney U statistic).
    """
    codes, statistic = _build_improvement_statistic(
        split_scores_by_game(x), split_scores_by_game(y)
    )
    return float(statistic(np.concatenate(codes)[None])[0, 0])


def iqm_rows(x_BN: FloatArray) -> FloatArray:
    """Return the interquartile mean (B,) of each row of `x_BN`."""
    num_scores = x_BN.shape[-1]
    num_trimmed = int(0.25 * num_scores)  # from each end
    # numpy's vectorized sort of short rows is faster than its two-point partition.
    sorted_BN = np.sort(x_BN, axis=-1)
    return np.asarray(sorted_BN[:, num_trimmed : num_scores - num_trimmed].mean(axis=-1))


def performance_profile_rows(x_BN: FloatArray, thresholds_T: FloatArray) -> FloatArray:
    """Compute the performance profile (B, T) of each row of `x_BN` at ascending thresholds."""
    thresholds_T = np.asarray(thresholds_T, dtype=np.float64)
    if thresholds_T.ndim != 1 or not (np.diff(thresholds_T) >= 0).all():
        raise ValueError("expected ascending thresholds of shape (thresholds,)")
    # Count the thresholds strictly below each score with a single search, regardless of T.
    num_passed_BN = np.searchsorted(thresholds_T, x_BN, side="left")
    counts_BT = count_rows(num_passed_BN, thresholds_T.size + 1)
    above_BT = counts_BT[:, :0:-1].cumsum(axis=-1)[:, ::-1]
    fractions_BT: FloatArray = above_BT / x_BN.shape[-1]
    return fractions_BT


def game_means_rows(x_BN: FloatArray, num_runs_G: IntArray) -> FloatArray:
    """Compute the per-game mean score (B, G) for each row of `x_BN`."""
    return np.add.reduceat(x_BN, _get_game_offsets(num_runs_G), axis=-1) / num_runs_G


def stratified_bootstrap(
    scores: Scores,
    statistic: BootstrapStatistic,
    *,
    method: IntervalMethod = "t",
    num_resamples: int = NUM_RESAMPLES,
    seed: int = 0,
    chunk_draws: int = MAX_SCORES_PER_CHUNK,
) -> BootstrapIntervals | None:
    """Compute 95% confidence intervals of a statistic by resampling runs within each game.

    All K values of the statistic use the same resamples. To resample two samples independently,
    append the games of the second to those of the first.

    Args:
        scores: (R, G) array, or G arrays (R,).
        statistic: Maps resampled scores (B, N) to values (B, K), row by row.
        method: "t" or "percentile". Only percentile intervals stay within the statistic's range.
        num_resamples: Requested number of resamples. `MAX_RESAMPLED_SCORES` may reduce it.
        seed: Random seed. The same seed gives the same bounds.
        chunk_draws: Number of scores resampled at a time. Limits memory; does not affect results.

    Returns:
        The intervals, or None if a game has fewer than `MIN_RUNS_FOR_INTERVAL` runs.

    Raises:
        ValueError: The scores are invalid, or `num_resamples` is less than 1.

    Source: Agarwal et al. 2021, section 4.1 (stratified bootstrap).
    """
    if num_resamples < 1:
        raise ValueError(f"expected at least one resample, got {num_resamples}")
    games = split_scores_by_game(scores)
    num_runs_G = np.array([game_R.size for game_R in games])
    if num_runs_G.min() < MIN_RUNS_FOR_INTERVAL:
        return None
    num_resamples = min(
        num_resamples, max(MIN_RESAMPLES, MAX_RESAMPLED_SCORES // int(num_runs_G.sum()))
    )
    x_N = np.concatenate(games)
    chunks = iter_resampled_indices(num_runs_G, num_resamples, seed, chunk_draws)
    if method == "percentile":
        values_BK = np.concatenate([statistic(x_N[index_BN]) for index_BN in chunks])
        low_K, high_K = np.percentile(values_BK, [2.5, 97.5], axis=0)
        return BootstrapIntervals(low_K, high_K, num_resamples)
    estimate_K = statistic(x_N[None])[0]
    error_K, degrees_K = estimate_standard_error(
        ((index_BN, statistic(x_N[index_BN]) - estimate_K) for index_BN in chunks), num_runs_G
    )
    half_width_K = error_K * np.array([t_quantile(degrees) for degrees in degrees_K])
    return BootstrapIntervals(estimate_K - half_width_K, estimate_K + half_width_K, num_resamples)


def estimate_standard_error(
    resamples: Iterable[tuple[IntArray, FloatArray]], num_runs_G: IntArray
) -> tuple[FloatArray, FloatArray]:
    """Return a statistic's (K,) standard errors and their Welch-Satterthwaite degrees of freedom.

    Each game's share of the variance is scaled by n / (n - 1), and has n - 1 degrees of freedom.
    For the mean over games, this gives Welch's t-interval.

    Args:
        resamples: Chunks of resampled run indices (B, N), each with the deviations (B, K) of the
            statistic from its estimate.
        num_runs_G: (G,) number of runs of each game.

    Source: Efron 2014, "Estimation and Accuracy after Model Selection". A run's influence is the
    covariance of the statistic with the number of times that the run was drawn.
    """
    num_runs = int(num_runs_G.sum())
    has_shares = num_runs <= MAX_RUNS_FOR_WELCH
    chunks = []
    products_NK = np.zeros((1, 1))
    totals_N = np.zeros(num_runs)
    for index_BN, chunk_BK in resamples:
        chunks.append(chunk_BK)
        if has_shares:
            counts_BN = count_rows(index_BN, num_runs).astype(np.float64)
            products_NK = products_NK + counts_BN.T @ chunk_BK
            totals_N += counts_BN.sum(axis=0)
    deviations_BK = np.concatenate(chunks)
    num_resamples = len(deviations_BK)
    variance_K = deviations_BK.var(axis=0)

    degrees_G1 = num_runs_G[:, None] - 1
    shares_GK = np.zeros((len(num_runs_G), len(variance_K)))
    if has_shares:
        influence_NK = (
            products_NK - np.outer(totals_N, deviations_BK.mean(axis=0))
        ) / num_resamples
        shares_GK = np.add.reduceat(influence_NK**2, _get_game_offsets(num_runs_G), axis=0)
        # Monte Carlo error adds this much to every game, even to one without any influence.
        shares_GK = np.maximum(shares_GK - degrees_G1 * variance_K / num_resamples, 0)
    shares_GK[num_runs_G.argmin(), shares_GK.sum(axis=0) == 0] = 1
    shares_GK *= num_runs_G[:, None] / degrees_G1 / shares_GK.sum(axis=0)
    scale_K = shares_GK.sum(axis=0)
    return np.sqrt(variance_K * scale_K), scale_K**2 / (shares_GK**2 / degrees_G1).sum(axis=0)


def bootstrap_performance_profile(
    scores: Scores,
    thresholds_T: FloatArray,
    *,
    method: IntervalMethod = "t",
    num_resamples: int = NUM_RESAMPLES,
    seed: int = 0,
) -> BootstrapIntervals | None:
    """Compute a bootstrap interval of the performance profile at each threshold (K = T)."""
    intervals = stratified_bootstrap(
        scores,
        lambda x_BN: performance_profile_rows(x_BN, thresholds_T),
        method=method,
        num_resamples=num_resamples,
        seed=seed,
    )
    return intervals.clip(0, 1) if intervals else None


def compute_improvement_interval(
    x: Scores,
    y: Scores,
    *,
    method: IntervalMethod = "t",
    num_resamples: int = NUM_RESAMPLES,
    seed: int = 0,
) -> tuple[float, float] | None:
    """Compute the 95% interval of `probability_of_improvement`, or None with too few runs.

    Method "t" inverts the Mann-Whitney test. The bootstrap has no variance if all runs of one agent
    beat those of the other, which happens to equal agents with three runs in one of ten trials.
    """
    x_games = split_scores_by_game(x)
    y_games = split_scores_by_game(y)
    if min(game_R.size for game_R in x_games + y_games) < MIN_RUNS_FOR_INTERVAL:
        return None
    codes, statistic = _build_improvement_statistic(x_games, y_games)
    if method == "t":
        sizes = [(x_R.size, y_S.size) for x_R, y_S in zip(x_games, y_games, strict=True)]
        return mann_whitney_interval(float(statistic(np.concatenate(codes)[None])[0, 0]), sizes)
    intervals = stratified_bootstrap(
        codes, statistic, method=method, num_resamples=num_resamples, seed=seed
    )
    return intervals.at(0) if intervals else None


def iter_resampled_indices(
    num_runs_G: IntArray, num_resamples: int, seed: int, chunk_draws: int = MAX_SCORES_PER_CHUNK
) -> Iterator[IntArray]:
    """Yield (B, N) chunks of run indices, each drawn from the runs of its own game."""
    rng = np.random.default_rng(seed)
    num_runs_N = np.repeat(num_runs_G, num_runs_G)
    start_N = np.repeat(_get_game_offsets(num_runs_G), num_runs_G)
    num_rows = min(MAX_RESAMPLES_PER_CHUNK, max(1, chunk_draws // start_N.size))
    for start in range(0, num_resamples, num_rows):
        # Each uniform double consumes one generator step, so the chunk size cannot affect results.
        uniform_BN = rng.random((min(num_rows, num_resamples - start), start_N.size))
        yield (uniform_BN * num_runs_N).astype(np.intp) + start_N


def _build_improvement_statistic(
    x: list[FloatArray], y: list[FloatArray]
) -> tuple[list[FloatArray], BootstrapStatistic]:
    """Rank-encode the scores of `x` and `y`, and build P(X > Y) as a statistic of the codes.

    The codes enumerate each game's distinct scores in ascending order, game by game. Counting codes
    makes the Mann-Whitney statistic linear in the number of runs, with no pairwise comparisons and
    no sorting of resamples.
    """
    if len(x) != len(y):
        raise ValueError(f"expected the same games on both sides, got {len(x)} and {len(y)}")
    codes_x = []
    codes_y = []
    weights = []
    offsets = []
    num_codes = num_y = 0
    for x_R, y_S in zip(x, y, strict=True):
        distinct_D, codes = np.unique(np.concatenate([x_R, y_S]), return_inverse=True)
        codes_x.append((codes[: x_R.size] + num_codes).astype(np.float64))
        codes_y.append((codes[x_R.size :] + num_codes).astype(np.float64))
        weights.append(np.full(distinct_D.size, 1 / (len(x) * x_R.size * y_S.size)))
        offsets.append(np.full(distinct_D.size, num_y))
        num_codes += distinct_D.size
        num_y += y_S.size
    weight_D = np.concatenate(weights)
    offset_D = np.concatenate(offsets)
    num_x = sum(x_R.size for x_R in x)

    def statistic(codes_BN: FloatArray) -> FloatArray:
        x_BD = count_rows(codes_BN[:, :num_x].astype(np.intp), num_codes)
        y_BD = count_rows(codes_BN[:, num_x:].astype(np.intp), num_codes)
        # Runs of y below each score: the cumulative count minus earlier games, with ties halved.
        below_BD = y_BD.cumsum(axis=-1) - offset_D - 0.5 * y_BD
        return np.asarray((x_BD * below_BD * weight_D).sum(axis=-1, keepdims=True))

    return codes_x + codes_y, statistic


def count_rows(codes_BN: IntArray, num_codes: int) -> IntArray:
    """Count the occurrences of each code in each row. The result has shape (B, num_codes)."""
    num_rows = codes_BN.shape[0]
    row_B1 = np.arange(num_rows)[:, None]
    counts = np.bincount((codes_BN + num_codes * row_B1).ravel(), minlength=num_rows * num_codes)
    return counts.reshape(num_rows, num_codes)


def _get_game_offsets(num_runs_G: IntArray) -> IntArray:
    """Return the (G,) offset of each game's scores in the concatenated array."""
    return np.cumsum(num_runs_G) - num_runs_G


def _flatten_scores(scores: Scores) -> FloatArray:
    """Concatenate the scores of all games into a single row of shape (1, N)."""
    return np.concatenate(split_scores_by_game(scores))[None]
