"""Read the monitor files of Stable-Baselines3, which have a row for each training episode.

Shape suffixes: R rows of one file, E episodes of all files, P points of the learning curve.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.columns import IrregularTableError, read_number_columns
from mlscale.core.data.settings_files import parse_json
from mlscale.core.data.tables import InputTable
from mlscale.rl.atari.scores.cells import (
    UNKNOWN_FRAMES,
    CellParser,
    check_scores,
    convert_to_integers,
)
from mlscale.rl.atari.scores.entries import TableLayout
from mlscale.rl.atari.scores.episode_rows import ask_about_trend
from mlscale.rl.atari.scores.frame_skip import infer_monitor_frame_skip
from mlscale.rl.atari.scores.logs import (
    GAME_IN_PATH_HINT,
    MONITOR_SCORE_NAME,
    SEPARATE_RUNS_HINT,
    make_curve_layout,
)
from mlscale.rl.atari.scores.sources import ScoreSource
from mlscale.rl.atari.scores.step_means import find_group_starts
from mlscale.rl.atari.scores.vocabulary import EVALUATION_WORDS, split_words
from mlscale.rl.atari.training_window import (
    compute_window_means,
    count_final_episodes,
    describe_window,
)

MONITOR_NAME = re.compile(r"(?:\d+\.|(?P<label>.*?)[._-]?)monitor\.csv")
MAX_MONITOR_GAP_S = 600.0
"""A monitor that starts this long after another one has ended belongs to a different run."""
UNKNOWN_FRAME_SKIP_NOTE = (
    "the frame skip is not recorded, so training frames and the learning curve are omitted; pass "
    "--frame-skip 1 if the monitor wraps the bare emulator, or 4 if it counts agent steps"
)


class MonitorEpisodes(NamedTuple):
    """The end time, length in steps and return of some episodes, as arrays."""

    end_times: NDArray[np.float64]
    lengths: NDArray[np.int64]
    scores: NDArray[np.float64]


def read_monitor_layout(
    tables: Sequence[InputTable], cells: CellParser, source: ScoreSource
) -> TableLayout:
    """Read a run's Stable-Baselines3 monitor files, one per parallel environment.

    A row is an episode: its return, length in steps, and end time. If the frame skip is unknown,
    the run has only its final score. So does the monitor of an evaluation environment.

    Raises:
        UserError: The game is unknown, the files are from different runs, or an evaluation's
            scores have a trend.
    """
    first = tables[0]
    headers = [_read_monitor_header(table) for table in tables]
    saved_ids = (header.get("env_id") for header in headers)
    env_ids = {(source.game if saved in (None, "None") else saved) or "" for saved in saved_ids}
    if "" in env_ids:
        raise first.error(
            "cannot determine the game: the first line has no env_id", GAME_IN_PATH_HINT
        )
    if len(env_ids) > 1:
        raise first.error(
            f"the directory contains monitor files for several games: {', '.join(sorted(env_ids))}",
            SEPARATE_RUNS_HINT,
        )
    env_id = env_ids.pop()
    game = cells.parse_game(env_id, 1)

    episodes = read_monitor_episodes(tables, cells)
    if game is None or not len(episodes.scores):
        return TableLayout(lambda: iter(()))
    cells.rollovers.add(game, episodes.scores)
    cells.applicable_flags.add("--last-episodes")
    step_E = np.cumsum(episodes.lengths)
    last_episodes = cells.last_episodes
    frame_skip = None
    notes = []
    if not is_evaluation_monitor(source.files[0]):
        cells.applicable_flags.add("--frame-skip")
        frame_skip = cells.frame_skip
        if frame_skip is None:
            frame_skip = infer_monitor_frame_skip(str(headers[0].get("env_id")), source.settings)
            cells.inferred_frame_skips.update(filter(None, [frame_skip]))
        if frame_skip is None:
            notes.append(UNKNOWN_FRAME_SKIP_NOTE)
    elif last_episodes is None:
        ask_about_trend(first, [episodes.scores.tolist()], count_final_episodes(step_E))
        last_episodes = 0

    end_P = np.array([len(step_E)])
    frames_P = np.array([UNKNOWN_FRAMES])
    if frame_skip:
        end_P = np.append(find_group_starts(step_E)[1:], end_P)
        frames_P = frame_skip * step_E[end_P - 1]
    mean_P = compute_window_means(step_E, episodes.scores, end_P, last_episodes)
    return replace(
        make_curve_layout(env_id, game, frames_P, mean_P),
        is_scored=True,
        score_name=MONITOR_SCORE_NAME,
        notes=(describe_window(last_episodes), *notes),
    )


def is_evaluation_monitor(file: Path) -> bool:
    """Return whether a monitor is an evaluation environment's, as `eval/monitor.csv` is."""
    match = MONITOR_NAME.fullmatch(file.name)
    label = match["label"] if match else None
    return bool(split_words(label or file.parent.name) & EVALUATION_WORDS)


def read_monitor_episodes(tables: Sequence[InputTable], cells: CellParser) -> MonitorEpisodes:
    """Return the episodes of all files, in the order in which they ended."""
    start_times = [_read_monitor_header(table).get("t_start", 0.0) for table in tables]
    parts = []
    for table, start_time in zip(tables, start_times, strict=True):
        time_R, length_R, score_R = _read_monitor_file(table)
        end_time_R = start_time + np.where(np.isnan(time_R), 0.0, time_R)
        if len(end_time_R) and max(start_times) > end_time_R[-1] + MAX_MONITOR_GAP_S:
            raise table.error(
                "this monitor file ended before another one in its directory started",
                SEPARATE_RUNS_HINT,
            )
        has_score_R = ~np.isnan(score_R)
        cells.num_missing += int((~has_score_R).sum())
        parts.append((end_time_R[has_score_R], length_R[has_score_R], score_R[has_score_R]))
    end_time_E, length_E, score_E = (np.concatenate(part) for part in zip(*parts, strict=True))
    order_E = np.argsort(end_time_E, kind="stable")
    if not np.diff(end_time_E[order_E]).all():
        order_E = np.lexsort((score_E, length_E, end_time_E))
    return MonitorEpisodes(end_time_E[order_E], length_E[order_E], score_E[order_E])


def _read_monitor_file(table: InputTable) -> MonitorEpisodes:
    """Return a file's rows, with times since its start, and NaN for a missing time or return."""
    with contextlib.suppress(IrregularTableError):
        score_R, length_R, time_R = read_number_columns(table, [0, 1, 2])
        return MonitorEpisodes(time_R, convert_to_integers(length_R), check_scores(score_R))
    parser = CellParser(table)
    lengths, scores, times = [], [], []
    for line, row in table.rows():
        lengths.append(parser.parse_int("length", row[1], line))
        scores.append(parser.parse_score(row[0], line))
        times.append(table.parse_number(row[2], "time", line))
    return MonitorEpisodes(
        np.array(times, np.float64), np.array(lengths, np.int64), np.array(scores, np.float64)
    )


def _read_monitor_header(monitor: InputTable) -> dict[str, Any]:
    """Parse the JSON header line of a Stable-Baselines3 monitor file."""
    for line in monitor.preamble:
        if match := re.search(r"\{.*\}", line):
            with contextlib.suppress(ValueError):
                return dict(parse_json(match[0]))
    return {}
