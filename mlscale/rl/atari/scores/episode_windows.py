"""Score a training run whose log has the return of every episode, as CleanRL and DreamerV3 write.

    step     ...  880   910   950   1000
    return   ...  370   420   390     30

The run's score is 280, the mean of the episodes in the last tenth of its steps. A fixed number of
episodes would give a short run the average of its whole training. Each point of the learning curve
is the score that the run would have had if it had ended there.
"""

from __future__ import annotations

import bisect
import itertools
from typing import TYPE_CHECKING

from mlscale.core.data.header import normalize_column_name
from mlscale.rl.atari.scores.dreamer import DREAMER_CURVE_KEY, DREAMER_SCORE_TAG
from mlscale.rl.atari.scores.episode_rows import TRAINING_WINDOW_EPISODES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.rl.atari.scores.accumulate import MeanScoreAtStep
    from mlscale.rl.atari.scores.cells import CellParser

FINAL_STEPS_PERCENT = 10
_EPISODE_METRICS = frozenset(
    map(normalize_column_name, ("charts/episodic_return", DREAMER_SCORE_TAG, DREAMER_CURVE_KEY))
)


def is_episode_metric(name: str) -> bool:
    """Return whether a tag or column holds the returns of single training episodes."""
    return normalize_column_name(name) in _EPISODE_METRICS


def describe_window(name: str, last_episodes: int | None) -> str:
    """Return the note that says which episodes score a run."""
    unit = "values" if name == DREAMER_CURVE_KEY else "episodes"  # some curves are binned
    if last_episodes is None:
        return (
            f"a run's score is the mean of {name} over the last {FINAL_STEPS_PERCENT}% of its "
            f"steps, at most {TRAINING_WINDOW_EPISODES} {unit}; --last-episodes sets a fixed number"
        )
    which = f"its last {last_episodes:,}" if last_episodes else "all its"
    return f"a run's score is the mean of {name} over {which} {unit}"


def compute_running_means(
    steps: Sequence[int], returns: Sequence[Sequence[float]], last_episodes: int | None
) -> list[float]:
    """Return a run's score at each step.

    Args:
        steps: Training steps in ascending order.
        returns: The returns of the episodes that ended at each step.
        last_episodes: A fixed number of episodes to average, 0 for all, or None for the default.
    """
    sums = [0.0, *itertools.accumulate(itertools.chain.from_iterable(returns))]
    offsets = [0, *itertools.accumulate(map(len, returns))]
    means = []
    for index, end in enumerate(offsets[1:]):
        if last_episodes is None:
            cutoff = steps[index] * (100 - FINAL_STEPS_PERCENT) // 100
            first = bisect.bisect_right(steps, cutoff, hi=index)
            start = max(offsets[first], end - TRAINING_WINDOW_EPISODES)
        else:
            start = max(0, end - last_episodes) if last_episodes else 0
        means.append((sums[end] - sums[start]) / (end - start))
    return means


def average_logged_episodes(
    name: str, cells: CellParser, totals: list[MeanScoreAtStep], notes: list[str]
) -> list[MeanScoreAtStep]:
    """Replace the episode returns in a table of several runs with their running means."""
    runs = [list(run) for _, run in itertools.groupby(totals, lambda total: total[:3])]
    if len(runs) == len(totals):
        return totals
    cells.applicable_flags.add("--last-episodes")
    notes.append(describe_window(name, cells.last_episodes))
    averaged = []
    for run in runs:
        steps = [total.frames for total in run]
        means = compute_running_means(steps, [[total.mean] for total in run], cells.last_episodes)
        averaged += [total._replace(mean=mean) for total, mean in zip(run, means, strict=True)]
    return averaged
