"""Convert the pooled runs of an agent to its final scores and learning curves."""

from __future__ import annotations

import os

import numpy as np

from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.episode_record import TRUNCATED
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.metrics.agent_runs import AgentRuns, RunEpisodes
from mlscale.rl.atari.metrics.curves import LearningCurve, SeedCurve
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES
from mlscale.rl.atari.scores.evaluations import check_same_conditions, describe_evaluations
from mlscale.rl.atari.scores.pooling import SAME_BUDGET_TOLERANCE, ScoredRun
from mlscale.rl.atari.scores.stated_conditions import (
    check_stated_conditions,
    is_too_fast,
    make_run_record,
)


def build_agent_runs(
    agent: str, games: dict[int, list[ScoredRun]], source: str, notes: list[str]
) -> AgentRuns:
    """Collect an agent's runs by game index; `source` names the file or directory.

    Raises:
        UserError: The runs include evaluations under different conditions.
    """
    all_runs = [run for seeds in games.values() for run in seeds]
    check_same_conditions(agent, all_runs)
    check_stated_conditions(agent, all_runs)
    episodes: dict[str, list[RunEpisodes]] = {}
    curves: list[LearningCurve] = []
    ends: list[int] = []
    for game, seeds in sorted(games.items()):
        if all(run.evaluation for run in seeds):  # as in one evaluation, whatever the shards' names
            seeds.sort(key=lambda run: run.seed or 0)
        rom_id = get_benchmark_games()[game].rom_id
        first_frames = last_frames = UNKNOWN_FRAMES
        if all(run.has_frames for run in seeds):
            first_frames = min(int(run.step_means.frames.min()) for run in seeds)
            last_frames = max(int(run.step_means.frames.max()) for run in seeds)
        if first_frames < last_frames:
            curve = LearningCurve(agent, rom_id, tuple(map(_build_seed_curve, seeds)))
            curves.append(curve)
            scores = [float(seed.scores[-1]) for seed in curve.seeds]
        else:
            scores = [_compute_final_score(run) for run in seeds]
        episodes[rom_id] = [
            run.episodes or [make_run_record(run, score)]
            for run, score in zip(seeds, scores, strict=True)
        ]
        ends += [run[0].train_frames or last_frames for run in episodes[rom_id]]
    skiing = [run[0].score for run in episodes.get("skiing", ()) if run[0].end == TRUNCATED]
    if skiing and is_too_fast("skiing", best_skiing := max(skiing)):
        notes.append(
            WarningNote(
                f"Skiing is not a broken record for {agent!r}: {best_skiing:,.6g} is too short a "
                "time for the course, so the episodes were truncated or the score is not raw; it "
                "inflates the normalized scores unless you leave the game out with --games"
            )
        )
    same = min(ends) >= (1 - SAME_BUDGET_TOLERANCE) * max(ends)
    runs = AgentRuns(
        agent=agent,
        episodes=episodes,
        frames=max(ends) if same and max(ends) > 0 else None,
        origin=source.replace(os.sep, "/"),
        curves=tuple(curves),
    )
    return describe_evaluations(runs, all_runs)


def _compute_final_score(run: ScoredRun) -> float:
    """Return the mean over the episodes at a run's last training step."""
    totals = run.step_means
    is_last = totals.frames == totals.frames[-1]
    counts = totals.num_episodes[is_last]
    return float(sum((totals.means[is_last] * counts).tolist()) / counts.sum())


def _build_seed_curve(run: ScoredRun) -> SeedCurve:
    """Return a run's scores by training frames. Of several at the same frames, the last counts."""
    totals = run.step_means
    if not (totals.frames[1:] > totals.frames[:-1]).all():
        totals = totals[::-1]
        totals = totals[np.unique(totals.frames, return_index=True)[1]]
    return SeedCurve(totals.frames, np.asarray(totals.means, np.float64))
