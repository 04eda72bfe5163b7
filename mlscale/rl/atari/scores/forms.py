"""Layouts of score tables.

A long table has one score per row. A wide table has one agent or one game per column. A chart
exported from Weights & Biases has one run per column. Logs of a single run are read by `logs`.
"""

from __future__ import annotations

import functools
import re
from collections import Counter
from typing import TYPE_CHECKING

from mlscale.core.data.header import fold
from mlscale.rl.atari.games import all_games, find_game, is_game
from mlscale.rl.atari.scores.cells import FRAMES_PER, UNKNOWN, Cells
from mlscale.rl.atari.scores.columns import (
    COLUMNS,
    choose_metric,
    find_numeric_columns,
    find_roles,
    is_auxiliary,
    is_score_name,
)
from mlscale.rl.atari.scores.entries import Entry, Form
from mlscale.rl.atari.scores.logs import is_scalar_log, monitor_form, scalar_log_form
from mlscale.rl.atari.scores.names import game_in, match_cleanrl_name
from mlscale.rl.atari.scores.sources import is_event_file
from mlscale.rl.atari.scores.vocabulary import NORMALIZED, clean_name

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from mlscale.core.data.tables import Table
    from mlscale.rl.atari.scores.sources import Source

FORMS_HINT = (
    "long form: agent,game,seed,score[,frames][,episode]; "
    "wide form: a game column, then one per agent"
)
_RUN_COLUMN = re.compile(r"(?P<run>.+) - (?P<metric>.+)")
_SETTING_COLUMNS = ("lr", "learningrate", "gamma", "epsilon", "batchsize", "checkpoint", "epoch")
"""Numeric columns of a wide table that are not agents."""


def find_form(tables: Sequence[Table], cells: Cells, source: Source, score_column: str) -> Form:
    """Return how to read a score table.

    Args:
        tables: The table, or all monitor files of one run.
        cells: Parses the cells of the first table.
        source: Supplies the game if no column does.
        score_column: The user's choice of score column; empty to infer it.

    Raises:
        UserError: Columns are missing, duplicated, ambiguous or likely mistyped.
    """
    table = tables[0]
    if table.names[:3] == ("r", "l", "t") and score_column in ("", "r"):
        return monitor_form(tables, cells, source)
    if is_event_file(source.files[0]):  # `read_event_table` has already chosen the tag
        unit = "iteration" if table.names[0] == "iteration" else "steps"
        return scalar_log_form(table, cells, source, 1, (unit, 0))
    runs = _find_run_columns(table, score_column)
    if runs:
        return _runs_in_columns(table, cells, runs, source)
    if tag := source.name.tag:  # a TensorBoard export calls every metric "Value"
        if fold(score_column) != "value":
            choose_metric(table.name, [tag], score_column)
        score_column = ""
    places = find_roles(table, score_column)
    if is_scalar_log(table, places) and (steps := _steps_of(places)):
        return scalar_log_form(table, cells, source, places["score"], steps)
    return _find_table_form(table, cells, places, source)


def _find_table_form(table: Table, cells: Cells, places: dict[str, int], source: Source) -> Form:
    if "score" in places and ("game" in places or source.game):
        return _long(table, cells, places, source)
    games = {index: name for index, name in enumerate(table.names) if is_game(clean_name(name))}
    if games and "score" not in places:
        return _games_in_columns(table, cells, places, games)
    others = [place for place in range(len(table.names)) if place not in places.values()]
    missing = "score" if "score" not in places else "game"
    unknown = [name for index in others if not is_score_name(name := table.names[index])]
    table.refuse_mistyped(unknown, (missing,))
    if missing == "score" and "agent" not in places and ("game" in places or not table.names[0]):
        return _agents_in_columns(table, cells, places, others)
    found = ", ".join(filter(None, table.names[:10]))
    hint = f"{FORMS_HINT}; or choose one of these with --score-column: {found}"
    if missing == "game":
        hint = "add one, or name the file for its game, e.g. dqn_pong.csv"
    raise table.error(f"no column {missing!r}", hint)


