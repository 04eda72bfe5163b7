"""Score tables with one row per episode, which come from an evaluation or from training.

    episode,reward            episode,reward,epsilon
    0,-21                     0,-21,1.0
    ...                       ...
    599,20                    599,20,0.02

Nothing shows where the first table comes from, so all of its episodes are averaged, and its upward
trend gets a warning. The decaying epsilon makes the second a training log, which is scored by its
last 100 episodes. So do a loss, a growing `global_step` and a score such as `train_reward`.
"""

from __future__ import annotations

import itertools
import math
from statistics import fmean, variance
from typing import TYPE_CHECKING, NamedTuple

from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.numbers import is_number, parse_number
from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.scores.accumulate import MeanScoreAtStep
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES
from mlscale.rl.atari.scores.columns import (
    EVALUATION_KIND,
    TRAINING_KIND,
    get_score_kind,
    is_running_mean,
    is_score_name,
)
from mlscale.rl.atari.scores.vocabulary import EVALUATION_WORDS, MEAN_WORDS, split_words

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.data.tables import InputTable
    from mlscale.rl.atari.scores.cells import CellParser
    from mlscale.rl.atari.scores.entries import ScoreEntry, TableLayout
    from mlscale.rl.atari.scores.settings import ColumnValues, RunKey

TRAINING_WINDOW_EPISODES = 100
"""Training episodes that are averaged into one score."""
MAX_INSPECTED_ROWS = 65_536
"""Leading rows that are searched for evidence of training, which bounds the time and memory."""
MIN_SCHEDULE_VALUES = 8
"""A column that takes this many values within one run is not a sweep over a setting."""
MIN_TREND_EPISODES = 20
MIN_TREND_STANDARD_ERRORS = 5.0
_DECAYING_WORDS = frozenset({"eps", "epsilon", "exploration", "explore", "lr", "learning"})
_TRAINING_COUNTERS = ("globalstep", "trainingframes", "trainframes", "trainingsteps", "trainsteps")


class EpisodeWindow(NamedTuple):
    """The episodes that a run is scored by.

    Attributes:
        size: Number of final episodes, or 0 for all.
        note: The choice and its reason, for the user.
        is_training_log: Whether columns such as epsilon may change during a run.
    """

    size: int
    note: str
    is_training_log: bool


def select_episodes(
    layout: TableLayout,
    cells: CellParser,
    agents: Sequence[str],
    totals: list[MeanScoreAtStep],
    notes: list[str],
) -> tuple[list[MeanScoreAtStep], bool]:
    """Restrict each run of a training log to its last episodes.

    Returns:
        The new totals, and whether the table is a training log. A table with several episodes at
        each of several training steps is a series of evaluations, and stays as it is.
    """
    if _frames_are_episode_lengths(layout, totals):
        totals = [total._replace(frames=UNKNOWN_FRAMES) for total in totals]
    frames_by_run = {total[:3]: total.frames for total in totals}
    is_curve = any(total.frames != frames_by_run[total[:3]] for total in totals)
    if is_curve or sum(total.num_episodes for total in totals) == len(frames_by_run):
        return totals, False
    window = _choose_window(layout, cells)
    notes.append(window.note)
    if not window.size:
        return totals, window.is_training_log
    means = _average_last_episodes(layout, window.size)
    return [
        MeanScoreAtStep(agent, game, seed, frames, *means[agents[agent], game, seed])
        for (agent, game, seed), frames in frames_by_run.items()
    ], True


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


def _read_leading_runs(layout: TableLayout) -> list[list[ScoreEntry]]:
    """Return the entries of each run in the first rows of a table, ordered by episode."""
    by_run: dict[RunKey, list[ScoreEntry]] = {}
    for entry in itertools.islice(layout.entries(), MAX_INSPECTED_ROWS):
        by_run.setdefault((entry.agent, entry.game, entry.seed), []).append(entry)
    return [sorted(entries, key=lambda entry: entry.episode) for entries in by_run.values()]


def _frames_are_episode_lengths(layout: TableLayout, totals: list[MeanScoreAtStep]) -> bool:
    """Return whether the frames column holds episode lengths instead of training progress.

    Lengths are nearly all distinct. In games with a clock, such as Freeway, they repeat, but unlike
    the steps of checkpoints they are not round, and recur throughout a run.
    """
    if len(totals) == len({total[:3] for total in totals}):
        return False
    if sum(total.num_episodes for total in totals) < 2 * len(totals):
        return True
    if all(total.frames % 100 == 0 for total in totals):
        return False
    for run in _read_leading_runs(layout):
        blocks = [frames for frames, _ in itertools.groupby(entry.frames for entry in run)]
        is_numbered_throughout = len({entry.episode for entry in run}) == len(run)
        if is_numbered_throughout and len(blocks) > len(set(blocks)):
            return True
    return False


