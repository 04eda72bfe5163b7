"""Score tables with one row per episode, which come from an evaluation or from training.

    episode,reward            episode,reward,epsilon
    0,-21                     0,-21,1.0
    ...                       ...
    599,20                    599,20,0.02

The decaying epsilon makes the second a training log, which is scored by its last episodes. So do a
loss, a growing `global_step` and a score such as `train_reward`. Without such a column, all
episodes are averaged. The trend of the first table contradicts that, so the user is asked.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import numpy as np

from mlscale.core.data.columns import CellColumn
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.numbers import parse_number
from mlscale.core.data.tables import InputTable
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES, CellParser
from mlscale.rl.atari.scores.columns import (
    EVALUATION_KIND,
    TRAINING_KIND,
    get_score_kind,
    is_running_mean,
    is_score_name,
)
from mlscale.rl.atari.scores.entries import TableLayout, reread_batches
from mlscale.rl.atari.scores.row_batches import (
    ScoreRowBatch,
    concatenate_batches,
    merge_small_batches,
)
from mlscale.rl.atari.scores.settings import ColumnValues, RunKey
from mlscale.rl.atari.scores.step_means import StepMeans, find_group_starts
from mlscale.rl.atari.scores.vocabulary import EVALUATION_WORDS, MEAN_WORDS, split_words
from mlscale.rl.atari.training_window import (
    MAX_WINDOW_EPISODES,
    MIN_WINDOW_EPISODES,
    count_final_episodes,
    describe_window,
)

MAX_INSPECTED_ROWS = 65_536
"""Leading rows that are searched for evidence of training, which bounds the time and memory."""
MIN_SCHEDULE_VALUES = 8
"""A column that takes this many values within one run is not a sweep over a setting."""
MIN_TREND_EPISODES = 20
MIN_TREND_STANDARD_ERRORS = 5.0
MAX_CHANCE_TREND_FRACTION = 0.05
"""Among the many short runs of a large evaluation, a few have a trend by chance."""
_LOSS_WORDS = frozenset({"loss", "losses"})
_DECAYING_WORDS = frozenset({"eps", "epsilon", "exploration", "explore", "lr", "learning"})
_TRAINING_COUNTERS = ("globalstep", "trainingframes", "trainframes", "trainingsteps", "trainsteps")


class EpisodeWindow(NamedTuple):
    """The episodes that a run is scored by.

    Attributes:
        size: Number of final episodes, 0 for all, or None for the training window.
        note: The choice and its reason, for the user.
        is_training_log: Whether columns such as epsilon may change during a run.
    """

    size: int | None
    note: str
    is_training_log: bool


class _RunRows(NamedTuple):
    """The rows of one run, ordered by episode, with the columns that may indicate training."""

    episodes: list[int]
    frames: list[int]
    scores: list[float]
    cells: dict[int, CellColumn]


def select_episodes(
    layout: TableLayout,
    cells: CellParser,
    agents: Sequence[str],
    totals: StepMeans,
    notes: list[str],
) -> tuple[StepMeans, bool]:
    """Restrict each run of a training log to its last episodes.

    Returns:
        The new totals, and whether the table is a training log. A table with several episodes at
        each of several training steps is a series of evaluations, which is scored by the last.

    Raises:
        UserError: Only a trend in the scores suggests that the table is a training log.
    """
    starts = totals.find_run_starts()
    runs = totals[starts]
    if totals.num_episodes.sum() == len(runs):
        return totals, False
    is_series = len(totals) > len(runs) and _is_evaluation_series(layout, agents, totals)
    if is_series and cells.last_episodes is None:
        return totals, False
    window = _choose_window(layout, cells, agents)
    notes.append(window.note)
    last_frames = np.maximum.reduceat(totals.frames, starts)
    if len(totals) > len(runs) and not is_series:
        last_frames[:] = UNKNOWN_FRAMES
    if window.size == 0:
        counts = np.add.reduceat(totals.num_episodes, starts)
        means = np.add.reduceat(totals.means * totals.num_episodes, starts) / counts
    else:
        by_run = _read_last_rows(layout, agents, window.size or MAX_WINDOW_EPISODES, is_series)
        scores = [
            _select_scores(by_run[run[0][:3]], run, window.size, is_series)
            for run in totals.iter_runs()
        ]
        means = np.array([fmean(run) for run in scores])
        counts = np.array([len(run) for run in scores])
    scored = replace(runs, frames=last_frames, means=means, num_episodes=counts)
    return scored, window.is_training_log


def drop_changing_columns(
    columns: dict[RunKey, dict[str, ColumnValues]],
) -> dict[RunKey, dict[str, ColumnValues]]:
    """Remove the columns that follow training, such as `buffer_size`, which are not settings."""
    changing = {
        name
        for run in columns.values()
        for name, values in run.items()
        if len(values.counts) >= MIN_SCHEDULE_VALUES
    }
    return {
        key: {name: values for name, values in run.items() if name not in changing}
        for key, run in columns.items()
    }


def _read_leading_runs(
    layout: TableLayout, agents: Sequence[str], columns: Sequence[int] = ()
) -> list[_RunRows]:
    """Return the runs in the first rows of a table, in order of first appearance."""
    rows = next(merge_small_batches(reread_batches(layout, agents, columns), MAX_INSPECTED_ROWS))
    rows = rows.select(slice(MAX_INSPECTED_ROWS))
    assert rows.episodes is not None  # noqa: S101 - the table has an episode column
    keys = rows.agents, rows.games, rows.seeds
    order = np.lexsort((rows.episodes, *keys))
    runs = np.split(order, find_group_starts(*(key[order] for key in keys))[1:])
    return [
        _RunRows(
            rows.episodes[run].tolist(),
            rows.frames[run].tolist(),
            rows.scores[run].tolist(),
            {index: column.select(run) for index, column in rows.cells.items()},
        )
        for run in sorted(runs, key=np.min)
    ]


def _is_evaluation_series(layout: TableLayout, agents: Sequence[str], totals: StepMeans) -> bool:
    """Return whether the steps are those of checkpoints, and not each episode's length or end.

    Those are nearly all distinct, unless parallel episodes end together, in varying numbers. In
    games with a clock, such as Freeway, lengths repeat, but unlike the steps of checkpoints they
    are not round, and recur throughout a run.
    """
    if totals.num_episodes.sum() < 2 * len(totals):
        return False
    is_round = (totals.frames % 100 == 0).all()
    for run in _read_leading_runs(layout, agents):
        if len(set(run.episodes)) < len(run.episodes):  # Each evaluation numbers its own episodes.
            continue
        blocks = [(frames, len(list(rows))) for frames, rows in itertools.groupby(run.frames)]
        steps, sizes = zip(*blocks, strict=True)
        if not is_round and len(steps) > len(set(steps)):
            return False
        if len(set(sizes[:-1])) > 1 and min(sizes[:-1]) < MIN_WINDOW_EPISODES:
            return False
    return True


def _choose_window(layout: TableLayout, cells: CellParser, agents: Sequence[str]) -> EpisodeWindow:
    cells.applicable_flags.add("--last-episodes")
    if cells.last_episodes is not None:
        note = describe_window(cells.last_episodes)
        return EpisodeWindow(cells.last_episodes, note, is_training_log=True)

    columns = [index for index, name in enumerate(cells.table.names) if _may_show_training(name)]
    runs = _read_leading_runs(layout, agents, columns)
    if evidence := _find_training_evidence(cells.table, layout, runs):
        reason = f"read as a training log, because {evidence}, so"
        if _is_summary_column(cells.table, layout, runs):
            note = f"{reason} a run's score is its last {layout.score_name}"
            return EpisodeWindow(1, note, is_training_log=True)
        return EpisodeWindow(None, f"{reason} {describe_window(None)}", is_training_log=True)
    size = count_final_episodes(max((run.episodes for run in runs), key=len))
    ask_about_trend(cells.table, [run.scores for run in runs], size)
    note = (
        "all episodes of a run are averaged, as in an evaluation; for a training log, pass "
        f"--last-episodes {size}"
    )
    return EpisodeWindow(0, note, is_training_log=False)


def ask_about_trend(table: InputTable, runs: Sequence[Sequence[float]], window_size: int) -> None:
    """Check the scores of runs that are about to be averaged as evaluations.

    Raises:
        UserError: They have a trend. The hint suggests `window_size` for a training log.
    """
    trends = [describe_trend(scores) for scores in runs if len(scores) >= MIN_TREND_EPISODES]
    found = [trend for trend in trends if trend]
    if len(found) > MAX_CHANCE_TREND_FRACTION * len(trends):
        raise table.error(
            f"{found[0]}, so they may be from training instead of an evaluation",
            f"pass --last-episodes {window_size} to score the end of training, or "
            "--last-episodes 0 to average all episodes",
        )


def _read_last_rows(
    layout: TableLayout, agents: Sequence[str], size: int, is_series: bool
) -> dict[tuple[int, ...], ScoreRowBatch]:
    """Return the last `size` rows of each run, in order, without holding the whole table."""
    kept: list[ScoreRowBatch] = []
    for batch in reread_batches(layout, agents):
        rows = concatenate_batches([*kept, batch])
        assert rows.episodes is not None  # noqa: S101 - the table has an episode column
        order = np.lexsort((rows.episodes, rows.frames) if is_series else (rows.episodes,))
        rows, starts = rows.select(order).sort_by_run()
        ends = np.append(starts[1:], len(rows))
        kept = [rows.select(np.repeat(ends, ends - starts) - np.arange(len(rows)) <= size)]
    rows, starts = kept[0].sort_by_run()
    return {
        rows.get_run(start): rows.select(slice(start, end))
        for start, end in itertools.pairwise([*starts.tolist(), len(rows)])
    }


def _select_scores(
    rows: ScoreRowBatch, totals: StepMeans, size: int | None, is_series: bool
) -> list[float]:
    """Return the scores in a run's window, given its last rows and the totals of all its rows."""
    assert rows.episodes is not None  # noqa: S101 - the table has an episode column
    scores: list[float] = rows.scores.tolist()
    if is_series:
        return scores
    if size is not None:  # A log with a row for every tenth episode has ten in a window of 100.
        return scores[-int((rows.episodes[-1] - rows.episodes < size).sum()) :]
    if len(totals) == 1 or totals.frames[0] == UNKNOWN_FRAMES:
        steps = rows.episodes
    elif (np.diff(rows.frames) >= 0).all() and rows.frames[0] < rows.frames[-1]:
        steps = rows.frames
    else:  # episode lengths
        earlier_steps = (totals.frames * totals.num_episodes).sum() - rows.frames.sum()
        steps = earlier_steps + np.cumsum(rows.frames)
    return scores[-count_final_episodes(steps) :]


