"""Normalized scores and aggregates of one Atari agent.

For a raw score G, random score r, average human score h and world record w, HNS = (G - r) / (h - r)
and HWRNS = (G - r) / (w - r). SABER is HWRNS capped at 2, so that no single game dominates the
mean. All values are ratios, where 1 is the average human or the world record.

Shape suffixes: G games, N runs concatenated over games, R runs of one game, B resamples,
M middle values of a sorted row.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from mlscale.core.errors import UserError
from mlscale.core.statistics import bootstrap as stats
from mlscale.core.statistics.intervals import t_quantile

type FloatArray = NDArray[np.float64]
type BoolArray = NDArray[np.bool_]
type SaberClipMode = Literal["upper", "both"]
"""SABER clipping mode: cap at 2 ("upper") or clip to [0, 2] ("both")."""
type RecordTieRule = Literal["count", "strict"]
"""Whether tying a world record counts as breaking it ("count") or not ("strict")."""

SABER_CAP = 2.0
RECORD_TIE_RTOL = 1e-12
"""Tolerance for record ties: above float rounding, far below one point of the largest record."""


@dataclass(frozen=True, slots=True)
class GameMetrics:
    """A game's mean raw `score` over runs and its normalized scores as ratios.

    A value is None if a required reference score is missing. CHNS is HNS clipped to [0, 1].
    Confidence intervals are for the mean over runs, and are None with fewer than 3 runs.
    """

    game: str
    num_runs: int
    score: float
    hns: float | None
    chns: float | None
    hwrns: float | None
    saber: float | None
    record_broken: bool | None
    score_ci95: tuple[float, float] | None = None
    hns_ci95: tuple[float, float] | None = None
    hwrns_ci95: tuple[float, float] | None = None


@dataclass(frozen=True, slots=True)
class AggregateScore:
    """A score aggregated over games, with a 95% CI if every game has at least 3 runs."""

    value: float
    ci95: tuple[float, float] | None


@dataclass(frozen=True, slots=True)
class AgentMetrics:
    """Per-game and aggregate metrics of one agent.

    Args:
        games: Per-game metrics in input order.
        aggregates: `{hns,chns,hwrns,saber}_{mean,median,iqm,gap}`, `hwrns_clipped_mean` and
            `records_broken`. Aggregates with no eligible game are omitted.
        hns_games: Games included in HNS and CHNS.
        record_games: Games included in HWRNS, SABER and records broken.
        without_record: Games that lack a random score or a world record.
        num_resamples: Number of bootstrap resamples used, or 0 if there are no intervals.
    """

    games: tuple[GameMetrics, ...]
    aggregates: Mapping[str, AggregateScore]
    hns_games: tuple[str, ...]
    record_games: tuple[str, ...]
    without_record: tuple[str, ...]
    num_resamples: int


def normalize_scores(scores: FloatArray, low: FloatArray, high: FloatArray) -> FloatArray:
    """Normalize raw scores linearly so that `low` maps to 0 and `high` to 1.

    Args:
        scores: (..., G) raw scores.
        low: (G,) random scores.
        high: (G,) average human scores for HNS, or world records for HWRNS.

    Source: Mnih et al. 2015 (HNS); Toromanoff et al. 2019, SABER (HWRNS).
    """
    return (scores - low) / (high - low)


def compute_saber_score(hwrns: FloatArray, clip: SaberClipMode = "upper") -> FloatArray:
    """Cap HWRNS at 2 to obtain the SABER score. `clip="both"` also clips it at 0.

    Several published means can be reproduced only without the lower clip.

    Source: Toromanoff et al. 2019, SABER.
    """
    return np.clip(hwrns, *_get_saber_bounds(clip))


def _get_saber_bounds(clip: SaberClipMode) -> tuple[float, float]:
    return 0.0 if clip == "both" else -np.inf, SABER_CAP


def find_broken_records(
    scores: FloatArray, random: FloatArray, record: FloatArray, ties: RecordTieRule = "count"
) -> BoolArray:
    """Return a mask of the games whose human world record is broken (HWRB).

    Raw scores are compared, and a difference within rounding error is a tie. In games where lower
    scores are better, the record lies below the random score.

    Args:
        scores: (..., G) raw scores averaged over runs.
        random: (G,) random scores.
        record: (G,) world records.
        ties: `count` requires HWRNS >= 1, and `strict` requires HWRNS > 1.

    Source: Fan 2021, arXiv 2112.04145.
    """
    lead = (scores - record) * np.sign(record - random)
    rounding = RECORD_TIE_RTOL * (np.abs(record) + np.abs(random))
    return np.asarray(lead >= -rounding if ties == "count" else lead > rounding)


def compute_learning_efficiency(aggregate: float, train_frames: int) -> float:
    """Divide a normalized aggregate score (a ratio) by the number of training frames.

    Raises:
        UserError: `train_frames` is not positive.
    """
    if train_frames <= 0:
        raise UserError(f"training frames must be positive, got {train_frames}")
    return aggregate / train_frames


def frames_to_game_days(frames: float) -> float:
    """Convert emulator frames to days of game time at 60 frames per second."""
    return frames / (60 * 3600 * 24)


def score_agent(
    scores: Mapping[str, ArrayLike],
    *,
    random: Mapping[str, float],
    human: Mapping[str, float],
    record: Mapping[str, float],
    clip: SaberClipMode = "upper",
    ties: RecordTieRule = "count",
    truncated_games: Collection[str] = (),
    method: stats.IntervalMethod = "t",
    num_resamples: int = stats.NUM_RESAMPLES,
    seed: int = 0,
) -> AgentMetrics:
    """Compute the per-game and aggregate metrics of one agent.

    Means, medians and records broken average each game's runs first. IQM and optimality gap (target
    1) treat and clip each run separately. All intervals share the same resamples.

    Args:
        scores: (R,) raw run scores by game. R may differ between games.
        random: Random score by game. NaN or missing if unknown.
        human: Average human score by game. NaN or missing if unknown.
        record: Human world record by game. NaN or missing if unknown.
        clip: SABER clipping mode.
        ties: Whether tying a record counts as breaking it.
        truncated_games: Games with an episode that ended before game over. They cannot break a
            negative record: Skiing subtracts the elapsed time, so 40 frames score -67, and its
            record is -3,272.
        method: Method of the confidence intervals.
        num_resamples: Requested number of bootstrap resamples.
        seed: Bootstrap seed.

    Raises:
        UserError: A game has no runs, a score is not finite, or a reference score equals the
            random score.
    """
    games = tuple(scores)
    runs = [_validate_runs(game, scores[game]) for game in games]
    refs = _References(*(_get_reference_scores(games, table) for table in (random, human, record)))
    has_human_G = _find_normalizable_games(games, refs.random, refs.human, "human average")
    has_record_G = _find_normalizable_games(games, refs.random, refs.record, "world record")
    is_truncated_G = np.array([game in truncated_games for game in games], np.bool_)
    is_unfinished_G = is_truncated_G & (refs.record < 0)
    resampling = _Resampling(method, num_resamples, seed)
    bounds_2G = _compute_game_bounds(runs, resampling)
    record_family = _make_record_family(clip, ties, is_unfinished_G[has_record_G])
    aggregate = functools.partial(_aggregate, runs, bounds_2G, refs.random, resampling)
    families = (
        aggregate(has_human_G, refs.human, _HNS_FAMILY),
        aggregate(has_record_G, refs.record, record_family),
    )
    return AgentMetrics(
        games=_compute_game_metrics(games, runs, bounds_2G, refs, clip, ties, is_unfinished_G),
        aggregates={name: value for family, _ in families for name, value in family.items()},
        hns_games=tuple(itertools.compress(games, has_human_G)),
        record_games=tuple(itertools.compress(games, has_record_G)),
        without_record=tuple(itertools.compress(games, ~has_record_G)),
        num_resamples=max(num_used for _, num_used in families),
    )


def compute_aggregate_rows(
    scores: Mapping[str, FloatArray],
    *,
    random: Mapping[str, float],
    human: Mapping[str, float],
    record: Mapping[str, float],
    clip: SaberClipMode,
    ties: RecordTieRule,
    truncated_games: Collection[str],
) -> dict[str, FloatArray]:
    """Compute the (B,) aggregates of `score_agent` from (B, R) resampled run scores by game."""
    aggregates: dict[str, FloatArray] = {}
    record_games = [game for game in scores if game in random and game in record]
    is_unfinished_G = np.array(
        [game in truncated_games and record[game] < 0 for game in record_games]
    )
    record_family = _make_record_family(clip, ties, is_unfinished_G)
    for targets, family in (human, _HNS_FAMILY), (record, record_family):
        if games := [game for game in scores if game in random and game in targets]:
            x_BN = np.concatenate([scores[game] for game in games], axis=1)
            num_runs_G = np.array([scores[game].shape[1] for game in games])
            low_G, high_G = (_get_reference_scores(games, table) for table in (random, targets))
            aggregates |= _aggregate_rows(x_BN, num_runs_G, low_G, high_G, family)
    return aggregates


class _References(NamedTuple):
    """(G,) raw reference scores, with NaN where a score is missing."""

    random: FloatArray
    human: FloatArray
    record: FloatArray


class _Resampling(NamedTuple):
    """Interval method, number of resamples and seed of the stratified bootstrap."""

    method: stats.IntervalMethod
    num_resamples: int
    seed: int

    def intervals(
        self, runs: Sequence[FloatArray], statistic: stats.BootstrapStatistic
    ) -> stats.BootstrapIntervals | None:
        """Bootstrap a statistic of per-game runs. Returns None if there are too few runs."""
        return stats.stratified_bootstrap(
            runs, statistic, method=self.method, num_resamples=self.num_resamples, seed=self.seed
        )


class _MetricFamily(NamedTuple):
    """A normalized score, its clipped variant, and a function for additional aggregates.

    `counts` takes raw mean scores (B, G), random scores (G,), target scores (G,) and normalized
    means (B, G).
    """

    name: str
    clipped_name: str
    bounds: tuple[float, float]
    counts: Callable[[FloatArray, FloatArray, FloatArray, FloatArray], dict[str, FloatArray]]


_HNS_FAMILY = _MetricFamily("hns", "chns", (0.0, 1.0), lambda *_: {})


def _make_record_family(
    clip: SaberClipMode, ties: RecordTieRule, is_unfinished_G: BoolArray
) -> _MetricFamily:
    def counts(
        mean_BG: FloatArray, random_G: FloatArray, record_G: FloatArray, hwrns_BG: FloatArray
    ) -> dict[str, FloatArray]:
        broken_BG = find_broken_records(mean_BG, random_G, record_G, ties) & ~is_unfinished_G
        return {
            "hwrns_clipped_mean": np.minimum(hwrns_BG, 1).mean(axis=-1),
            "records_broken": broken_BG.sum(axis=-1, dtype=np.float64),
        }

    return _MetricFamily("hwrns", "saber", _get_saber_bounds(clip), counts)


def _aggregate(
    runs: Sequence[FloatArray],
    bounds_2G: FloatArray,
    random_G: FloatArray,
    resampling: _Resampling,
    included_G: BoolArray,
    target_G: FloatArray,
    family: _MetricFamily,
) -> tuple[dict[str, AggregateScore], int]:
    """Return the aggregates over the selected games and the number of resamples used.

    Excluded games do not affect whether confidence intervals are available.
    """
    if not included_G.any():
        return {}, 0
    included = list(itertools.compress(runs, included_G))
    num_runs_G = np.array([runs_R.size for runs_R in included])
    low_G, high_G = random_G[included_G], target_G[included_G]

    def values(x_BN: FloatArray) -> dict[str, FloatArray]:
        return _aggregate_rows(x_BN, num_runs_G, low_G, high_G, family)

    points = values(np.concatenate(included)[None])
    intervals = resampling.intervals(
        included, lambda x_BN: np.stack(list(values(x_BN).values()), axis=-1)
    )
    if intervals is None:
        return {name: AggregateScore(float(x_B[0]), None) for name, x_B in points.items()}, 0
    # These are the aggregates if every game is at the lower, or at the upper end of its interval.
    ends = _aggregate_rows(
        bounds_2G[:, included_G], np.ones_like(num_runs_G), low_G, high_G, family
    )
    aggregates = {}
    for k, (name, value_B) in enumerate(points.items()):
        # The mean or median of one game is that game's score, which has an interval already.
        is_game_score = len(included) == 1 and name.endswith(("_mean", "_median"))
        # A resampled mean never exceeds the best run, so the bootstrap would miss a record that is
        # within a game's interval. The bounds count the certain and the possible records instead.
        if is_game_score or (name == "records_broken" and resampling.method == "t"):
            ci95 = _to_interval(ends[name])
        else:
            ci95 = intervals.clip(*_get_range(name, family)).at(k)
        aggregates[name] = AggregateScore(float(value_B[0]), ci95)
    return aggregates, intervals.num_resamples


def _get_range(aggregate: str, family: _MetricFamily) -> tuple[float, float]:
    """Return the lowest and highest value that an aggregate can take."""
    is_clipped = aggregate.startswith(family.clipped_name)
    low, high = family.bounds if is_clipped else (-np.inf, np.inf)
    if aggregate.endswith("_gap"):
        return 0.0, 1 - low
    return low, 1.0 if aggregate == "hwrns_clipped_mean" else high


def _aggregate_rows(
    x_BN: FloatArray,
    num_runs_G: stats.IntArray,
    low_G: FloatArray,
    high_G: FloatArray,
    family: _MetricFamily,
) -> dict[str, FloatArray]:
    """Compute every (B,) aggregate, keyed by name, from resampled raw run scores."""
    mean_BG = stats.game_means_rows(x_BN, num_runs_G)
    game_BG = normalize_scores(mean_BG, low_G, high_G)
    run_BN = normalize_scores(x_BN, np.repeat(low_G, num_runs_G), np.repeat(high_G, num_runs_G))
    # The IQM is the mean of the middle half of the runs, and the median that of the middle one or
    # two games. Clipping preserves order, so clipped and unclipped scores share one sort.
    middle_BM = _trim_sorted(run_BN, int(0.25 * run_BN.shape[-1]))
    medians_BM = _trim_sorted(game_BG, (game_BG.shape[-1] - 1) // 2)
    aggregates: dict[str, FloatArray] = {}
    unclipped = -np.inf, np.inf
    for name, (low, high) in (family.name, unclipped), (family.clipped_name, family.bounds):
        aggregates[f"{name}_mean"] = game_BG.clip(low, high).mean(axis=-1)
        aggregates[f"{name}_median"] = medians_BM.clip(low, high).mean(axis=-1)
        aggregates[f"{name}_iqm"] = middle_BM.clip(low, high).mean(axis=-1)
        # Optimality gap: 1 - mean(min(score, 1)) over the runs
        aggregates[f"{name}_gap"] = 1 - run_BN.clip(low, min(high, 1.0)).mean(axis=-1)
    return aggregates | family.counts(mean_BG, low_G, high_G, game_BG)


def _trim_sorted(x_BN: FloatArray, num_trimmed: int) -> FloatArray:
    """Sort each row and drop `num_trimmed` values from both ends."""
    return np.sort(x_BN, axis=-1)[:, num_trimmed : x_BN.shape[-1] - num_trimmed]


def _compute_normalized_scores(
    scores: FloatArray, refs: _References, clip: SaberClipMode
) -> dict[str, FloatArray]:
    """Compute (..., G) HNS, CHNS, HWRNS and SABER, with NaN where a reference score is missing."""
    hns = normalize_scores(scores, refs.random, refs.human)
    hwrns = normalize_scores(scores, refs.random, refs.record)
    return {
        "hns": hns,
        "chns": np.clip(hns, 0, 1),
        "hwrns": hwrns,
        "saber": compute_saber_score(hwrns, clip),
    }


def _compute_game_metrics(
    games: Sequence[str],
    runs: Sequence[FloatArray],
    bounds_2G: FloatArray,
    refs: _References,
    clip: SaberClipMode,
    ties: RecordTieRule,
    is_unfinished_G: BoolArray,
) -> tuple[GameMetrics, ...]:
    """Compute each game's mean raw and normalized scores with their confidence intervals."""
    score_G = np.array([runs_R.mean() for runs_R in runs])
    broken_G = find_broken_records(score_G, refs.random, refs.record, ties) & ~is_unfinished_G
    values = _compute_normalized_scores(score_G, refs, clip)
    bounds = _compute_normalized_scores(bounds_2G, refs, clip)
    optional = {name: _nan_to_none(value_G) for name, value_G in values.items()}
    return tuple(
        GameMetrics(
            game=game,
            num_runs=runs[g].size,
            score=float(score_G[g]),
            hns=optional["hns"][g],
            chns=optional["chns"][g],
            hwrns=optional["hwrns"][g],
            saber=optional["saber"][g],
            record_broken=None if optional["hwrns"][g] is None else bool(broken_G[g]),
            score_ci95=_to_interval(bounds_2G[:, g]),
            hns_ci95=_to_interval(bounds["hns"][:, g]),
            hwrns_ci95=_to_interval(bounds["hwrns"][:, g]),
        )
        for g, game in enumerate(games)
    )


