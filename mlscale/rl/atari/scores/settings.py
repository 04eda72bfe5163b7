"""Check that the runs of one agent and game were produced with the same settings.

A column that is not used for scoring is either a measurement (episode length, wall time), which
may vary freely, or a setting (`lr`, `eval_mode`), which must not vary among pooled rows. Columns
are classified by name, and by their values if the name is unknown. For four runs of one row each:

    small, small, large, large     a setting, because they are category labels
    0.1, 0.25, 0.95, 256           a setting, because all are round numbers
    0.137, 0.137, 0.412, 0.412     a setting, because each occurs in several runs
    0.137, 0.412, 0.268, 0.351     a measurement
"""

from __future__ import annotations

import functools
import itertools
import math
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

import numpy as np

from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.numbers import is_missing, parse_number
from mlscale.core.data.tables import InputTable
from mlscale.rl.atari.episode_record import CONDITION_FIELDS
from mlscale.rl.atari.scores import vocabulary
from mlscale.rl.atari.scores.columns import COLUMN_NAMES_BY_ROLE
from mlscale.rl.atari.scores.entries import TableLayout, reread_batches
from mlscale.rl.atari.scores.names import (
    RUN_NUMBER_PATTERN,
    SEED_PATTERN,
    TIMESTAMP_PATTERN,
    match_cleanrl_name,
)
from mlscale.rl.atari.scores.row_batches import Int64Array, ScoreRowBatch, merge_small_batches
from mlscale.rl.atari.scores.step_means import find_group_starts
from mlscale.rl.atari.scores.vocabulary import (
    NORMALIZED_SCORE_PATTERN,
    clean_name,
    get_last_word,
    split_words,
)

ColumnKind = Literal["measurement", "run", "progress", "scheduled", "setting", "unknown"]
CellValue = float | str
RunKey = tuple[str, int, int]
"""Agent, game and seed."""

TRUNCATED_COLUMN = normalize_column_name("num_truncated")
"""The folded name under which exported tables count the episodes that ended before game over."""
MAX_SETTING_VALUES = 32
"""An unknown column with more distinct values than this in one run is a measurement."""
MIN_BATCH_ROWS = 1 << 19
"""Each run costs Python code once per batch, and the runs of a table may be interleaved."""
_RUN_ID = re.compile(r"[a-z]+-[a-z]+-\d+|(?=.*\d)[0-9a-f-]{8,}|\d+:\d\d(:\d\d)?|\d+/\d+/\d+.*")
"""Weights & Biases' generated run names, hashes, clock times and dates."""
_SETTING_NAME = re.compile(
    r"sticky|clipreward|episodiclife|onlifeloss|noopmax|maxnoop|maxgradnorm|fullaction|^nstep$"
    r"|^max(episode)?(steps|frames)|^normali[sz]e(?!d)"
)
"""Folded names of settings that end like measurements."""
_AMBIGUOUS_NAME = re.compile(r"n|level|(n|num|total|train|training)(time)?(steps|frames)")
"""Folded names that can be a setting or a measurement."""
_LOGGING_WORDS = vocabulary.BOOKKEEPING_WORDS | {
    "dir",
    "directory",
    "folder",
    "path",
    "log",
    "logdir",
    "logging",
    "output",
    "out",
    "save",
    "wandb",
    "tensorboard",
    "track",
    "capture",
    "verbose",
    "progress",
    "upload",
    "hf",
    "time",
    "timestamp",
    "date",
    "threads",
    "port",
    "run",
    "trial",
    "storage",
    "source",
    "command",
}