def _choose_window(layout: TableLayout, cells: CellParser) -> EpisodeWindow:
    cells.applicable_flags.add("--last-episodes")
    if cells.last_episodes is not None:
        which = f"its last {cells.last_episodes:,}" if cells.last_episodes else "all its"
        note = f"a run's score is the mean of {which} episodes"
        return EpisodeWindow(cells.last_episodes, note, is_training_log=True)

    runs = _read_leading_runs(layout)
    if evidence := _find_training_evidence(cells.table, layout, runs):
        size = TRAINING_WINDOW_EPISODES
        score = f"the mean of its last {size} episodes"
        if _is_summary_column(cells.table, layout, runs):
            size = 1
            score = f"its last {layout.score_name}"
        return EpisodeWindow(
            size,
            f"read as a training log, because {evidence}, so a run's score is {score}; "
            "--last-episodes 0 averages all episodes",
            is_training_log=True,
        )
    note = (
        "all episodes of a run are averaged, as in an evaluation; for a training log, pass "
        f"--last-episodes {TRAINING_WINDOW_EPISODES}"
    )
    trends = (describe_trend([entry.score for entry in run]) for run in runs)
    if trend := next(filter(None, trends), None):
        note = WarningNote(f"{trend}, but {note}")
    return EpisodeWindow(0, note, is_training_log=False)


def _average_last_episodes(layout: TableLayout, size: int) -> dict[RunKey, tuple[float, int]]:
    """Return each run's mean score and number of rows over its last `size` episode numbers.

    A log with a row for every tenth episode thus has ten rows in a window of 100.
    """
    last: dict[RunKey, int] = {}
    for entry in layout.entries():
        key = entry.agent, entry.game, entry.seed
        last[key] = max(entry.episode, last.get(key, entry.episode))
    scores: dict[RunKey, list[float]] = {}
    for entry in layout.entries():
        key = entry.agent, entry.game, entry.seed
        if entry.episode > last[key] - size:
            scores.setdefault(key, []).append(entry.score)
    return {key: (fmean(values), len(values)) for key, values in scores.items()}


def _find_training_evidence(
    table: InputTable, layout: TableLayout, runs: Sequence[Sequence[ScoreEntry]]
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
        is_loss = bool(words & {"loss", "losses"})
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
    table: InputTable, layout: TableLayout, runs: Sequence[Sequence[ScoreEntry]]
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


def _repeats_scores(table: InputTable, runs: Sequence[Sequence[ScoreEntry]], index: int) -> bool:
    """Return whether a column has the scores themselves, in an evaluation of every episode."""
    return not _skips_episodes(runs) and all(
        _read_numbers(table, run, index) == [entry.score for entry in run] for run in runs
    )


def _skips_episodes(runs: Sequence[Sequence[ScoreEntry]]) -> bool:
    """Return whether most episode numbers of some run have no score."""
    return any(run[-1].episode - run[0].episode >= 2 * (len(run) - 1) > 0 for run in runs)


def _read_numbers(table: InputTable, run: Sequence[ScoreEntry], index: int) -> list[float]:
    cells = (entry.row[index] for entry in run)
    values = (parse_number(cell, table.decimal) for cell in cells if is_number(cell, table.decimal))
    return [value for value in values if value is not None and math.isfinite(value)]


def _is_schedule(values: list[float]) -> bool:
    """Return whether values ascend gradually, unlike blocks of episodes with one setting each."""
    sizes = [len(list(group)) for _, group in itertools.groupby(values)]
    is_gradual = len(sizes) >= MIN_SCHEDULE_VALUES or (len(sizes) > 2 and min(sizes) == 1)
    return is_gradual and values == sorted(values)


def _is_summary_column(
    table: InputTable, layout: TableLayout, runs: Sequence[Sequence[ScoreEntry]]
) -> bool:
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
    standard_error = math.sqrt((variance(first) + variance(last)) / size)
    if abs(fmean(last) - fmean(first)) <= MIN_TREND_STANDARD_ERRORS * standard_error:
        return None
    return f"a run's score goes from {fmean(first):,.1f} to {fmean(last):,.1f} over its episodes"
