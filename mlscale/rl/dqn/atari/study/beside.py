"""Learning curves of other agents, from published files or one's own, to set a study's beside."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import UserError
from mlscale.rl.atari.measures.curves import read_off, shared_frames
from mlscale.rl.atari.scores.table import read_scores
from mlscale.rl.dqn.atari.study.results import summarize_curves

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from mlscale.core.runs import Run
    from mlscale.rl.atari.measures.curves import Curve


def read_curves(path: Path, games: Sequence[str], frames: int, run: Run) -> list[dict[str, Any]]:
    """Return the rows of the table `beside`: a mean curve for each agent and game of some files.

    Args:
        path: A score table with training frames or steps, or a folder of them.
        games: ROM ids of the study.
        frames: The study's budget; later points are left out.
        run: Takes notes.

    Raises:
        UserError: A file cannot be read, or none has a point to show.
    """
    table = read_scores(path)
    curves = [curve for agent in table.agents for curve in agent.curves if curve.game in games]
    if not curves:
        raise UserError(
            f"--beside: {table.source} has no learning curve of {', '.join(games)}",
            "a curve has scores at two or more values of a column frames, steps or iteration",
        )
    rows = [row for curve in curves if (row := _mean_curve(curve, frames))]
    if not rows:
        raise UserError(
            f"--beside: the curves of {table.source} begin after {frames:,} frames",
            "train for more --frames, or leave --beside out",
        )
    for note in table.notes:
        run.note(note)
    if missing := sorted(set(games) - {row["game"] for row in rows}):
        run.note(f"{table.source} has no curve within {frames:,} frames of {', '.join(missing)}")
    return rows


def _mean_curve(curve: Curve, frames: int) -> dict[str, Any] | None:
    """Return the mean over seeds up to so many frames; None unless all have a point by then."""
    early_P = curve.frames <= frames
    scores_SP = curve.scores[:, early_P]
    if np.isnan(scores_SP).all(axis=1).any():
        return None
    # Cut first: a long curve is thinned out, which would leave few of its early points
    early = dataclasses.replace(curve, frames=curve.frames[early_P], scores=scores_SP)
    frames_P = shared_frames([early])
    if not len(frames_P):
        return None
    return {
        "game": curve.game,
        "agent": curve.agent,
        "num_seeds": len(scores_SP),
        "frames": frames_P.tolist(),
        **summarize_curves(read_off(early, frames_P)),
    }
