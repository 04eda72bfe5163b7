"""Per-game and aggregate learning curves: score as a function of training frames.

Runs may be evaluated at different frames. Scores are interpolated linearly within a run and never
extrapolated, so a curve over several runs covers only the range that all of them share.

Shape suffixes: S seeds of one game, N runs concatenated over games, P curve points, B resamples.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.statistics import bootstrap as stats
from mlscale.core.statistics.bootstrap import FloatArray
from mlscale.rl.atari.metrics.aggregates import SaberClipMode, compute_mean_bounds
from mlscale.rl.atari.metrics.scales import ScoreScale
from mlscale.rl.atari.records import ReferenceScores

type FramesArray = NDArray[np.int64]

MAX_CURVE_POINTS = 60
"""Longer curves are subsampled evenly to this many points, keeping both endpoints."""
MAX_CURVE_RESAMPLES = 1_000


@dataclass(frozen=True, slots=True, eq=False)
class SeedCurve:
    """The raw scores of one training run.

    Attributes:
        frames: (P,) training frames in ascending order.
        scores: (P,) raw scores.
    """

    frames: FramesArray
    scores: FloatArray

    def __post_init__(self) -> None:
        """Validate the shapes and the frame order, and require a score."""
        if self.frames.ndim != 1 or self.scores.shape != self.frames.shape:
            shapes = f"{self.frames.shape} frames, {self.scores.shape} scores"
            raise ValueError(f"expected (points,) frames and scores, got {shapes}")
        if not (self.frames[1:] > self.frames[:-1]).all():
            raise ValueError("learning curve frames must be strictly ascending")
        if not self.scores.size:
            raise ValueError("every seed of a learning curve must have at least one score")


@dataclass(frozen=True, slots=True, eq=False)
class LearningCurve:
    """An agent's raw scores on one game over the course of training.

    Attributes:
        agent: Agent name.
        game: ROM ID.
        seeds: The scores of each training run. Runs that log whenever an episode ends share no
            frames, so a matrix of seeds by frames would grow with the square of their number.
    """

    agent: str
    game: str
    seeds: tuple[SeedCurve, ...]


@dataclass(frozen=True, slots=True, eq=False)
class ConfidenceBand:
    """A learning curve aggregated over runs, with pointwise 95% confidence intervals.

    Attributes:
        frames: (P,) training frames.
        value: (P,) values of the statistic.
        low: (P,) lower bounds, or None if a game has fewer than 3 seeds.
        high: (P,) upper bounds, or None if a game has fewer than 3 seeds.
    """

    frames: FramesArray
    value: FloatArray
    low: FloatArray | None
    high: FloatArray | None

    def to_dict(self, name: str, unit: str = "frames") -> dict[str, Any]:
        """Convert the band to JSON-serializable lists, with the keys `name` and `unit`."""
        return {
            unit: self.frames.tolist(),
            name: self.value.tolist(),
            "low": None if self.low is None else self.low.tolist(),
            "high": None if self.high is None else self.high.tolist(),
        }


def compute_learning_curves(
    curves: Sequence[LearningCurve],
    scales: Sequence[ScoreScale],
    reference: ReferenceScores,
    clip: SaberClipMode,
    *,
    unit: str = "frames",
    raw_only: Collection[tuple[str, str]] = (),
    method: stats.IntervalMethod = "t",
    num_resamples: int,
    seed: int,
) -> dict[str, Any]:
    """Compute the `learning_curves` result table from one curve per agent and game.

    `raw_only` lists the pairs of an agent and a game to which the reference scores do not apply.

    Returns:
        `aggregates` holds the normalized `iqm` over games for each scale and agent. `games` holds
        the mean raw `score` over seeds for each agent and game. All rows have `low`, `high`
        and the `unit`: `frames`, or the `steps` of checkpoints.
        Curves whose runs share fewer than two points are omitted.
    """
    bootstrap_kwargs: dict[str, Any] = {
        "method": method,
        "num_resamples": min(num_resamples, MAX_CURVE_RESAMPLES),
        "seed": seed,
    }
    by_agent: dict[str, list[LearningCurve]] = {}
    for curve in curves:
        if (curve.agent, curve.game) not in raw_only:
            by_agent.setdefault(curve.agent, []).append(curve)
    aggregates = [
        {"metric": scale.name, "agent": agent, **band.to_dict("iqm", unit)}
        for scale in scales
        for agent, agent_curves in by_agent.items()
        if (band := compute_iqm_band(agent_curves, scale, reference, clip, **bootstrap_kwargs))
    ]
    games = [
        {"agent": curve.agent, "game": curve.game, **band.to_dict("score", unit)}
        for curve in curves
        if (band := compute_game_band(curve, **bootstrap_kwargs))
    ]
    return {"aggregates": aggregates, "games": games}


def compute_game_band(
    curve: LearningCurve, *, method: stats.IntervalMethod = "t", num_resamples: int, seed: int
) -> ConfidenceBand | None:
    """Compute a game's mean raw score over seeds at each training step, with 95% CIs.

    Returns None if the seeds share fewer than two points.
    """
    frames_P = find_shared_frames([curve])
    if frames_P.size < 2:
        return None
    scores_SP = interpolate_scores(curve, frames_P)
    if method == "t" and (bounds := compute_mean_bounds(scores_SP)):
        return ConfidenceBand(frames_P, scores_SP.mean(axis=0), *bounds)
    return _bootstrap_band(
        frames_P, [scores_SP], lambda x_BN: x_BN.mean(axis=-1), method, num_resamples, seed
    )


def compute_iqm_band(
    curves: Sequence[LearningCurve],
    scale: ScoreScale,
    reference: ReferenceScores,
    clip: SaberClipMode,
    *,
    method: stats.IntervalMethod = "t",
    num_resamples: int,
    seed: int,
) -> ConfidenceBand | None:
    """Compute an agent's normalized IQM over all runs and games at each training step.

    The bootstrap resamples whole runs within each game. Games without reference scores are skipped.
    Returns None if the runs share fewer than two points.

    Source: Agarwal et al. 2021, section 4.3, applied pointwise.
    """
    covered = [curve for curve in curves if scale.covers(curve.game, reference)]
    frames_P = find_shared_frames(covered)
    if frames_P.size < 2:
        return None
    ratios = [
        scale.normalize(c.game, interpolate_scores(c, frames_P), reference, clip) for c in covered
    ]
    return _bootstrap_band(frames_P, ratios, stats.iqm_rows, method, num_resamples, seed)


def find_shared_frames(curves: Sequence[LearningCurve]) -> FramesArray:
    """Return the (P,) training frames that lie within the range of every run of the curves."""
    steps = [seed.frames for curve in curves for seed in curve.seeds]
    if not steps:
        return np.array([], dtype=np.int64)
    start = max(frames[0] for frames in steps)
    end = min(frames[-1] for frames in steps)
    all_frames = steps[0]
    # Runs that were evaluated at the same frames need no sorting.
    if others := [frames for frames in steps[1:] if not np.array_equal(frames, all_frames)]:
        all_frames = _sort_distinct(np.concatenate([all_frames, *others]))
    shared_P: FramesArray = all_frames[(all_frames >= start) & (all_frames <= end)]
    if shared_P.size > MAX_CURVE_POINTS:
        shared_P = shared_P[np.linspace(0, shared_P.size - 1, MAX_CURVE_POINTS).round().astype(int)]
    return shared_P


def _sort_distinct(frames: FramesArray) -> FramesArray:
    """Return the distinct training frames in ascending order. `np.unique` is much slower."""
    frames = np.sort(frames)
    distinct: FramesArray = frames[np.append(True, frames[1:] != frames[:-1])]
    return distinct


def interpolate_scores(curve: LearningCurve, frames_P: FramesArray) -> FloatArray:
    """Linearly interpolate each seed's score at the given training frames. Returns (S, P)."""
    return np.stack([np.interp(frames_P, seed.frames, seed.scores) for seed in curve.seeds])


def _bootstrap_band(
    frames_P: FramesArray,
    scores: Sequence[FloatArray],
    statistic: Callable[[FloatArray], FloatArray],
    method: stats.IntervalMethod,
    num_resamples: int,
    seed: int,
) -> ConfidenceBand:
    """Bootstrap a (B, N) -> (B,) statistic at each training step, from (S, P) scores per game."""
    x_PN = np.concatenate(scores).T.copy()

    # Resample run indices, so that every training step uses the same resampled runs.
    def by_frames(run_BN: FloatArray) -> FloatArray:
        index_BN = run_BN.astype(np.intp)
        return np.stack([statistic(x_N[index_BN]) for x_N in x_PN], axis=-1)

    run_N = np.arange(x_PN.shape[1], dtype=np.float64)
    games = np.split(run_N, np.cumsum([len(x_SP) for x_SP in scores])[:-1])
    intervals = stats.stratified_bootstrap(
        games, by_frames, method=method, num_resamples=num_resamples, seed=seed
    )
    low, high = (intervals.low, intervals.high) if intervals else (None, None)
    return ConfidenceBand(frames_P, by_frames(run_N[None])[0], low, high)