def _steps_of(places: dict[str, int]) -> tuple[str, int] | None:
    """Return the unit and the place of the column that tells how long an agent was trained."""
    return next(((unit, places[unit]) for unit in FRAMES_PER if unit in places), None)


def _long(table: Table, cells: Cells, places: dict[str, int], source: Source) -> Form:
    """One score a row. Rows of one training step without a seed are of one seed after another."""
    others = [name for place, name in enumerate(table.names) if place not in places.values()]
    table.refuse_mistyped(others, {"agent", "seed", "episode", "frames"} - places.keys())
    steps = _steps_of(places)
    agent_place, seed_place, episode_place = (
        places.get(what) for what in ("agent", "seed", "episode")
    )

    # What no column says, the file's name does
    own_game = None if "game" in places else source.game
    clean_agent = functools.cache(clean_name)

    def entries() -> Iterator[Entry]:
        seen: Counter[tuple[str, int, int]] = Counter()
        for line, row in table.rows():
            env_id = own_game or row[places["game"]]
            game = cells.game(env_id, line)
            if game is None:
                continue
            score = cells.score(row[places["score"]], line)
            if score is None:
                cells.num_missing += 1
                continue
            agent = "" if agent_place is None else clean_agent(str(row[agent_place]))
            if agent_place is not None and (not agent or row[agent_place] is None):
                raise table.error("blank agent", "write the agent's name", line=line)
            frames = cells.frames(steps[0], row[steps[1]], line) if steps else UNKNOWN
            seed = 0
            if seed_place is not None:
                seed = cells.whole("seed", row[seed_place], line)
            elif frames != UNKNOWN and episode_place is None:
                seed = seen[agent, game, frames]
                seen[agent, game, frames] += 1
            episode = (
                0 if episode_place is None else cells.whole("episode", row[episode_place], line)
            )
            yield Entry(line, agent, game, seed, frames, episode, score, env_id, row)

    # Whole columns can be read at once where no row depends on the ones before
    used = {what: place for what, place in places.items() if what not in FRAMES_PER}
    if steps:
        used[steps[0]] = steps[1]
    by_column = "game" in places and (seed_place is not None or steps is None)
    return Form(
        entries,
        long=used if by_column and (steps is None or steps[0] == "frames") else None,
        unused=tuple(index for index in range(len(table.names)) if index not in used.values()),
        has_seeds=seed_place is not None,
        has_episodes=episode_place is not None,
        score_name=table.names[places["score"]],
    )


def _games_in_columns(
    table: Table, cells: Cells, places: dict[str, int], games: dict[int, str]
) -> Form:
    """An agent, or a seed of one, a row."""
    agent_place = places.get("agent", 0 if 0 not in (*games, *places.values()) else None)
    steps, seed_place = _steps_of(places), places.get("seed")
    used = {agent_place, seed_place, steps and steps[1], *games}
    unused = tuple(index for index in range(len(table.names)) if index not in used)
    others = [
        name for index in unused if (name := table.names[index]) and not NORMALIZED.fullmatch(name)
    ]
    table.refuse_mistyped(others, [game.rom_id for game in all_games()])
    _refuse_twice(table, [find_game(clean_name(name)).rom_id for name in games.values()], "game")

    def entries() -> Iterator[Entry]:
        for line, row in table.rows():
            agent = "" if agent_place is None else clean_name(row[agent_place])
            seed = 0 if seed_place is None else cells.whole("seed", row[seed_place], line)
            frames = cells.frames(steps[0], row[steps[1]], line) if steps else UNKNOWN
            for place, name in games.items():
                game, score = cells.game(name, line), cells.score(row[place], line)
                if game is not None and score is not None:
                    yield Entry(line, agent, game, seed, frames, 0, score, name, row)

    return Form(entries, unused=unused, has_seeds=seed_place is not None)


