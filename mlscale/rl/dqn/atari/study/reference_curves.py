"""Reference learning curves from published or custom score files, for `--compare-with`."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.rl.atari.config import ScoringOptions
from mlscale.rl.atari.episode_notes import build_episode_notes
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.curves import (
    LearningCurve,
    SeedCurve,
    find_shared_frames,
    interpolate_scores,
)
from mlscale.rl.atari.metrics.scoring import build_agent_row
from mlscale.rl.atari.records import load_builtin_reference
from mlscale.rl.atari.report.labels import format_label_list
from mlscale.rl.atari.scores.logged_values import AmbiguousLogError
from mlscale.rl.atari.scores.table import read_scores
from mlscale.rl.dqn.atari.study.results import ReferenceCurveRow, summarize_curves


def read_reference_curves(
    path: Path, games: Sequence[str], frames: int, run: Run
) -> list[ReferenceCurveRow]:
    """Read the rows of the `compare_with` table: one mean learning curve per agent and game.

    Args:
        path: A score file or log with training frames, or a directory of such files.
        games: ROM IDs of the study's games.
        frames: The study's frame budget; later points are dropped.
        run: The run that receives notes.

    Raises:
        UserError: A file cannot be read, or no curve has a point within the budget.
    """
    try:
        table = read_scores(path, is_raw=True)
    except AmbiguousLogError:  # Nothing is scored, so the values can be plotted as they are.
        table = read_scores(path, is_raw=True, last_episodes=1)
    curves = [curve for agent in table.agents for curve in agent.curves if curve.game in games]
    if not curves:
        raise UserError(
            f"--compare-with: {table.source} has no learning curve for {', '.join(games)}",
            "a learning curve needs scores at two or more values of a frames column, or of a "
            "timesteps column with agent steps",
        )
    rows = [row for curve in curves if (row := _average_curve(curve, frames))]
    if not rows:
        raise UserError(
            f"--compare-with: all curves in {table.source} begin after {frames:,} frames",
            "increase --frames, or omit --compare-with",
        )
    for note in table.notes:
        run.note(note)
    _note_episodes(table.agents, games, run)
    if missing := sorted(set(games) - {row["game"] for row in rows}):
        run.note(f"{table.source} has no curve within {frames:,} frames for {', '.join(missing)}")
    scored = {game for agent in table.agents for game in agent.scores}
    scored |= {curve.game for agent in table.agents for curve in agent.curves}
    if unused := sorted(scored - set(games)):
        run.note(f"--compare-with: ignored games outside the study: {format_label_list(unused)}")
    return rows


def _note_episodes(agents: Sequence[AgentRuns], games: Sequence[str], run: Run) -> None:
    """Note truncated episodes and other modes among the curves, as `atari score` does."""
    for agent in agents:
        if agent.episodes.keys() & set(games):
            row = build_agent_row(
                agent.select_games(games), ScoringOptions(), load_builtin_reference()
            )
            for note in build_episode_notes(row["games"]):
                run.note(f"--compare-with, {agent.agent}: {note}")


def _average_curve(curve: LearningCurve, frames: int) -> ReferenceCurveRow | None:
    """Average a curve over seeds up to `frames`; None if a seed has no point in that range."""
    # Truncate first: long curves are subsampled, which would leave few early points.
    seeds = []
    for seed in curve.seeds:
        is_early_P = seed.frames <= frames
        if not is_early_P.any():
            return None
        seeds.append(SeedCurve(seed.frames[is_early_P], seed.scores[is_early_P]))
    early = dataclasses.replace(curve, seeds=tuple(seeds))
    frames_P = find_shared_frames([early])
    if not len(frames_P):
        return None
    return {
        "game": curve.game,
        "agent": curve.agent,
        "num_seeds": len(seeds),
        "frames": frames_P.tolist(),
        **summarize_curves(interpolate_scores(early, frames_P)),
    }