@functools.lru_cache(maxsize=1024)
def classify_column(name: str) -> ColumnKind:
    """Infer from its name whether a non-score column is a setting or a measurement."""
    words = split_words(name)
    if normalize_column_name(name) in ("run", "runid", "trial"):
        return "run"
    if _SETTING_NAME.search(normalize_column_name(name)):
        return "setting"
    if _AMBIGUOUS_NAME.fullmatch(normalize_column_name(name)):
        return "unknown"
    measurements = vocabulary.MEASUREMENT_WORDS | vocabulary.BOOKKEEPING_WORDS
    is_measurement = get_last_word(name) in measurements - {"id", "index", "idx", "hash", "value"}
    if is_measurement or NORMALIZED_SCORE_PATTERN.fullmatch(name) or "best" in words:
        return "measurement"
    kinds: dict[ColumnKind, frozenset[str]] = {
        "scheduled": vocabulary.SCHEDULED_HYPERPARAMETER_WORDS,
        "progress": vocabulary.TRAINING_PROGRESS_WORDS,
        "setting": vocabulary.HYPERPARAMETER_WORDS | vocabulary.EXPERIMENT_CONDITION_WORDS,
        "measurement": measurements,
    }
    return next((kind for kind, known in kinds.items() if words & known), "unknown")


def is_condition_column(name: str) -> bool:
    """Return whether a column states a condition that is kept in the record of an episode."""
    return normalize_column_name(name) in (*CONDITION_FIELDS, TRUNCATED_COLUMN)


class _Segment(NamedTuple):
    """Consecutive rows of a run with the same cell in some column."""

    cell: Any
    num_rows: int
    first_frames: int
    last_frames: int
    is_ordered: bool


@dataclass(slots=True)
class ColumnValues:
    """The values that one score table column takes within a run, used to detect settings.

    Attributes:
        name: The column's name.
        first_frames: Training frames of the run's first row.
        last: Training frames and value of the most recent row.
        changes_within_step: Whether consecutive rows of one training step have different values.
        is_ordered: Whether the training frames never decrease from row to row.
        counts: Rows per value in order of appearance, for up to `MAX_SETTING_VALUES + 1` values.
    """

    name: str
    first_frames: int = 0
    last: tuple[int, CellValue] | None = None
    changes_within_step: bool = False
    is_ordered: bool = True
    counts: Counter[CellValue] = field(default_factory=Counter)

    @property
    def is_full(self) -> bool:
        """Whether the column has too many values for a setting, so that no more are added."""
        return len(self.counts) > MAX_SETTING_VALUES

    def add(self, value: CellValue, frames: int) -> None:
        """Add the value of the run's next row."""
        if self.last is not None:
            self.is_ordered &= frames >= self.last[0]
            self.changes_within_step |= frames == self.last[0] and value != self.last[1]
        self.last = frames, value
        self.counts[value] += 1

    def add_segment(self, value: CellValue, segment: _Segment) -> None:
        """Add consecutive rows of the run that have the same value."""
        self.add(value, segment.first_frames)
        if not self.is_full:
            self.is_ordered &= segment.is_ordered
            self.last = segment.last_frames, value
            self.counts[value] += segment.num_rows - 1

    def without_gaps(self) -> ColumnValues:
        """Omit the cells that a logger of numbers leaves empty at steps without an update."""
        if not any(isinstance(value, float) for value in self.counts):
            return self
        counts = Counter({value: count for value, count in self.counts.items() if value != ""})
        return replace(self, counts=counts)


def collect_setting_columns(
    table: InputTable, layout: TableLayout, agents: Sequence[str], ignore_columns: Collection[str]
) -> dict[RunKey, dict[str, ColumnValues]]:
    """Collect each run's values in the non-score columns that may hold hyperparameters.

    Returns:
        Each run's columns by folded name.
    """
    ignored = set(map(normalize_column_name, ignore_columns))
    names = {
        index: name
        for index in layout.unused
        if normalize_column_name(name := table.names[index]) not in ignored
        and (classify_column(name) != "measurement" or is_condition_column(name))
    }
    by_run: dict[RunKey, dict[str, ColumnValues]] = {}
    batches = reread_batches(layout, agents, names) if names else ()
    for batch in merge_small_batches(batches, MIN_BATCH_ROWS):
        rows, run_starts = batch.sort_by_run()
        runs = [rows.get_run(start) for start in run_starts.tolist()]
        for index, name in names.items():
            key = normalize_column_name(name)
            run_segments = _split_segments(rows, index, run_starts)
            for (agent, game, seed), segments in zip(runs, run_segments, strict=True):
                columns = by_run.setdefault((agents[agent], game, seed), {})
                for segment in segments:
                    if key not in columns:
                        columns[key] = ColumnValues(name, segment.first_frames)
                    if columns[key].is_full:
                        break
                    value = _parse_setting(table, name, segment.cell, seed)
                    columns[key].add_segment(value, segment)
    return by_run


