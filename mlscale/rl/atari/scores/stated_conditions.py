"""Read the conditions that a score table states, as the tables that mlscale exports do.

    agent,game,score,protocol,mode,difficulty,num_truncated
    mine,pong,-2,"saber, cap 400",,,1
    mine,breakout,30,nature,4,,0

Pong's score is marked as truncated, and Breakout's gets no record because of its mode. The two
rows cannot be pooled into one agent.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from mlscale.core.errors import UserError
from mlscale.core.system.shell import quote_argument
from mlscale.rl.atari.episode_record import CONDITION_FIELDS, TRUNCATED, EpisodeRecord
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.scores.pooling import RENAME_AGENTS_HINT, ScoredRun
from mlscale.rl.atari.scores.settings import TRUNCATED_COLUMN

MAX_FINISHED_SKIING_SCORE = -3_000
"""Skiing's score is minus the time in hundredths of a second. The world record is -3,272."""


def is_too_fast(game: str, score: float) -> bool:
    """Return whether a score is a shorter time than the course of Skiing allows."""
    return game == "skiing" and score > MAX_FINISHED_SKIING_SCORE


def make_run_record(run: ScoredRun, score: float) -> EpisodeRecord:
    """Return the record of a run of which only the score and the table's columns are known."""
    game = get_benchmark_games()[run.game].rom_id
    stated = _read_conditions(run)
    column = run.columns.get(TRUNCATED_COLUMN)
    has_truncated = column and any(column.counts)
    numbers = {name: value for name, value in stated.items() if isinstance(value, int)}
    return EpisodeRecord(
        game=game,
        score=score,
        protocol=stated.get("protocol"),
        mode=numbers.get("mode"),
        difficulty=numbers.get("difficulty"),
        end=TRUNCATED if has_truncated or is_too_fast(game, score) else None,
    )


def check_stated_conditions(agent: str, runs: Sequence[ScoredRun]) -> None:
    """Check that an agent's rows agree in the protocol, mode and difficulty, in all games.

    Raises:
        UserError: Two rows, or a row and an evaluation, differ in one of them.
    """
    # `check_same_conditions` compares evaluations with each other, so one stands for all.
    evaluations = [run for run in runs if run.evaluation][:1]
    first_by_name: dict[str, tuple[Any, ScoredRun]] = {}
    for run in [*evaluations, *(run for run in runs if not run.evaluation)]:
        for name, value in _read_conditions(run).items():
            first_value, first = first_by_name.setdefault(name, (value, run))
            if value != first_value:
                files = " and ".join(dict.fromkeys((first.file, run.file)))
                raise UserError(
                    f"{files}: rows of agent {agent!r} differ in the {name} "
                    f"({_describe(first_value, first)} and {_describe(value, run)})",
                    f"{RENAME_AGENTS_HINT}; if the column is not a setting, pass "
                    f"--ignore-columns {quote_argument(run.columns[name].name)}",
                )


def _describe(value: object, run: ScoredRun) -> str:
    game = get_benchmark_games()[run.game].display_name
    return f"{'the default' if value is None else repr(value)} in {game}"


def _read_conditions(run: ScoredRun) -> dict[str, Any]:
    """Return a run's known conditions by name. The default mode and difficulty are None."""
    if run.evaluation:
        return {name: getattr(run.episodes[0], name) for name in CONDITION_FIELDS}
    conditions: dict[str, Any] = {}
    for name in CONDITION_FIELDS:
        if name not in run.columns:
            continue
        value = next(filter(None, run.columns[name].counts), None)
        if name == "protocol":
            if value is not None:  # An empty cell is an unknown protocol.
                conditions[name] = value if isinstance(value, str) else f"{value:g}"
        elif isinstance(value, float) and value.is_integer():
            is_default = name == "mode" and value == _find_default_mode(run.game)
            conditions[name] = None if is_default else int(value)
        else:
            conditions[name] = value
    return conditions


@functools.cache
def _find_default_mode(game: int) -> int:
    """Query the emulator for a game's default mode, which is not 0 in some, such as Berzerk."""
    from ale_py import ALEInterface, LoggerMode, roms

    ALEInterface.setLoggerMode(LoggerMode.Error)
    emulator = ALEInterface()
    emulator.loadROM(str(roms.get_rom_path(get_benchmark_games()[game].rom_id)))
    return int(emulator.getAvailableModes()[0])
