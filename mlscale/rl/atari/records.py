"""Reference scores (random, average human, world record) used to normalize game scores.

`saber-2019` is built in, and users can supply a custom record list. Every result names its list,
because the number of records broken depends strongly on it. Standard library only.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from mlscale.core.data.tables import InputTable, open_table
from mlscale.core.errors import make_unknown_name_error
from mlscale.rl.atari.games import (
    REFERENCE_SCORE_SOURCES,
    find_game,
    get_benchmark_games,
    is_benchmark_game,
)

RECORD_LISTS = ("saber-2019",)

_COLUMNS = {
    "game": ("game", "gamename", "env", "envid", "environment", "rom", "romid"),
    "record": ("record", "worldrecord", "humanworldrecord"),
    "random": ("random", "randomscore"),
    "human": ("human", "humanscore", "humanaverage"),
}
_HINT = "expected the columns game,record[,random][,human]"


@dataclass(frozen=True, slots=True)
class ReferenceScores:
    """Raw random, human and world record scores by ROM ID, used for normalization.

    Attributes:
        name: Name of the built-in list, or of the file it was read from.
        random: Random policy scores for all 57 games.
        human: Average human scores for all 57 games.
        record: World records of the games that have one.
        source: Description of where the scores come from.
    """

    name: str
    random: Mapping[str, float]
    human: Mapping[str, float]
    record: Mapping[str, float]
    source: str

    def without(self, games: Collection[str]) -> ReferenceScores:
        """Return the list without any score of the given games, which thus stay unnormalized."""
        random, human, record = (
            {game: score for game, score in scores.items() if game not in games}
            for scores in (self.random, self.human, self.record)
        )
        return replace(self, random=random, human=human, record=record)


@functools.cache
def load_builtin_reference(name: str = "saber-2019") -> ReferenceScores:
    """Load a built-in record list with its random and human scores.

    Raises:
        UserError: `name` is not a built-in record list.
    """
    if name not in RECORD_LISTS:
        listing = f"record lists: {', '.join(RECORD_LISTS)}"
        raise make_unknown_name_error("record list", name, RECORD_LISTS, listing=listing)
    return ReferenceScores(
        name=name,
        random={game.rom_id: game.random for game in get_benchmark_games()},
        human={game.rom_id: game.human for game in get_benchmark_games()},
        record={
            game.rom_id: game.record for game in get_benchmark_games() if game.record is not None
        },
        source="; ".join(f"{kind}: {source}" for kind, source in REFERENCE_SCORE_SOURCES.items()),
    )


def resolve_reference_scores(name: str) -> ReferenceScores:
    """Load the reference scores for `--records`, a built-in list name or a file path.

    Raises:
        UserError: The list is unknown, or the file is malformed.
    """
    if name in RECORD_LISTS:
        return load_builtin_reference(name)
    path = Path(name)
    if path.exists() or path.suffix:
        return read_reference_file(path)
    listing = f"record lists: {', '.join(RECORD_LISTS)}, or a file with the columns game,record"
    raise make_unknown_name_error("record list", name, RECORD_LISTS, listing=listing)


def read_reference_file(path: Path) -> ReferenceScores:
    """Read a custom world record list. Missing games and blank cells mean "no record".

    Args:
        path: CSV, TSV or JSON file of raw scores with the columns `game,record`. Optional `random`
            and `human` columns override the built-in scores.

    Raises:
        UserError: The file cannot be read, a cell is malformed, a game is unknown or duplicated, or
            a score does not exceed the random score.
    """
    known = [name for names in _COLUMNS.values() for name in names]
    with open_table(path, known=known, flatten=_flatten_record_mapping) as table:
        columns = table.find_columns(_COLUMNS)
        for name in ("game", "record"):
            if name not in columns:
                table.reject_misspelled_columns(table.names, [name])
                available = ", ".join(filter(None, table.names))
                raise table.error(
                    f"missing column {name!r}", f"{_HINT}; columns found: {available}"
                )
        return _parse_reference_table(table, columns)


def _flatten_record_mapping(document: dict[str, Any]) -> list[dict[str, Any]] | None:
    """Convert a `{"pong": 21, ...}` JSON object to rows. Return None for other layouts."""
    if not any(map(is_benchmark_game, document)):
        return None
    return [{"game": game, "record": record} for game, record in document.items()]


def _parse_reference_table(table: InputTable, columns: Mapping[str, int]) -> ReferenceScores:
    given: dict[str, dict[str, float]] = {kind: {} for kind in ("record", "random", "human")}
    lines: dict[str, int] = {}
    for line, cells in table.rows():
        with table.errors_at(line):
            game = find_game(str(cells[columns["game"]] or "")).rom_id
        if game in lines:
            raise table.error(
                f"duplicate game {game!r}, first listed in {table.unit} {lines[game]}", line=line
            )
        lines[game] = line
        for kind, values in given.items():
            value = None
            if kind in columns:
                value = table.parse_number(cells[columns[kind]], kind, line)
            if value is not None and not math.isfinite(value):
                raise table.error(f"{kind} score must be finite, got {value}", line=line)
            if value is not None:
                values[game] = value
    if not given["record"]:
        raise table.error("no world records found", _HINT)
    builtin = load_builtin_reference()
    reference = ReferenceScores(
        name=table.name,
        random={**builtin.random, **given["random"]},
        human={**builtin.human, **given["human"]},
        record=given["record"],
        source=_describe_sources(table, given),
    )
    _check_above_random(table, reference, lines)
    return reference


def _describe_sources(table: InputTable, given: Mapping[str, Mapping[str, float]]) -> str:
    parts = [f"record: {table.name} ({len(given['record'])} games)"]
    for kind in ("random", "human"):
        num_given = len(given[kind])
        custom = f"{table.name} ({num_given} games), else " if num_given else ""
        parts.append(f"{kind}: {custom}{REFERENCE_SCORE_SOURCES[kind]}")
    return "; ".join(parts)


def _check_above_random(
    table: InputTable, reference: ReferenceScores, lines: Mapping[str, int]
) -> None:
    """Check that human and record scores exceed the random score, as normalization requires."""
    for game, line in lines.items():
        low = reference.random[game]
        for kind, values in (("human", reference.human), ("record", reference.record)):
            if values.get(game, math.inf) <= low:
                raise table.error(
                    f"{kind} score {values[game]:g} for {game!r} must exceed the random score "
                    f"{low:g}",
                    "use raw game scores; normalization divides by the difference from the "
                    "random score",
                    line=line,
                )