def _split_segments(
    rows: ScoreRowBatch, index: int, run_starts: Int64Array
) -> Iterator[Iterator[_Segment]]:
    """Yield each run's segments in one column. The rows must be sorted by run."""
    column = rows.cells[index]
    starts = find_group_starts(rows.agents, rows.games, rows.seeds, column.codes)
    lasts = np.append(starts[1:], len(rows)) - 1
    num_descents = np.cumsum(np.diff(rows.frames, prepend=rows.frames[0]) < 0)

    def get_segment(number: int) -> _Segment:
        first = starts.item(number)
        last = lasts.item(number)
        return _Segment(
            cell=column.values[column.codes.item(first)],
            num_rows=last - first + 1,
            first_frames=rows.frames.item(first),
            last_frames=rows.frames.item(last),
            is_ordered=num_descents.item(first) == num_descents.item(last),
        )

    bounds = [*np.searchsorted(starts, run_starts).tolist(), len(starts)]
    for start, end in itertools.pairwise(bounds):
        yield map(get_segment, range(start, end))


def _parse_setting(table: InputTable, name: str, cell: Any, seed: int) -> CellValue:
    kind = classify_column(name)
    if kind == "run":
        return str(cell)
    if kind != "unknown":
        return _parse_value(table, cell, None)
    return _parse_value(table, cell, r"\d+" if "run" in split_words(name) else str(seed))


def _parse_value(table: InputTable, cell: Any, seed: str | None) -> CellValue:
    if is_missing(cell):
        return ""
    try:
        number = None if isinstance(cell, bool) else parse_number(cell, table.decimal)
    except ValueError:
        number = None
    return _mask_run_id(str(cell), seed) if number is None else number


@functools.lru_cache(maxsize=4096)
def _mask_run_id(text: str, seed: str | None) -> str:
    """Replace the parts of a text that identify a run (seed, timestamp) with an asterisk.

    Args:
        text: A cell or a configuration value.
        seed: Pattern of an unlabeled number to mask; also enables masking of generated IDs.
    """
    text = clean_name(text)
    if cleanrl := match_cleanrl_name(text):
        return f"{cleanrl['game']}__{cleanrl['agent']}"
    if seed is not None and _RUN_ID.fullmatch(text):
        return "*"
    for regex in (SEED_PATTERN, RUN_NUMBER_PATTERN, TIMESTAMP_PATTERN):
        text = regex.sub("*", text)
    if seed is not None:
        text = re.sub(rf"(?<=[\W_])(?<!\d\.){seed}(?![^\W_]|\.\d)", "*", text)
    return text.lower() if text.lower() in ("true", "false") else text


def find_column_conflict(
    runs: Sequence[ColumnValues], *, has_steps: bool
) -> tuple[CellValue, CellValue] | None:
    """Return two conflicting values of a column that prevent pooling rows as seeds, if any.

    Args:
        runs: The column's values in each run of one agent and game.
        has_steps: Whether rows are identified by their training step.
    """
    values = _list_settings(runs, has_steps=has_steps)
    return (values[0], values[1]) if len(values) > 1 else None


