"""Recognize the episodes of Stable-Baselines3's monitor files in the output of its logger.

The logger records the mean return and length of the last 100 episodes, which the monitor files
determine. The two thus identify one run, whatever their directories are called.

Shape suffixes: P logged points, E episodes, 2 the return and the length.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from mlscale.core.data.tables import open_table
from mlscale.core.errors import UserError
from mlscale.core.statistics.bootstrap import FloatArray
from mlscale.rl.atari.scores.cells import CellParser
from mlscale.rl.atari.scores.columns import KNOWN_COLUMN_NAMES
from mlscale.rl.atari.scores.events import read_tensorboard_events
from mlscale.rl.atari.scores.monitors import MonitorEpisodes, read_monitor_episodes
from mlscale.rl.atari.scores.sources import is_event_file

ROLLOUT_TAGS = ("rollout/ep_rew_mean", "rollout/ep_len_mean")
LOGGER_WINDOW_EPISODES = 100
"""The default `stats_window_size` of Stable-Baselines3."""
MAX_COMPARED_POINTS = 20


def load_monitor_episodes(files: Sequence[Path]) -> MonitorEpisodes:
    """Return the episodes of a run's monitor files, or none if a file is malformed."""
    # An error is reported when the log is read.
    with contextlib.suppress(UserError), contextlib.ExitStack() as stack:
        tables = [stack.enter_context(open_table(file, known=KNOWN_COLUMN_NAMES)) for file in files]
        if all(table.names[:3] == ("r", "l", "t") for table in tables):
            return read_monitor_episodes(tables, CellParser(tables[0]))
    return MonitorEpisodes(np.empty(0), np.empty(0, np.int64), np.empty(0))


def read_monitor_rollouts(files: Sequence[Path]) -> FloatArray:
    """Return the (E, 2) means that the logger would record after each episode of a run."""
    episodes = load_monitor_episodes(files)
    values_E2 = np.column_stack([episodes.scores, episodes.lengths])
    sums_E2 = np.cumsum(np.vstack([np.zeros(2), values_E2]), axis=0)
    end_E = np.arange(1, len(sums_E2))
    start_E = np.maximum(end_E - LOGGER_WINDOW_EPISODES, 0)
    means_E2: FloatArray = (sums_E2[end_E] - sums_E2[start_E]) / (end_E - start_E)[:, None]
    return means_E2


def read_logged_rollouts(files: Sequence[Path]) -> list[tuple[float, ...]]:
    """Return evenly spaced points of a logger's mean return, with the mean length if it has one."""
    try:
        series = _read_series(files)
    except UserError:  # reported when the log is read
        return []
    points = list(zip(*filter(None, series), strict=False)) if series[0] else []
    return points[:: 1 + len(points) // MAX_COMPARED_POINTS]


def count_shared_rollouts(logged: Sequence[tuple[float, ...]], means_E2: FloatArray) -> int:
    """Return how many logged points occur among the means of a monitor. Events hold float32."""
    return sum(
        bool(np.isclose(means_E2[:, : len(point)], point, rtol=1e-6, atol=1e-6).all(axis=1).any())
        for point in logged
    )


def _read_series(files: Sequence[Path]) -> list[list[float]]:
    """Return the values of each of `ROLLOUT_TAGS` in event files or in a `progress.csv`."""
    if is_event_file(files[0]):
        scalars = read_tensorboard_events(files).scalars
        return [[value for _, value in scalars.get(tag, ())] for tag in ROLLOUT_TAGS]
    series: list[list[float]] = [[] for _ in ROLLOUT_TAGS]
    with open_table(files[0], known=KNOWN_COLUMN_NAMES) as table:
        cells = CellParser(table)
        for tag, values in zip(ROLLOUT_TAGS, series, strict=True):
            for line, row in table.rows() if tag in table.names else ():
                if (value := cells.parse_score(row[table.names.index(tag)], line)) is not None:
                    values.append(value)
    return series