def _may_show_training(name: str) -> bool:
    """Return whether `_find_training_evidence` may read a column."""
    has_word = bool(split_words(name) & (_LOSS_WORDS | _DECAYING_WORDS))
    return has_word or is_score_name(name) or normalize_column_name(name) in _TRAINING_COUNTERS


def _find_training_evidence(
    table: InputTable, layout: TableLayout, runs: Sequence[_RunRows]
) -> str | None:
    """Describe the evidence that a table is a training log, or return None if there is none."""
    is_rollout = "rollout" in split_words(layout.score_name)  # evaluations have rollouts too
    if get_score_kind(layout.score_name) == TRAINING_KIND and not is_rollout:
        return f"its scores are {layout.score_name}"
    if is_running_mean(layout.score_name):
        return f"{layout.score_name} is a running mean"
    if name := _find_training_scores(table, layout, runs):
        return f"it has {name} next to {layout.score_name}"
    for index, name in enumerate(table.names):
        words = split_words(name)
        is_loss = bool(words & _LOSS_WORDS)
        may_decay = bool(words & _DECAYING_WORDS)
        is_counter = normalize_column_name(name) in _TRAINING_COUNTERS
        for run in runs if is_loss or may_decay or is_counter else ():
            values = _read_numbers(table, run, index)
            # A checkpoint's loss is constant, and `win,loss` or `life_loss` count events.
            if is_loss and len(set(values)) > 1 and not all(map(float.is_integer, values)):
                return f"it has the column {name}"
            if may_decay and _is_schedule(values[::-1]):
                return f"{name} decays"
            if is_counter and _is_schedule(values):
                return f"{name} grows"
    return None