def _compute_game_bounds(runs: Sequence[FloatArray], resampling: _Resampling) -> FloatArray:
    """Return the (2, G) confidence bounds of each game's mean score. NaN with too few runs."""
    enough = [g for g, runs_R in enumerate(runs) if runs_R.size >= stats.MIN_RUNS_FOR_INTERVAL]
    bounds_2G = np.full((2, len(runs)), np.nan)
    if resampling.method == "t":
        for g in enough:
            bounds_2G[:, g] = compute_mean_bounds(runs[g])
    elif enough:
        num_runs_G = np.array([runs[g].size for g in enough])
        intervals = resampling.intervals(
            [runs[g] for g in enough], lambda x_BN: stats.game_means_rows(x_BN, num_runs_G)
        )
        if intervals is not None:
            bounds_2G[:, enough] = intervals.low, intervals.high
    return bounds_2G


def compute_mean_bounds(scores: FloatArray) -> tuple[FloatArray, FloatArray] | None:
    """Return the t-interval of the mean over the runs in the first axis, or None for too few."""
    num_runs = len(scores)
    if num_runs < stats.MIN_RUNS_FOR_INTERVAL:
        return None
    half_width = t_quantile(num_runs - 1) * scores.std(axis=0, ddof=1) / np.sqrt(num_runs)
    return scores.mean(axis=0) - half_width, scores.mean(axis=0) + half_width


