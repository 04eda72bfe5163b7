"""The returns of an Atari training run, over the same window as any other training log."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

import numpy as np

from mlscale.rl.atari.training_window import compute_window_means, count_final_episodes

Episodes = Sequence[Mapping[str, Any]]
"""The record of each finished episode, in order."""


def select_final_episodes(episodes: Episodes) -> Episodes:
    """Return the episodes that the final return averages."""
    if not episodes:
        return []
    return episodes[-count_final_episodes([episode["step"] for episode in episodes]) :]


def make_return_records(
    episodes: Episodes, steps: Sequence[int], frames: int
) -> list[dict[str, Any]]:
    """Return a study's records of one training run: its learning curve, and then its summary.

    Each point is the final return that the run would have had at that step. One before the end of
    the first episode gets that episode's return.
    """
    returns = [episode["return"] for episode in select_final_episodes(episodes)]
    summary = {
        "outcome": "trained",
        "frames": frames,
        "episodes": len(episodes),
        "final_episodes": len(returns),
        "final_return": fmean(returns) if returns else None,
    }
    if not episodes:
        return [summary]
    step_E = [episode["step"] for episode in episodes]
    end_P = np.searchsorted(step_E, steps, side="right").clip(1)
    mean_P = compute_window_means(step_E, [episode["return"] for episode in episodes], end_P)
    points = zip(steps, mean_P.tolist(), strict=True)
    return [*({"step": step, "return": mean} for step, mean in points), summary]