def _find_training_scores(
    table: InputTable, layout: TableLayout, runs: Sequence[_RunRows]
) -> str | None:
    """Return a column of training returns that an evaluation column has outranked."""
    if get_score_kind(layout.score_name) != EVALUATION_KIND:
        return None
    counterpart = split_words(layout.score_name) - EVALUATION_WORDS  # `reward` for `eval_reward`
    for index, name in enumerate(table.names):
        if not is_score_name(name) or _repeats_scores(table, runs, index):
            continue
        kind = get_score_kind(name)
        if kind == TRAINING_KIND or split_words(name) == counterpart:
            return name
        if kind is None and _skips_episodes(runs):
            return name
    return None


def _repeats_scores(table: InputTable, runs: Sequence[_RunRows], index: int) -> bool:
    """Return whether a column has the scores themselves, in an evaluation of every episode."""
    return not _skips_episodes(runs) and all(
        _read_numbers(table, run, index) == run.scores for run in runs
    )


def _skips_episodes(runs: Sequence[_RunRows]) -> bool:
    """Return whether most episode numbers of some run have no score."""
    return any(
        run.episodes[-1] - run.episodes[0] >= 2 * (len(run.episodes) - 1) > 0 for run in runs
    )


def _read_numbers(table: InputTable, run: _RunRows, index: int) -> list[float]:
    values = []
    for cell in run.cells[index].to_list():
        try:
            values.append(parse_number(cell, table.decimal))
        except ValueError:
            continue
    return [value for value in values if value is not None and math.isfinite(value)]


