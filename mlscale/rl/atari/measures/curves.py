"""Learning curves: scores by training frames, over the runs of a game and over all games.

Runs may have been measured at different frames. Between two points of a run its score lies on
the straight line through them; before its first point and after its last one it has none. So a
curve over several runs reaches from where the last of them begins to where the first one ends.

Shape letters: S seeds of one game; N runs of all games, game after game; P points in time;
B resamples.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from mlscale.core import stats
from mlscale.core.stats import FloatArray

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from mlscale.rl.atari.measures.metrics import Clip
    from mlscale.rl.atari.measures.scales import Scale
    from mlscale.rl.atari.records import Reference

FramesArray: TypeAlias = NDArray[np.int64]

MAX_POINTS = 60
"""Points of a curve that is shown; of more, evenly spaced ones are kept, and both ends."""
MAX_RESAMPLES = 1_000


@dataclass(frozen=True, slots=True, eq=False)
class Curve:
    """The scores of an agent on one game as training went on.

    Attributes:
        agent: The agent's name.
        game: ROM id.
        frames: (P,) training frames of each point, ascending.
        scores: (S, P) game points, one row a seed; NaN where a seed has no point.
    """

    agent: str
    game: str
    frames: FramesArray
    scores: FloatArray

    def __post_init__(self) -> None:
        """Check that the shapes fit and that every seed has a point."""
        if self.scores.ndim != 2 or self.scores.shape[1:] != self.frames.shape:
            shapes = f"{self.frames.shape} frames, {self.scores.shape} scores"
            raise ValueError(f"expected (points,) frames and (seeds, points) scores, got {shapes}")
        if not (np.diff(self.frames) > 0).all():
            raise ValueError("expected frames that ascend")
        if not self.scores.size or np.isnan(self.scores).all(axis=1).any():
            raise ValueError("expected a point of every seed")


@dataclass(frozen=True, slots=True, eq=False)
class Band:
    """A curve over several runs, with its 95 % interval point by point.

    Attributes:
        frames: (P,) training frames.
        value: (P,) the statistic.
        low: (P,) lower bounds; None with fewer than 3 seeds of a game.
        high: (P,) upper bounds; None with fewer than 3 seeds of a game.
    """

    frames: FramesArray
    value: FloatArray
    low: FloatArray | None
    high: FloatArray | None

    def to_dict(self, name: str) -> dict[str, Any]:
        """Return plain lists, the statistic under `name`."""
        return {
            "frames": self.frames.tolist(),
            name: self.value.tolist(),
            "low": None if self.low is None else self.low.tolist(),
            "high": None if self.high is None else self.high.tolist(),
        }


def learning_curves(
    curves: Sequence[Curve],
    scales: Sequence[Scale],
    reference: Reference,
    clip: Clip,
    *,
    num_resamples: int,
    seed: int,
) -> dict[str, Any]:
    """Return the curves of some agents as plain data, for the result and its report.

    Args:
        curves: One per agent and game.
        scales: The normalized scores to aggregate.
        reference: Random, human and record scores.
        clip: SABER's clip.
        num_resamples: Bootstrap resamples wanted for the intervals.
        seed: Bootstrap seed.

    Returns:
        `aggregates`: per scale and agent the `iqm` over games, as ratios; `games`: per agent and
        game the mean `score` over seeds, in game points; each with `frames`, `low` and `high`.
        Those whose runs share fewer than two points in time are left out.
    """
    drawn = {"num_resamples": min(num_resamples, MAX_RESAMPLES), "seed": seed}
    by_agent: dict[str, list[Curve]] = {}
    for curve in curves:
        by_agent.setdefault(curve.agent, []).append(curve)
    aggregates = [
        {"metric": scale.name, "agent": agent, **band.to_dict("iqm")}
        for scale in scales
        for agent, own in by_agent.items()
        if (band := iqm_band(own, scale, reference, clip, **drawn))
    ]
    games = [
        {"agent": curve.agent, "game": curve.game, **band.to_dict("score")}
        for curve in curves
        if (band := game_band(curve, **drawn))
    ]
    return {"aggregates": aggregates, "games": games}


def scores_at(curve: Curve, frames: int | None = None) -> FloatArray:
    """Return each seed's score at its last point, for the tables.

    Args:
        curve: The curve of a game.
        frames: Take no point after so many training frames.

    Returns:
        (S,) game points, without the seeds that have no point by then.
    """
    by_then = curve.scores if frames is None else curve.scores[:, curve.frames <= frames]
    return np.array([row_P[~np.isnan(row_P)][-1] for row_P in by_then if not np.isnan(row_P).all()])


def game_band(curve: Curve, *, num_resamples: int, seed: int) -> Band | None:
    """Return the mean over seeds of a game, in game points, by training frames.

    Args:
        curve: The curve of the game.
        num_resamples: Bootstrap resamples of the intervals.
        seed: Bootstrap seed.

    Returns:
        The mean, or None where the seeds share fewer than two points in time.
    """
    frames_P = shared_frames([curve])
    if frames_P.size < 2:
        return None
    scores = [read_off(curve, frames_P)]
    return _band(frames_P, scores, lambda x_BN: x_BN.mean(axis=-1), num_resamples, seed)


def iqm_band(
    curves: Sequence[Curve],
    scale: Scale,
    reference: Reference,
    clip: Clip,
    *,
    num_resamples: int,
    seed: int,
) -> Band | None:
    """Return the interquartile mean over all runs of all games by training frames.

    Args:
        curves: One agent's curves, one a game.
        scale: The normalized score to take the mean of.
        reference: Random, human and record scores; games without them are left out.
        clip: SABER's clip.
        num_resamples: Bootstrap resamples; seeds are resampled within each game, whole runs.
        seed: Bootstrap seed.

    Returns:
        Ratios, or None where the runs share fewer than two points in time.

    Source: Agarwal et al. 2021, section 4.3, at each point in time.
    """
    counted = [curve for curve in curves if scale.covers(curve.game, reference)]
    frames_P = shared_frames(counted)
    if frames_P.size < 2:
        return None
    ratios = [scale.of(c.game, read_off(c, frames_P), reference, clip) for c in counted]
    return _band(frames_P, ratios, stats.iqm_rows, num_resamples, seed)


def shared_frames(curves: Sequence[Curve]) -> FramesArray:
    """Return the points in time (P,) to show: those that lie within every run of the curves."""
    runs = [curve.frames[~np.isnan(row_P)] for curve in curves for row_P in curve.scores]
    if not runs:
        return np.array([], dtype=np.int64)
    start, end = max(frames[0] for frames in runs), min(frames[-1] for frames in runs)
    every: FramesArray = np.unique(np.concatenate(runs))
    shared_P: FramesArray = every[(every >= start) & (every <= end)]
    if shared_P.size > MAX_POINTS:
        shared_P = shared_P[np.linspace(0, shared_P.size - 1, MAX_POINTS).round().astype(int)]
    return shared_P


def read_off(curve: Curve, frames_P: FramesArray) -> FloatArray:
    """Return each seed's score (S, P) at these frames, on straight lines between its points."""
    known_SP = ~np.isnan(curve.scores)
    return np.stack(
        [
            np.interp(frames_P, curve.frames[known_P], row_P[known_P])
            for row_P, known_P in zip(curve.scores, known_SP, strict=True)
        ]
    )


def _band(
    frames_P: FramesArray,
    scores: Sequence[FloatArray],
    statistic: Callable[[FloatArray], FloatArray],
    num_resamples: int,
    seed: int,
) -> Band:
    """Return a statistic (B, N) -> (B,) of the runs of some games, (S, P) each, by frames."""
    x_PN = np.concatenate(scores).T.copy()

    # Runs are resampled whole, as their numbers, so that all points in time see the same ones.
    def by_frames(run_BN: FloatArray) -> FloatArray:
        index_BN = run_BN.astype(np.intp)
        return np.stack([statistic(x_N[index_BN]) for x_N in x_PN], axis=-1)

    run_N = np.arange(x_PN.shape[1], dtype=np.float64)
    games = np.split(run_N, np.cumsum([len(x_SP) for x_SP in scores])[:-1])
    intervals = stats.bootstrap(games, by_frames, num_resamples=num_resamples, seed=seed)
    low, high = (intervals.low, intervals.high) if intervals else (None, None)
    return Band(frames_P, by_frames(run_N[None])[0], low, high)
