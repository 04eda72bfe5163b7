"""The training episodes that score a run: those in the last 10% of its steps.

    step     ...  700   760   820   880   910   950   1000
    return   ...  300   350   360   370   420   390     30

Three episodes end after step 900. The window has at least five and at most 100, so the run's score
is 314. A fixed number of episodes would give a short run the average of its whole training. For the
same reason, the window never has an episode that ended by step 500, even if fewer than five remain.
Each point of a learning curve is the score that the run would have had if it had ended there.

Shape suffixes: E episodes, P points of a learning curve.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike, NDArray

FINAL_STEPS_PERCENT = 10
MIN_WINDOW_EPISODES = 5
MAX_WINDOW_EPISODES = 100
TRAINING_WINDOW = (
    f"the episodes in the last {FINAL_STEPS_PERCENT}% of the steps (at least "
    f"{MIN_WINDOW_EPISODES}, at most {MAX_WINDOW_EPISODES}, and none from the first half)"
)


def count_window_episodes(
    step_E: ArrayLike, end_P: ArrayLike, last_episodes: int | None = None
) -> NDArray[np.int64]:
    """Return the (P,) sizes of the windows that end after the first `end_P` episodes of a run.

    Args:
        step_E: The step at which each episode ended, in ascending order.
        end_P: Numbers of finished episodes, from 1 to E.
        last_episodes: A fixed size, 0 for all episodes, or None for the training window.
    """
    steps = np.asarray(step_E, np.int64)
    ends = np.asarray(end_P, np.int64)
    if last_episodes is not None:
        return np.minimum(ends, last_episodes or len(steps))
    percent = 100 - FINAL_STEPS_PERCENT
    last_P = steps[ends - 1]
    cutoff_P = last_P // 100 * percent + last_P % 100 * percent // 100  # without overflow
    size_P = ends - np.searchsorted(steps, cutoff_P, side="right")
    second_half_P = ends - np.searchsorted(steps, np.minimum(last_P // 2 + 1, last_P))
    return np.minimum(second_half_P, size_P.clip(MIN_WINDOW_EPISODES, MAX_WINDOW_EPISODES))


def count_final_episodes(step_E: ArrayLike, last_episodes: int | None = None) -> int:
    """Return the number of episodes that score a run with at least one."""
    return int(count_window_episodes(step_E, [np.size(step_E)], last_episodes)[0])


def compute_window_means(
    step_E: ArrayLike, return_E: ArrayLike, end_P: ArrayLike, last_episodes: int | None = None
) -> NDArray[np.float64]:
    """Return a run's (P,) scores after `end_P` episodes. See `count_window_episodes`."""
    ends = np.asarray(end_P, np.int64)
    size_P = count_window_episodes(step_E, ends, last_episodes)
    sums = np.cumsum(np.append(0.0, return_E))
    mean_P: NDArray[np.float64] = (sums[ends] - sums[ends - size_P]) / size_P
    return mean_P


def describe_window(last_episodes: int | None, unit: str = "episodes") -> str:
    """Return the note that says which episodes, or other logged values, score a run."""
    if last_episodes is None:
        return (
            f"a run's score is the mean of {TRAINING_WINDOW}; --last-episodes sets a fixed "
            "number, or 0 for all"
        )
    if last_episodes == 1:
        return f"a run's score is the last of its {unit}"
    which = f"its last {last_episodes:,}" if last_episodes else "all its"
    return f"a run's score is the mean of {which} {unit}"