def _is_schedule(values: list[float]) -> bool:
    """Return whether values ascend gradually, unlike blocks of episodes with one setting each."""
    sizes = [len(list(group)) for _, group in itertools.groupby(values)]
    is_gradual = len(sizes) >= MIN_SCHEDULE_VALUES or (len(sizes) > 2 and min(sizes) == 1)
    return is_gradual and values == sorted(values)


def _is_summary_column(table: InputTable, layout: TableLayout, runs: Sequence[_RunRows]) -> bool:
    """Return whether each score of a training log is a running mean or a periodic evaluation."""
    if split_words(layout.score_name) & MEAN_WORDS:
        return True
    is_evaluation = get_score_kind(layout.score_name) == EVALUATION_KIND
    return is_evaluation and (
        _skips_episodes(runs) or bool(_find_training_scores(table, layout, runs))
    )


def describe_trend(scores: Sequence[float]) -> str | None:
    """Describe a difference between a run's first and last quarter that chance does not explain."""
    if len(scores) < MIN_TREND_EPISODES:
        return None
    size = len(scores) // 4
    first = scores[:size]
    last = scores[-size:]
    standard_error = math.sqrt((np.var(first, ddof=1) + np.var(last, ddof=1)) / size)
    if abs(fmean(last) - fmean(first)) <= MIN_TREND_STANDARD_ERRORS * standard_error:
        return None
    return f"a run's score goes from {fmean(first):,.1f} to {fmean(last):,.1f} over its episodes"
