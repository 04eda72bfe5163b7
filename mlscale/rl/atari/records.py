"""Reference scores: what a game score is measured against.

`saber-2019` ships with mlscale; users may bring a list of records of their own. A result always
names its list, since the same scores break many more records of one list than of another.
Standard library only.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.data.tables import open_table
from mlscale.core.errors import unknown_name
from mlscale.rl.atari.games import BASELINE_SOURCES, all_games, find_game, is_game

if TYPE_CHECKING:
    from mlscale.core.data.tables import Table

RECORD_LISTS = ("saber-2019",)

_COLUMNS = {
    "game": ("game", "gamename", "env", "envid", "environment", "rom", "romid"),
    "record": ("record", "worldrecord", "humanworldrecord"),
    "random": ("random", "randomscore"),
    "human": ("human", "humanscore", "humanaverage"),
}
_HINT = "write game,record[,random][,human]"


@dataclass(frozen=True, slots=True)
class Reference:
    """Scores to measure against, in game points by ROM id.

    Attributes:
        name: The list's name, or the file it was read from.
        random: Scores of random play, for all 57 games.
        human: Scores of the human tester, for all 57 games.
        record: World records, for the games that have one.
        source: Where the numbers come from, in words.
    """

    name: str
    random: Mapping[str, float]
    human: Mapping[str, float]
    record: Mapping[str, float]
    source: str


@functools.cache
def shipped_reference(name: str = "saber-2019") -> Reference:
    """Return the reference scores that ship under `name`.

    Raises:
        UserError: There is no such list.
    """
    if name not in RECORD_LISTS:
        listing = f"record lists: {', '.join(RECORD_LISTS)}"
        raise unknown_name("record list", name, RECORD_LISTS, listing=listing)
    return Reference(
        name=name,
        random={game.rom_id: game.random for game in all_games()},
        human={game.rom_id: game.human for game in all_games()},
        record={game.rom_id: game.record for game in all_games() if game.record is not None},
        source="; ".join(f"{kind}: {source}" for kind, source in BASELINE_SOURCES.items()),
    )


def find_reference(name: str) -> Reference:
    """Return the record list `name`: a shipped one, or a file of the user's own.

    Raises:
        UserError: It is neither, or the file is malformed.
    """
    if name in RECORD_LISTS:
        return shipped_reference(name)
    path = Path(name)
    if path.exists() or path.suffix:
        return read_reference(path)
    listing = f"record lists: {', '.join(RECORD_LISTS)}, or a FILE with game,record"
    raise unknown_name("record list", name, RECORD_LISTS, listing=listing)


def read_reference(path: Path) -> Reference:
    """Read a list of records of the user's own.

    A game that the file leaves out has no record. Blank cells are allowed.

    Args:
        path: CSV, TSV or JSON with the columns `game,record`, in game points, and perhaps
            `random` and `human`, which then replace the shipped scores.

    Raises:
        UserError: The file cannot be read, a cell is malformed, a game is unknown or given
            twice, or scores are not above random play.
    """
    known = [name for names in _COLUMNS.values() for name in names]
    with open_table(path, known=known, flatten=_of_object) as table:
        columns = table.places(_COLUMNS)
        for name in ("game", "record"):
            if name not in columns:
                table.refuse_mistyped(table.names, [name])
                found = ", ".join(filter(None, table.names))
                raise table.error(f"no column {name!r}", f"{_HINT}; columns found: {found}")
        return _reference(table, columns)


def _of_object(document: dict[str, Any]) -> list[dict[str, Any]] | None:
    """Return the records of `{"pong": 21, ...}`."""
    if not any(map(is_game, document)):
        return None
    return [{"game": game, "record": record} for game, record in document.items()]


def _reference(table: Table, columns: Mapping[str, int]) -> Reference:
    given: dict[str, dict[str, float]] = {kind: {} for kind in ("record", "random", "human")}
    lines: dict[str, int] = {}
    for line, cells in table.rows():
        with table.errors_at(line):
            game = find_game(str(cells[columns["game"]] or "")).rom_id
        if game in lines:
            raise table.error(f"game {game!r} is also in {table.unit} {lines[game]}", line=line)
        lines[game] = line
        for kind, values in given.items():
            value = None
            if kind in columns:
                value = table.number(cells[columns[kind]], kind, line)
            if value is not None and not math.isfinite(value):
                raise table.error(f"{kind} {value} is not finite", line=line)
            if value is not None:
                values[game] = value
    if not given["record"]:
        raise table.error("holds no records", _HINT)
    shipped = shipped_reference()
    reference = Reference(
        name=table.name,
        random={**shipped.random, **given["random"]},
        human={**shipped.human, **given["human"]},
        record=given["record"],
        source=_source(table, given),
    )
    _check_order(table, reference, lines)
    return reference


def _source(table: Table, given: Mapping[str, Mapping[str, float]]) -> str:
    parts = [f"record: {table.name} ({len(given['record'])} games)"]
    for kind in ("random", "human"):
        num_given = len(given[kind])
        own = f"{table.name} ({num_given} games), else " if num_given else ""
        parts.append(f"{kind}: {own}{BASELINE_SOURCES[kind]}")
    return "; ".join(parts)


def _check_order(table: Table, reference: Reference, lines: Mapping[str, int]) -> None:
    """Refuse scores that are not above random play, by which normalized scores divide."""
    for game, line in lines.items():
        low = reference.random[game]
        for kind, values in (("human", reference.human), ("record", reference.record)):
            if values.get(game, math.inf) <= low:
                raise table.error(
                    f"{kind} {values[game]:g} of {game!r} is not above its random score {low:g}",
                    "scores are game points; normalised scores divide by the difference",
                    line=line,
                )
