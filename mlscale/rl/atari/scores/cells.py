"""Parse the cells of score tables: games, raw scores, seeds and training steps."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.data.columns import IrregularTableError
from mlscale.core.data.numbers import is_missing, is_number
from mlscale.core.data.tables import InputTable
from mlscale.core.errors import UserError
from mlscale.rl.atari.games import (
    find_game,
    get_benchmark_games,
    is_benchmark_game,
    is_non_benchmark_game,
)
from mlscale.rl.atari.scores.frame_skip import infer_agent_frame_skip
from mlscale.rl.atari.scores.iterations import IterationLength, find_iteration_length
from mlscale.rl.atari.scores.rollover import ScoreRolloverDetector
from mlscale.rl.atari.scores.vocabulary import clean_name

UNKNOWN_FRAMES = -1
"""Placeholder for training frames that a table does not specify."""
STEP_UNITS = ("frames", "steps", "iteration")
"""Units of training progress, in order of preference."""
MAX_ABS_SCORE = 1e15  # keeps float64 sums exact for any realistic score
_SUMMARY = re.compile(
    r"(mean|median|iqm|average|avg|total|sum|std|optimality|superhuman|#|no\.|number|games?\b).*",
    re.IGNORECASE,
)
_OTHER_ENV = re.compile(r".+-v\d+")
_SPREAD = re.compile(r"(?<=[\d.])\s*(±|\+/-|\+-|\\pm|\(|\[(?!\^)).*")
_COUNT = re.compile(r"([\d.]+)\s*([kmb])", re.IGNORECASE)


@dataclass(slots=True)
class CellParser:
    """Parses the cells of a score table and counts the rows that it skips.

    Args:
        table: The table being read.
        skipped: Names in the game column that are not among the 57 benchmark games.
        num_missing: Number of rows without a score.
        rollovers: Collects scores that look like a counter rollover.
        frame_skip: Emulator frames per step, if the user gave them.
        inferred_frame_skips: The frame skips that were used in its absence.
        has_agent_steps: Whether the table's steps are known to be agent steps.
        has_unconverted_steps: Set when a step of unknown length is parsed.
        has_consecutive_steps: Set if the steps are 0, 1, 2, ... and their length is unknown.
        frames_per_iteration: Emulator frames per iteration, if the user gave them.
        last_episodes: Number of final episodes to score (0 for all), if the user gave it.
        tag: The TensorBoard tag in the name of an exported file, or "".
        iteration_length: Set when the first iteration is parsed.
        applicable_flags: The flags that affect the cells parsed so far.
    """

    table: InputTable
    skipped: Counter[str] = field(default_factory=Counter)
    num_missing: int = 0
    rollovers: ScoreRolloverDetector = field(default_factory=ScoreRolloverDetector)
    frame_skip: int | None = None
    inferred_frame_skips: set[int] = field(default_factory=set)
    has_agent_steps: bool = False
    has_unconverted_steps: bool = False
    has_consecutive_steps: bool = False
    frames_per_iteration: int | None = None
    last_episodes: int | None = None
    tag: str = ""
    iteration_length: IterationLength | None = None
    applicable_flags: set[str] = field(default_factory=set)
    _games: dict[str, int | None] = field(default_factory=dict)

    @property
    def progress_unit(self) -> str:
        """The unit of the values that `parse_frames` has returned."""
        if self.has_unconverted_steps:
            return "steps"
        length = self.iteration_length
        return "iterations" if length and length.frames is None else "frames"

    def parse_game(self, cell: Any, line: int) -> int | None:
        """Parse a game cell to its benchmark index. Returns None for summary rows and other games.

        Raises:
            UserError: The cell is blank or looks like a misspelled game.
        """
        name = "" if cell is None else str(cell).strip()
        if name not in self._games:
            self._games[name] = self._find_game_index(clean_name(name), line)
        if self._games[name] is None:
            self.skipped[name] += 1
        return self._games[name]

    def get_env_ids(self) -> dict[int, list[str]]:
        """Return the spellings of each game that have been read so far."""
        env_ids: dict[int, list[str]] = {}
        for name, game in self._games.items():
            if game is not None:
                env_ids.setdefault(game, []).append(clean_name(name))
        return env_ids

    def _find_game_index(self, name: str, line: int) -> int | None:
        if not name:
            raise self.table.error("blank game", "fill in the game name", line=line)
        if not is_benchmark_game(name) and (
            _SUMMARY.fullmatch(name) or _is_other_environment(name)
        ):
            return None
        with self.table.errors_at(line):
            rom_id = find_game(name).rom_id
        return next(
            index for index, game in enumerate(get_benchmark_games()) if game.rom_id == rom_id
        )

    def parse_score(self, cell: Any, line: int) -> float | None:
        """Parse a raw score, ignoring any "± error" suffix. Returns None for an empty cell."""
        if isinstance(cell, str):
            cell = strip_spread(cell)
        value = self.table.parse_number(cell, "score", line)
        if value is None:
            return None
        if not -MAX_ABS_SCORE <= value <= MAX_ABS_SCORE:
            cause = "is not finite" if abs(value) == float("inf") else "is implausibly large"
            raise self.table.error(
                f"score {cell!r} {cause}", "expected a raw game score", line=line
            )
        return value

    def parse_int(self, column: str, cell: Any, line: int) -> int:
        """Parse an integer cell, such as a seed or an episode index."""
        value = self.table.parse_number(cell, column, line)
        if value is None or not value.is_integer() or abs(value) >= 2**53:
            raise self.table.error(
                f"{column} {cell!r} is not an integer" if value is not None else f"blank {column}",
                f"use an integer, or remove the {column} column",
                line=line,
            )
        return int(value)

    def parse_frames(self, unit: str, cell: Any, line: int, env_id: str = "") -> int:
        """Parse a training step cell, e.g. `10M`, to frames, or `UNKNOWN_FRAMES` if empty.

        Steps and iterations of unknown length are returned unchanged; see `progress_unit`.
        """
        short = _COUNT.fullmatch(cell.strip()) if isinstance(cell, str) else None
        if short:
            cell = float(short[1]) * {"k": 1e3, "m": 1e6, "b": 1e9}[short[2].lower()]
        value = self.table.parse_number(cell, unit, line)
        if value is None:
            return UNKNOWN_FRAMES
        if not 0 <= value < 2**50:
            raise self.table.error(f"{unit} {cell!r} is not a valid non-negative count", line=line)
        if unit == "frames":
            return round(value)
        if unit == "iteration":
            self.applicable_flags.add("--frames-per-iteration")
            length = self.iteration_length = self.iteration_length or find_iteration_length(
                self.table, self.tag, self.frames_per_iteration
            )
            if length.frames is None:
                return self.parse_int(unit, cell, line)
            if value * length.frames >= 2**60:
                raise self.table.error(f"iteration {cell!r} is implausibly large", line=line)
            return round((value + length.offset) * length.frames)
        self.applicable_flags.add("--frame-skip")
        factor = self.frame_skip
        if factor is None and not self.has_agent_steps:
            self.has_unconverted_steps = True
            return round(value)
        if factor is None:
            self.inferred_frame_skips.add(factor := infer_agent_frame_skip(env_id))
        return round(value * factor)

    def parse_frames_column(
        self, unit: str, step_R: NDArray[np.float64], env_id: str
    ) -> NDArray[np.int64]:
        """Apply `parse_frames` to (R,) numbers, in which NaN is an empty cell.

        Raises:
            IrregularTableError: A number is invalid.
        """
        frames_R = np.full(len(step_R), UNKNOWN_FRAMES, np.int64)
        is_known_R = ~np.isnan(step_R)
        steps = step_R[is_known_R]
        if not len(steps):
            return frames_R
        try:  # this checks the range, and records the assumptions
            self.parse_frames(unit, float(steps.min()), 0, env_id)
            self.parse_frames(unit, float(steps.max()), 0, env_id)
        except UserError as error:
            raise IrregularTableError from error
        length = self.iteration_length if unit == "iteration" else None
        if length is None:
            frames_R[is_known_R] = np.rint(steps * self.parse_frames(unit, 1, 0, env_id))
        elif length.frames is None:
            frames_R[is_known_R] = convert_to_integers(steps)
        else:
            frames_R[is_known_R] = np.rint((steps + length.offset) * length.frames)
        return frames_R


def check_scores(score_R: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return (R,) scores, or raise `IrregularTableError` if `parse_score` would reject one."""
    if (np.abs(score_R) > MAX_ABS_SCORE).any():
        raise IrregularTableError
    return score_R


def convert_to_integers(value_R: NDArray[np.float64]) -> NDArray[np.int64]:
    """Convert (R,) numbers, or raise `IrregularTableError` if `parse_int` would reject one."""
    if not ((np.abs(value_R) < 2**53) & (np.rint(value_R) == value_R)).all():
        raise IrregularTableError
    return value_R.astype(np.int64)


def strip_spread(cell: str) -> str:
    """Remove the error or interval after a number, e.g. "± 3" or "[1, 2]"."""
    return _SPREAD.sub("", cell)


def _is_other_environment(name: str) -> bool:
    """Return whether a name is a non-benchmark environment rather than a misspelled game."""
    is_atari = "NoFrameskip" in name or name.startswith("ALE/")
    return is_non_benchmark_game(name) or (_OTHER_ENV.fullmatch(name) is not None and not is_atari)


def is_numeric_column(table: InputTable, column: list[Any]) -> bool:
    """Return whether a column could hold scores, i.e. it contains a number or is empty."""
    cells = [cell for cell in column if not is_missing(cell)]
    return not cells or any(is_number(strip_spread(str(cell)), table.decimal) for cell in cells)