def _to_interval(bounds_2: FloatArray) -> tuple[float, float] | None:
    if np.isnan(bounds_2).any():
        return None
    return float(bounds_2.min()), float(bounds_2.max())


def _nan_to_none(value_G: FloatArray) -> list[float | None]:
    return [None if np.isnan(value) else float(value) for value in value_G]


def _validate_runs(game: str, scores: ArrayLike) -> FloatArray:
    """Convert one game's run scores to an (R,) array, rejecting empty or non-finite input."""
    runs_R = np.asarray(scores, dtype=np.float64)
    if runs_R.ndim != 1 or runs_R.size == 0 or not np.isfinite(runs_R).all():
        raise UserError(f"{game}: expected a list of one or more finite scores")
    return runs_R


def _get_reference_scores(games: Sequence[str], table: Mapping[str, float]) -> FloatArray:
    """Look up the (G,) reference scores of `games`, with NaN for missing ones."""
    return np.array([table.get(game, np.nan) for game in games], dtype=np.float64)


def _find_normalizable_games(
    games: Sequence[str], random_G: FloatArray, high_G: FloatArray, name: str
) -> BoolArray:
    """Return a (G,) mask of games that have both reference scores. Equal scores are an error."""
    for game in itertools.compress(games, high_G == random_G):
        raise UserError(
            f"{game}: the {name} equals the random score, so scores cannot be normalized"
        )
    return np.isfinite(high_G - random_G)