def _list_settings(runs: Sequence[ColumnValues], *, has_steps: bool) -> list[CellValue]:
    """Return the distinct values of a column that are settings. A measurement has none."""
    values = list(dict.fromkeys(value for run in runs for value in run.counts))
    varying = [run for run in runs if len(run.counts) > 1]
    is_numeric = all(isinstance(value, float) or not value for value in values)
    if len(values) < 2 or (is_numeric and not runs[0].name):  # an unnamed row index
        return []
    match classify_column(runs[0].name):
        case "run":  # It may differ between runs, but not within one.
            return list(varying[0].counts) if varying else []
        case "progress" if has_steps and _follows_steps(runs, is_numeric=is_numeric):
            return []
        case "scheduled" if is_numeric and varying:
            if all(_is_schedule(run, has_steps=has_steps) for run in varying):
                return _list_initial_values(runs)
        case "unknown" if not _looks_like_setting(runs, values, is_numeric=is_numeric):
            return []
    return values


def _follows_steps(runs: Sequence[ColumnValues], *, is_numeric: bool) -> bool:
    """Return whether a column such as `epoch` differs only between training steps."""
    varying = [run for run in runs if len(run.counts) > 1]
    if not varying:
        return len({run.first_frames for run in runs}) > 1
    return all(not run.changes_within_step and (is_numeric or run.is_ordered) for run in varying)


def _list_initial_values(runs: Sequence[ColumnValues]) -> list[CellValue]:
    """Return where schedules start. They are comparable only at the same training step."""
    starts = (run for run in runs if run.first_frames == runs[0].first_frames >= 0)
    return list(dict.fromkeys(next(iter(run.counts)) for run in starts))


def _is_schedule(run: ColumnValues, *, has_steps: bool) -> bool:
    """Return whether a hyperparameter column follows a training schedule, not blocks of rows."""
    if has_steps:
        is_curve = run.is_ordered or min(run.counts.values()) == 1
        return is_curve and not run.changes_within_step
    return len(run.counts) > 2 and min(run.counts.values()) == 1


def _looks_like_setting(
    runs: Sequence[ColumnValues], values: Sequence[CellValue], *, is_numeric: bool
) -> bool:
    if any(len(run.counts) > MAX_SETTING_VALUES for run in runs):
        return False
    if not is_numeric:
        return not all(len(run.counts) == run.counts.total() > 2 for run in runs)  # row IDs
    if any(len(run.counts) > 1 for run in runs):
        # A sweep within a run gives every value the same number of rows
        sizes = {size for run in runs for size in run.counts.values()}
        return len(sizes) == 1 and min(sizes) > 1 and all(map(_is_round, values))
    num_runs = Counter(value for run in runs for value in run.counts)
    has_repeats = all(run.counts.total() > 1 for run in runs)
    return min(num_runs.values()) > 1 or has_repeats or all(map(_is_round, values))


def _is_round(value: CellValue) -> bool:
    """Return whether a number looks like a hyperparameter value, e.g. 0.1, 0.95, 2.5e-4 or 256."""
    if isinstance(value, str) or not math.isfinite(value):
        return True
    digits = f"{abs(value):.12e}".partition("e")[0].replace(".", "").rstrip("0")
    return len(digits) <= (2 if abs(value) < 1 else 1) or math.log2(abs(value)).is_integer()


def find_settings_conflict(
    first: Mapping[str, Any], second: Mapping[str, Any], ignore_keys: Collection[str]
) -> str | None:
    """Return a key, other than the seed or a logging option, in which two configurations differ."""
    ignored = {
        *map(normalize_column_name, ignore_keys),
        *map(normalize_column_name, COLUMN_NAMES_BY_ROLE["game"]),
    }
    for key, value in first.items():
        if second.get(key, value) == value or normalize_column_name(key) in ignored:
            continue
        words = split_words(key)
        is_setting = words & {*vocabulary.HYPERPARAMETER_WORDS, "weights", "init", "pretrained"}
        if words & _LOGGING_WORDS and not is_setting:
            continue
        if _normalize_setting(value) != _normalize_setting(second[key]):
            return key
    return None


def _normalize_setting(value: Any) -> CellValue:
    try:
        return float(value) if value == value else "nan"
    except (TypeError, ValueError):
        return _mask_run_id(str(value), None)
