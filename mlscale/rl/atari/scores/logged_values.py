"""Score a log of values by step, which are either single episodes or summaries of several.

    step   value        step    value        step    value
     912      12        1000     12.4        1000       12
    2107       3        2000     13.1        2000        3
     ...                 ...                  ...

A game's score is a whole number, and an episode ends at any step. So the first log has training
episodes, which are averaged over the training window. The second has means on a schedule, and the
last of them is the score. The third could have episodes of equal length, as in Freeway, or one
evaluation per step, so the user is asked unless the log's name says which.

Shape suffixes: E logged values of one run, P its distinct steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.tables import InputTable
from mlscale.core.errors import UserError
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES, CellParser
from mlscale.rl.atari.scores.columns import EVALUATION_KIND, TRAINING_KIND, get_score_kind
from mlscale.rl.atari.scores.entries import TableLayout, reread_batches
from mlscale.rl.atari.scores.row_batches import Int64Array
from mlscale.rl.atari.scores.step_means import StepMeans
from mlscale.rl.atari.scores.vocabulary import MEAN_WORDS, split_words
from mlscale.rl.atari.training_window import (
    MIN_WINDOW_EPISODES,
    compute_window_means,
    count_final_episodes,
    describe_window,
)

MIN_TELLING_VALUES = 20
"""A shorter log may be a list of checkpoints, whatever its values and steps look like."""
MIN_USUAL_FRACTION = 0.75
"""A log may have exceptions, such as a skipped evaluation, or two episodes in one value."""
SCHEDULE_TOLERANCE = 0.05
"""An evaluation on a schedule may wait for the end of a rollout or of an episode."""
SHARED_LAST_STEP_NOTE = "several values are logged at the last step, and the score is their mean"


class AmbiguousLogError(UserError):
    """A log's values may or may not be single episodes, and its score depends on that."""


class _LoggedRun(NamedTuple):
    """The values of one run. `end_P` counts those up to and including each step."""

    step_P: Int64Array
    end_P: Int64Array
    value_E: NDArray[np.float64]

    @property
    def step_E(self) -> Int64Array:  # noqa: N802 - a shape suffix
        return np.repeat(self.step_P, np.diff(self.end_P, prepend=0))

    @property
    def num_last_values(self) -> int:
        return int(np.diff(self.end_P, prepend=0)[-1])


def average_logged_values(
    layout: TableLayout,
    cells: CellParser,
    agents: Sequence[str],
    totals: StepMeans,
    notes: list[str],
) -> StepMeans:
    """Replace each value of a log with the run's score at that step.

    Raises:
        AmbiguousLogError: The score depends on what the values are, which is unknown.
        UserError: The steps look like the lengths of episodes.
    """
    if len(totals) and layout.logged_values is not None:
        end_P, value_E = layout.logged_values
        runs = [_LoggedRun(totals.frames, end_P, value_E)]
    elif len(totals.find_run_starts()) < len(totals):
        runs = [
            _LoggedRun(run.frames, np.arange(1, len(run) + 1), run.means)
            for run in totals.iter_runs()
        ]
    else:
        return totals
    if all(len(run.value_E) == 1 for run in runs):
        return totals
    cells.applicable_flags.add("--last-episodes")
    if cells.last_episodes is None:
        if (totals.frames == UNKNOWN_FRAMES).all():
            return totals
        kind = _classify(runs, layout.score_name, are_consecutive=cells.has_consecutive_steps)
        if kind == "unknown":
            _ask_if_readings_differ(cells.table, layout.score_name, runs)
        if kind != "episodes":
            if runs[0].num_last_values > 1 and get_score_kind(layout.score_name) != EVALUATION_KIND:
                notes.append(SHARED_LAST_STEP_NOTE)
            return totals
        if layout.logged_values is None and not layout.is_one_curve:  # it reads the file again
            _reject_episode_lengths(cells.table, layout, agents)
    notes.append(describe_window(cells.last_episodes, "logged values"))
    means = [
        compute_window_means(run.step_E, run.value_E, run.end_P, cells.last_episodes)
        for run in runs
    ]
    return replace(totals, means=np.concatenate(means))


