"""Convert the pooled runs of an agent to its final scores and learning curves."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.metrics.curves import LearningCurve, get_final_scores, sort_distinct
from mlscale.rl.atari.metrics.scoring import AgentRuns
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES
from mlscale.rl.atari.scores.pooling import SAME_BUDGET_TOLERANCE

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from mlscale.rl.atari.scores.pooling import ScoredRun

MAX_FINISHED_SKIING_SCORE = -3_000
"""Skiing's score is minus the time in hundredths of a second. The world record is -3,272."""


def build_agent_runs(
    agent: str, games: dict[int, list[ScoredRun]], source: str, notes: list[str]
) -> AgentRuns:
    """Collect an agent's runs by game index; `source` names the file or directory."""
    scores: dict[str, NDArray[np.float64]] = {}
    curves: list[LearningCurve] = []
    ends: list[int] = []
    for game, seeds in sorted(games.items()):
        rom_id = get_benchmark_games()[game].rom_id
        steps = np.array([UNKNOWN_FRAMES])
        if all(run.has_frames for run in seeds):
            steps = sort_distinct(np.concatenate([run.step_means.frames for run in seeds]))
        if len(steps) > 1:
            curve = _build_curve(agent, rom_id, steps, seeds)
            curves.append(curve)
            scores[rom_id] = get_final_scores(curve)
        else:
            scores[rom_id] = np.array([_compute_final_score(run) for run in seeds])
        ends += [run.evaluated_frames or int(steps[-1]) for run in seeds]
    truncated = {
        rom_id
        for game, seeds in games.items()
        for run in seeds
        if (rom_id := get_benchmark_games()[game].rom_id) in run.source.truncated_games
    }
    best_skiing = max(scores.get("skiing", ()), default=-np.inf)
    if best_skiing > MAX_FINISHED_SKIING_SCORE and "skiing" not in truncated:
        truncated.add("skiing")
        notes.append(
            WarningNote(
                f"Skiing is not a broken record for {agent!r}: {best_skiing:,.6g} is too short a "
                "time for the course, so the episodes were truncated or the score is not raw; it "
                "inflates the normalized scores unless you leave the game out with --games"
            )
        )
    same = min(ends) >= (1 - SAME_BUDGET_TOLERANCE) * max(ends)
    return AgentRuns(
        agent=agent,
        scores=scores,
        frames=max(ends) if same and max(ends) > 0 else None,
        origin=source.replace(os.sep, "/"),
        curves=tuple(curves),
        truncated_games=frozenset(truncated),
    )


def _compute_final_score(run: ScoredRun) -> float:
    """Return the mean over the episodes at a run's last training step."""
    totals = run.step_means
    is_last = totals.frames == totals.frames[-1]
    counts = totals.num_episodes[is_last]
    return float(sum((totals.means[is_last] * counts).tolist()) / counts.sum())


def _build_curve(
    agent: str, game: str, step_P: NDArray[np.int64], seeds: list[ScoredRun]
) -> LearningCurve:
    score_SP = np.full((len(seeds), len(step_P)), np.nan)
    for score_P, run in zip(score_SP, seeds, strict=True):
        totals = run.step_means
        score_P[np.searchsorted(step_P, totals.frames)] = totals.means
    return LearningCurve(agent=agent, game=game, frames=step_P, scores=score_SP)
