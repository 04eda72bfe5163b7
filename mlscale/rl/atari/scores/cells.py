"""The cells of score tables: games, game points, seeds and training steps, however written."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from mlscale.core.data.numbers import is_missing, is_number
from mlscale.core.data.tables import Table
from mlscale.rl.atari.games import all_games, find_game, is_game, is_other_game
from mlscale.rl.atari.scores.rollover import RolloverCheck
from mlscale.rl.atari.scores.vocabulary import clean_name

UNKNOWN = -1
"""Training frames where a table does not say."""
FRAMES_PER = {"frames": 1, "steps": 4, "iteration": 1_000_000}
"""An agent's step is four frames; an iteration of Dopamine and of DQN Zoo a million."""
MAX_SCORE = 1e15  # sums of scores this size lose no points of a real game
_SUMMARY = re.compile(
    r"(mean|median|iqm|average|avg|total|sum|std|optimality|superhuman|#|no\.|number|games?\b).*",
    re.IGNORECASE,
)
_OTHER_ENV = re.compile(r".+-v\d+")
_SPREAD = re.compile(r"(?<=[\d.])\s*(±|\+/-|\+-|\\pm|\().*")
_COUNT = re.compile(r"([\d.]+)\s*([kmb])", re.IGNORECASE)


@dataclass(slots=True)
class Cells:
    """Reads the cells of a table, and keeps count of what it leaves out.

    Args:
        table: The table.
        skipped: Names in the game column that are none of the 57 games.
        num_missing: Rows without a score.
        rollovers: Scores that look like a counter rollover.
    """

    table: Table
    skipped: Counter[str] = field(default_factory=Counter)
    num_missing: int = 0
    rollovers: RolloverCheck = field(default_factory=RolloverCheck)
    _games: dict[str, int | None] = field(default_factory=dict)

    def game(self, cell: Any, line: int) -> int | None:
        """Return a game's place in `all_games()`; None for sums over games and for other ones.

        Raises:
            UserError: There is none, or it is likely mistyped.
        """
        name = "" if cell is None else str(cell).strip()
        if name not in self._games:
            self._games[name] = self._place(clean_name(name), line)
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

    def _place(self, name: str, line: int) -> int | None:
        if not name:
            raise self.table.error("blank game", "write the game's name", line=line)
        if not is_game(name) and (_SUMMARY.fullmatch(name) or _is_other(name)):
            return None
        with self.table.errors_at(line):
            rom_id = find_game(name).rom_id
        return next(place for place, game in enumerate(all_games()) if game.rom_id == rom_id)

    def score(self, cell: Any, line: int) -> float | None:
        """Return game points, None where there are none; what stands after a ± is left out."""
        if isinstance(cell, str):
            cell = _SPREAD.sub("", cell)
        value = self.table.number(cell, "score", line)
        if value is None:
            return None
        if not -MAX_SCORE <= value <= MAX_SCORE:
            cause = "is not finite" if abs(value) == float("inf") else "is larger than any game's"
            raise self.table.error(f"score {cell!r} {cause}", "is it game points?", line=line)
        return value

    def whole(self, what: str, cell: Any, line: int) -> int:
        """Return a seed or an episode."""
        value = self.table.number(cell, what, line)
        if value is None or not value.is_integer() or abs(value) >= 2**53:
            raise self.table.error(
                f"{what} {cell!r} is not a whole number" if value is not None else f"blank {what}",
                f"write a whole number, or drop the {what} column",
                line=line,
            )
        return int(value)

    def frames(self, unit: str, cell: Any, line: int) -> int:
        """Return training frames, `UNKNOWN` where none are given; `10M` is ten million.

        The first iteration, which is number 0, ends after a million frames.
        """
        short = _COUNT.fullmatch(cell.strip()) if isinstance(cell, str) else None
        if short:
            cell = float(short[1]) * {"k": 1e3, "m": 1e6, "b": 1e9}[short[2].lower()]
        value = self.table.number(cell, unit, line)
        if value is None:
            return UNKNOWN
        if not 0 <= value < 2**50:
            raise self.table.error(f"{unit} {cell!r} is not a count", line=line)
        return round((value + (unit == "iteration")) * FRAMES_PER[unit])


def _is_other(name: str) -> bool:
    """Say whether a name is that of another environment, not of a game mistyped."""
    is_atari = "NoFrameskip" in name or name.startswith("ALE/")
    return is_other_game(name) or (_OTHER_ENV.fullmatch(name) is not None and not is_atari)


def has_numbers(table: Table, column: list[Any]) -> bool:
    """Say whether a column may hold scores: it has a number, or nothing at all."""
    cells = [cell for cell in column if not is_missing(cell)]
    return not cells or any(is_number(_SPREAD.sub("", str(cell)), table.decimal) for cell in cells)