def _agents_in_columns(
    table: Table, cells: Cells, places: dict[str, int], others: list[int]
) -> Form:
    """A game, or a seed on one, a row."""
    game_place, seed_place = places.get("game", 0), places.get("seed")
    others = [index for index in others if index != game_place]
    names = {index: clean_name(table.names[index]) for index in find_numeric_columns(table, others)}
    has_normalized = any(map(NORMALIZED.fullmatch, names.values()))
    agents = {
        index: name
        for index, name in names.items()
        if not NORMALIZED.fullmatch(name)
        and fold(name) not in _SETTING_COLUMNS
        and not (has_normalized and is_auxiliary(name) and not is_score_name(name))
    }
    if not agents:
        raise table.error("no column 'score'", FORMS_HINT)
    _refuse_twice(table, list(agents.values()), "agent")

    def entries() -> Iterator[Entry]:
        for line, row in table.rows():
            game = cells.game(row[game_place], line)
            if game is None:
                continue
            seed = 0 if seed_place is None else cells.whole("seed", row[seed_place], line)
            for index, agent in agents.items():
                score = cells.score(row[index], line)
                if score is not None:
                    yield Entry(line, agent, game, seed, UNKNOWN, 0, score, row[game_place], row)

    unused = tuple(index for index in others if index not in agents)
    return Form(entries, unused=unused, has_seeds=seed_place is not None)


def _refuse_twice(table: Table, names: list[str], kind: str) -> None:
    twice = [name for name, number in Counter(names).items() if number > 1]
    if twice:
        raise table.error(f"{kind} {twice[0]!r} has two columns", "keep one of them")


def _find_run_columns(table: Table, score_column: str) -> dict[int, re.Match[str]]:
    """Return the `RUN - METRIC` columns of a Weights & Biases export that hold the scores."""
    matches = {
        index: match
        for index, name in enumerate(table.names)
        if (match := _RUN_COLUMN.fullmatch(clean_name(name)))
        and not name.endswith(("__MIN", "__MAX"))
    }
    metrics = list(dict.fromkeys(match["metric"] for match in matches.values()))
    if not any(fold(name) == fold(score_column) or is_score_name(name) for name in metrics):
        return {}
    if "game" in table.places(COLUMNS) or score_column in filter(None, table.names):
        return {}
    metric = choose_metric(table.name, metrics, score_column)
    return {index: match for index, match in matches.items() if match["metric"] == metric}


def _runs_in_columns(
    table: Table, cells: Cells, columns: dict[int, re.Match[str]], source: Source
) -> Form:
    """One training step per row and one run per column, as Weights & Biases exports a chart."""
    step_index = table.places(COLUMNS).get("steps")
    runs: dict[int, tuple[str, str, int, int]] = {}
    names: dict[tuple[str, int, int], str] = {}
    for index, column in columns.items():
        name = column["run"]
        cleanrl = match_cleanrl_name(name)
        env_id = cleanrl["game"] if cleanrl else game_in(name) or source.game
        if env_id is None:
            hint = "name the file for the game, e.g. pong.csv"
            raise table.error(f"cannot determine the game of run {name!r}", hint)
        agent, seed = (cleanrl["agent"], int(cleanrl["seed"])) if cleanrl else (name, 0)
        game = cells.game(env_id, 1)
        if game is None:
            continue
        if (agent, game, seed) in names:
            raise table.error(
                f"runs {names[agent, game, seed]!r} and {name!r} share agent, game and seed",
                "remove one of them, or give them different agent names",
            )
        names[agent, game, seed] = name
        runs[index] = agent, env_id, game, seed

    def entries() -> Iterator[Entry]:
        for line, row in table.rows():
            frames = UNKNOWN if step_index is None else cells.frames("steps", row[step_index], line)
            for index, (agent, env_id, game, seed) in runs.items():
                score = cells.score(row[index], line)
                if score is not None:
                    yield Entry(line, agent, game, seed, frames, 0, score, env_id)

    return Form(
        entries,
        has_seeds=all(map(match_cleanrl_name, names.values())),
        score_name=next(iter(columns.values()))["metric"],
    )