def _classify(
    runs: Sequence[_LoggedRun], name: str, *, are_consecutive: bool
) -> Literal["episodes", "summaries", "unknown"]:
    """Decide for all runs of a file at once, because one run may score 0 throughout."""
    kind = get_score_kind(name)
    is_mean = bool(split_words(name) & MEAN_WORDS)
    length = max(len(run.value_E) for run in runs)
    is_long = length >= MIN_TELLING_VALUES
    is_whole = _has_whole_numbers(runs)
    if kind == TRAINING_KIND and not is_mean and (is_whole or is_long):
        return "episodes"
    is_unnamed = kind is None and not is_mean
    if length < MIN_WINDOW_EPISODES or (not are_consecutive and _is_scheduled(runs)):
        return "unknown" if is_unnamed and is_whole and is_long else "summaries"
    if is_whole and not is_mean:
        return "episodes" if is_unnamed and is_long else "unknown"
    # Single episodes have fractions if they are normalized, and a mean may be of one episode.
    may_be_single = is_whole or not (is_mean or are_consecutive)
    is_doubtful = may_be_single and kind != EVALUATION_KIND and is_long and _is_noisy(runs)
    return "unknown" if is_doubtful else "summaries"


def _has_whole_numbers(runs: Sequence[_LoggedRun]) -> bool:
    """Ignore repeated values, since a running mean also stays at 0 until the agent learns."""
    values = np.concatenate([run.value_E[1:][np.diff(run.value_E) != 0] for run in runs])
    return bool((np.rint(values) == values).sum() >= MIN_USUAL_FRACTION * len(values))


def _is_scheduled(runs: Sequence[_LoggedRun]) -> bool:
    """Return whether most steps are evenly spaced, or round numbers such as 1M, 5M and 50M."""
    is_usual = []
    for run in runs:
        gaps = np.diff(run.step_P)
        if len(gaps):
            usual_gap = np.median(gaps)
            is_even = np.abs(gaps - usual_gap) <= SCHEDULE_TOLERANCE * usual_gap
            is_usual.append(is_even | (gaps % 10_000 == 0))
    return not is_usual or bool(np.concatenate(is_usual).mean() >= MIN_USUAL_FRACTION)


def _is_noisy(runs: Sequence[_LoggedRun]) -> bool:
    """Return whether neighbors differ almost as much as values that are four apart.

    The ratio is about 1 for independent episodes, and at most about 0.5 for their running mean.
    """
    near, far = (
        sum(np.abs(run.value_E[lag:] - run.value_E[:-lag]).sum() for run in runs) for lag in (1, 4)
    )
    return bool(near > 0.75 * far)


def _ask_if_readings_differ(table: InputTable, name: str, runs: Sequence[_LoggedRun]) -> None:
    for run in runs:
        sizes = count_final_episodes(run.step_E), run.num_last_values, len(run.value_E)
        window, last, everything = (float(run.value_E[-size:].mean()) for size in sizes)
        if not np.allclose([window, everything], last):
            raise AmbiguousLogError(
                f"{table.name}: cannot tell whether {name or 'the scores'} should be averaged",
                f"pass --last-episodes {sizes[0]} if they are training episodes (a score of "
                f"{window:,.6g}), --last-episodes 0 if they are the episodes of one evaluation "
                f"({everything:,.6g}), or --last-episodes {sizes[1]} if each step has an "
                f"evaluation or a running mean ({last:,.6g})",
            )


def _reject_episode_lengths(table: InputTable, layout: TableLayout, agents: Sequence[str]) -> None:
    """Reject steps that go up and down, by which a run's longest episodes would be its last."""
    rows, starts = next(reread_batches(layout, agents)).sort_by_run()
    goes_up = np.delete(np.diff(rows.frames), starts[1:] - 1) > 0
    if min(goes_up.sum(), (~goes_up).sum()) > (1 - MIN_USUAL_FRACTION) * len(goes_up):
        raise table.error(
            "the steps of a run go up and down, so they may be the lengths of its episodes",
            "if they are, add an episode column; otherwise, sort the rows by step",
        )
