"""Layouts of score tables.

These three tables give the same two entries, (dqn, Pong, 16) and (dqn, Breakout, 54):

    Long                A column per agent      A column per game
    agent,game,score    game,dqn                agent,Pong,Breakout
    dqn,Pong,16         Pong,16                 dqn,16,54
    dqn,Breakout,54     Breakout,54

The first has a score column. Without one, game names in the header select the third layout, and
otherwise a game column selects the second. pandas leaves the header of its index empty, so an
unnamed first column also counts as a game column.

The files of some tools are recognized first, in this order. Most have a module of their own.

    Header                              Written by                   A row has
    r,l,t                               Stable-Baselines3's Monitor  an episode
    task,method,seed,xs,ys              DreamerV3                    a run's learning curve
    (an event file)                     TensorBoard                  a step of one run
    Step,RUN - charts/episodic_return   Weights & Biases' export     a step of each run
    Wall time,Step,Value                TensorBoard's export         a step of one run
"""

from __future__ import annotations

import functools
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.numbers import is_missing
from mlscale.core.data.tables import InputTable
from mlscale.core.system.shell import quote_argument
from mlscale.rl.atari.games import find_game, get_benchmark_games, is_benchmark_game
from mlscale.rl.atari.scores.agent_columns import find_checkpoint_names, find_statistic_names
from mlscale.rl.atari.scores.cells import STEP_UNITS, UNKNOWN_FRAMES, CellParser
from mlscale.rl.atari.scores.columnar import RunColumn, iter_long_batches, iter_wide_batches
from mlscale.rl.atari.scores.columns import (
    COLUMN_NAMES_BY_ROLE,
    choose_score_metric,
    describe_score_choice,
    find_column_roles,
    find_conventional_score_name,
    find_numeric_columns,
    is_auxiliary_column,
    is_running_mean,
    is_score_name,
)
from mlscale.rl.atari.scores.dreamer import DREAMER_COLUMNS, read_dreamer_layout
from mlscale.rl.atari.scores.entries import ScoreEntry, TableLayout
from mlscale.rl.atari.scores.logs import is_scalar_log, read_scalar_log_layout
from mlscale.rl.atari.scores.monitors import read_monitor_layout
from mlscale.rl.atari.scores.names import find_game_in_name, match_cleanrl_name
from mlscale.rl.atari.scores.seed_names import find_possible_seed_names, find_seed_names
from mlscale.rl.atari.scores.sources import ScoreSource, is_event_file
from mlscale.rl.atari.scores.vocabulary import NORMALIZED_SCORE_PATTERN, clean_name

TABLE_LAYOUT_HINT = (
    "expected long format (agent,game,seed,score[,frames][,episode]) or wide format (a game "
    "column, then one column per agent)"
)
BASELINES_SCORE_COLUMN = "mean 100 episode reward"
BASELINES_NOTE = (
    f"{BASELINES_SCORE_COLUMN} is the game score only if the wrappers neither clip the rewards nor "
    "end episodes at a lost life"
)
_RUN_COLUMN = re.compile(r"(?P<run>.+) - (?P<metric>.+)")
_SETTING_COLUMNS = ("lr", "learningrate", "gamma", "epsilon", "batchsize", "checkpoint", "epoch")
"""Numeric columns of a wide table that are not agents."""


def detect_table_layout(
    tables: Sequence[InputTable], cells: CellParser, source: ScoreSource, score_column: str
) -> TableLayout:
    """Detect the layout of a score table.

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
        return read_monitor_layout(tables, cells, source)
    if set(table.names) == set(DREAMER_COLUMNS) and score_column in ("", "ys"):
        return read_dreamer_layout(table, cells)
    if is_event_file(source.files[0]):  # `read_event_table` has already chosen the tag
        unit = "iteration" if table.names[0] == "iteration" else "steps"
        return read_scalar_log_layout(table, cells, source, 1, (unit, 0))
    runs = _find_run_columns(table, score_column)
    if runs:
        return _read_run_columns_layout(table, cells, runs, source)
    if tag := source.name.tag:  # a TensorBoard export calls every metric "Value"
        if normalize_column_name(score_column) != "value":
            choose_score_metric(table.name, [tag], score_column)
        score_column = ""
    roles = find_column_roles(table, score_column)
    source.outranked_column = find_conventional_score_name(table.names)
    if is_scalar_log(table, roles) and (steps := _find_step_column(roles)):
        return read_scalar_log_layout(table, cells, source, roles["score"], steps)
    return _detect_long_or_wide_layout(table, cells, roles, source)


def _detect_long_or_wide_layout(
    table: InputTable, cells: CellParser, roles: dict[str, int], source: ScoreSource
) -> TableLayout:
    if "score" in roles and ("game" in roles or source.game):
        return _read_long_layout(table, cells, roles, source)
    games = {
        index: name for index, name in enumerate(table.names) if is_benchmark_game(clean_name(name))
    }
    if games and "score" not in roles:
        return _read_game_columns_layout(table, cells, roles, games)
    others = [index for index in range(len(table.names)) if index not in roles.values()]
    missing = "score" if "score" not in roles else "game"
    unknown = [name for index in others if not is_score_name(name := table.names[index])]
    table.reject_misspelled_columns(unknown, (missing,))
    if (
        not roles.keys() & {"score", "game"}
        and source.game
        and find_possible_seed_names(table.names)
    ):
        return _read_agent_columns_layout(table, cells, roles, others, source.game)
    is_wide = "agent" not in roles or bool(find_possible_seed_names(table.names))
    if missing == "score" and is_wide and ("game" in roles or not table.names[0]):
        return _read_agent_columns_layout(table, cells, roles, others)
    available = ", ".join(filter(None, table.names[:10]))
    hint = f"{TABLE_LAYOUT_HINT}; or choose one of these with --score-column: {available}"
    if missing == "game":
        hint = "add a game column, put the game in the file name, or pass one game with --games"
    raise table.error(f"missing column {missing!r}", hint)


def _find_step_column(roles: dict[str, int]) -> tuple[str, int] | None:
    """Return the unit and index of the column with the training progress, if there is one."""
    return next(((unit, roles[unit]) for unit in STEP_UNITS if unit in roles), None)


def _read_long_layout(
    table: InputTable, cells: CellParser, roles: dict[str, int], source: ScoreSource
) -> TableLayout:
    """Read a long-format table. Without a seed column, rows at one step are different seeds."""
    score_name = table.names[roles["score"]]
    roles = _assign_episode_counter(table, roles) if is_running_mean(score_name) else roles
    steps = _find_step_column(roles)
    agent_index, seed_index, episode_index = (
        roles.get(role) for role in ("agent", "seed", "episode")
    )

    # Without a game column, the file name supplies the game.
    file_game = None if "game" in roles else source.game
    clean_agent = functools.cache(clean_name)

    def entries() -> Iterator[ScoreEntry]:
        seen: Counter[tuple[str, int, int]] = Counter()
        for line, row in table.rows():
            env_id = file_game or row[roles["game"]]
            game = cells.parse_game(env_id, line)
            if game is None:
                continue
            score = cells.parse_score(row[roles["score"]], line)
            if score is None:
                cells.num_missing += 1
                continue
            agent = "" if agent_index is None else clean_agent(str(row[agent_index]))
            if agent_index is not None and (not agent or row[agent_index] is None):
                raise table.error("blank agent", "fill in the agent name", line=line)
            frames = UNKNOWN_FRAMES
            if steps:
                frames = cells.parse_frames(steps[0], row[steps[1]], line, str(env_id))
            seed = 0
            if seed_index is not None:
                seed = cells.parse_int("seed", row[seed_index], line)
            elif frames != UNKNOWN_FRAMES and episode_index is None:
                seed = seen[agent, game, frames]
                seen[agent, game, frames] += 1
            episode = (
                0 if episode_index is None else cells.parse_int("episode", row[episode_index], line)
            )
            yield ScoreEntry(line, agent, game, seed, frames, episode, score, env_id, row)

    used = {role: index for role, index in roles.items() if role not in STEP_UNITS}
    if steps:
        used[steps[0]] = steps[1]
    return TableLayout(
        entries,
        batches=functools.partial(iter_long_batches, cells, roles, steps, file_game),
        unused=tuple(index for index in range(len(table.names)) if index not in used.values()),
        has_seeds=seed_index is not None,
        has_episodes=episode_index is not None,
        score_name=score_name,
        notes=(
            *describe_score_choice(table, score_name),
            *([BASELINES_NOTE] if score_name == BASELINES_SCORE_COLUMN else []),
        ),
    )


def _assign_episode_counter(table: InputTable, roles: dict[str, int]) -> dict[str, int]:
    """Return the roles of a log of running means, whose last row is the score.

    Its column `episode` or `episodes` orders the rows only if there are no steps.
    """
    index = roles.get("episode", table.find_columns({"count": ("episodes",)}).get("count"))
    if index is None:
        return roles
    others = {role: column for role, column in roles.items() if role != "episode"}
    return others | {"episode count" if _find_step_column(roles) else "episode": index}


def _read_game_columns_layout(
    table: InputTable, cells: CellParser, roles: dict[str, int], games: dict[int, str]
) -> TableLayout:
    """Read a wide table with one column per game and one row per agent or seed."""
    agent_index = roles.get("agent", 0 if 0 not in (*games, *roles.values()) else None)
    steps = _find_step_column(roles)
    seed_index = roles.get("seed")
    used = {agent_index, seed_index, steps and steps[1], *games}
    unused = tuple(index for index in range(len(table.names)) if index not in used)
    statistics = find_statistic_names(table.names)
    others = [table.names[index] for index in unused if table.names[index] not in statistics]
    others = [name for name in others if name and not NORMALIZED_SCORE_PATTERN.fullmatch(name)]
    table.reject_misspelled_columns(others, [game.rom_id for game in get_benchmark_games()])
    _reject_duplicate_columns(
        table, [find_game(clean_name(name)).rom_id for name in games.values()], "game"
    )
    if agent_index is not None and "agent" not in roles:
        labels = dict.fromkeys(clean_name(row[agent_index]) for _, row in table.rows())
        _reject_checkpoints(table, "rows", labels)

    def entries() -> Iterator[ScoreEntry]:
        for line, row in table.rows():
            agent = "" if agent_index is None else clean_name(row[agent_index])
            seed = 0 if seed_index is None else cells.parse_int("seed", row[seed_index], line)
            for index, name in games.items():
                game = cells.parse_game(name, line)
                score = cells.parse_score(row[index], line)
                frames = UNKNOWN_FRAMES
                if steps:
                    frames = cells.parse_frames(steps[0], row[steps[1]], line, name)
                if game is not None and score is not None:
                    yield ScoreEntry(line, agent, game, seed, frames, 0, score, name, row)

    return TableLayout(entries, unused=unused, has_seeds=seed_index is not None)


def _read_agent_columns_layout(
    table: InputTable,
    cells: CellParser,
    roles: dict[str, int],
    others: list[int],
    file_game: str = "",
) -> TableLayout:
    """Read a wide table with one column per agent and one row per game or seed.

    In `agent,game,seed1,seed2`, the columns complete each row's agent name, as in "dqn seed1".
    With `file_game`, the rows are steps or episodes, as in a `pong.csv` with `step,seed1,seed2`.
    """
    game_index = roles.get("game", 0)
    seed_index = roles.get("seed")
    episode_index = roles.get("episode") if file_game else None
    others = [index for index in others if file_game or index != game_index]
    steps = _find_step_column(roles)
    names = {index: clean_name(table.names[index]) for index in find_numeric_columns(table, others)}
    _reject_checkpoints(table, "columns", names.values())
    has_normalized = any(map(NORMALIZED_SCORE_PATTERN.fullmatch, names.values()))
    statistics = find_statistic_names(names.values())
    agents = {
        index: name
        for index, name in names.items()
        if name not in statistics
        and not NORMALIZED_SCORE_PATTERN.fullmatch(name)
        and normalize_column_name(name) not in _SETTING_COLUMNS
        and not (has_normalized and is_auxiliary_column(name) and not is_score_name(name))
    }
    if "agent" in roles or file_game:
        agents = _select_seed_columns(agents, has_agent_column="agent" in roles)
    if not agents:
        raise table.error("missing column 'score'", TABLE_LAYOUT_HINT)
    _reject_duplicate_columns(table, list(agents.values()), "agent")

    def entries() -> Iterator[ScoreEntry]:
        for line, row in table.rows():
            env_id = file_game or row[game_index]
            game = cells.parse_game(env_id, line)
            if game is None:
                continue
            seed = 0 if seed_index is None else cells.parse_int("seed", row[seed_index], line)
            frames = UNKNOWN_FRAMES
            if steps:
                frames = cells.parse_frames(steps[0], row[steps[1]], line, str(env_id))
            episode = 0
            if episode_index is not None:
                episode = cells.parse_int("episode", row[episode_index], line)
            prefix = f"{clean_name(row[roles['agent']])} " if "agent" in roles else ""
            for index, name in agents.items():
                agent = prefix + name
                score = cells.parse_score(row[index], line)
                if score is not None:
                    yield ScoreEntry(line, agent, game, seed, frames, episode, score, env_id, row)

    is_log = file_game and not roles.keys() & {"agent", "seed", "episode"}
    runs = {index: RunColumn(name, file_game, 0) for index, name in agents.items()}
    batches = functools.partial(iter_wide_batches, cells, runs, steps) if is_log and steps else None
    unused = tuple(index for index in others if index not in agents)
    return TableLayout(
        entries,
        batches=batches,
        unused=unused,
        has_seeds=seed_index is not None,
        has_episodes=episode_index is not None,
    )


def _select_seed_columns(names: dict[int, str], *, has_agent_column: bool) -> dict[int, str]:
    """Return the columns that are seeds, next to which a column such as `loss` is no agent."""
    possible = find_possible_seed_names(names.values())
    seeds = find_seed_names(
        [name for name in names.values() if name in possible or not is_auxiliary_column(name)]
    )
    columns = {index: name for index, name in names.items() if name in seeds}
    for index, name in columns.items():
        agent, seed = seeds[name]
        if has_agent_column and not agent:  # "dqn s1" would not be recognized as a seed
            columns[index] = f"seed{seed}"
    return columns


def _reject_checkpoints(table: InputTable, kind: str, names: Collection[str]) -> None:
    """Ask about "columns" or "rows" that would be compared as agents, but name no agent."""
    if checkpoints := find_checkpoint_names(names):
        first, *_, last = checkpoints
        remedy = f"pass --score-column {quote_argument(last)}"
        raise table.error(
            f"the {kind} {first!r} to {last!r} may be checkpoints of one agent",
            f"to score one of them, {remedy if kind == 'columns' else 'remove the others'}; for a "
            "learning curve, use a frames column; if they are agents, put their names in them",
        )


def _reject_duplicate_columns(table: InputTable, names: list[str], kind: str) -> None:
    duplicates = [name for name, count in Counter(names).items() if count > 1]
    if duplicates:
        raise table.error(
            f"{kind} {duplicates[0]!r} has two columns", "remove the duplicate column"
        )


def _find_run_columns(table: InputTable, score_column: str) -> dict[int, re.Match[str]]:
    """Return the `RUN - METRIC` columns of a Weights & Biases export that hold the scores."""
    matches = {
        index: match
        for index, name in enumerate(table.names)
        if (match := _RUN_COLUMN.fullmatch(clean_name(name)))
        and not name.endswith(("__MIN", "__MAX"))
    }
    metrics = list(dict.fromkeys(match["metric"] for match in matches.values()))
    if not any(
        normalize_column_name(name) == normalize_column_name(score_column) or is_score_name(name)
        for name in metrics
    ):
        return {}
    if "game" in table.find_columns(COLUMN_NAMES_BY_ROLE) or score_column in filter(
        None, table.names
    ):
        return {}
    metric = choose_score_metric(table.name, metrics, score_column)
    conventional = find_conventional_score_name(metrics)
    if not score_column and conventional not in ("", metric):  # some runs may lack an evaluation
        logged: dict[str, set[str]] = {name: set() for name in metrics}
        for _, row in table.rows():
            for index, match in matches.items():
                if not is_missing(row[index]):
                    logged[match["metric"]].add(match["run"])
        if not logged[metric] >= logged[conventional]:
            metric = choose_score_metric(table.name, [conventional], "")
    return {index: match for index, match in matches.items() if match["metric"] == metric}


def _read_run_columns_layout(
    table: InputTable, cells: CellParser, columns: dict[int, re.Match[str]], source: ScoreSource
) -> TableLayout:
    """Read a Weights & Biases chart export, with one row per step and one column per run."""
    steps = _find_step_column(table.find_columns(COLUMN_NAMES_BY_ROLE))
    runs: dict[int, RunColumn] = {}
    games: dict[int, int] = {}
    names: dict[tuple[str, int, int], str] = {}
    for index, column in columns.items():
        name = column["run"]
        cleanrl = match_cleanrl_name(name)
        env_id = cleanrl["game"] if cleanrl else find_game_in_name(name) or source.game
        if env_id is None:
            hint = "put the game in the file name, e.g. pong.csv"
            raise table.error(f"cannot determine the game of run {name!r}", hint)
        agent, seed = (cleanrl["agent"], int(cleanrl["seed"])) if cleanrl else (name, 0)
        game = cells.parse_game(env_id, 1)
        if game is None:
            continue
        if (agent, game, seed) in names:
            raise table.error(
                f"runs {names[agent, game, seed]!r} and {name!r} share agent, game and seed",
                "remove one of them, or give them different agent names",
            )
        names[agent, game, seed] = name
        runs[index] = RunColumn(agent, env_id, seed)
        games[index] = game

    def entries() -> Iterator[ScoreEntry]:
        for line, row in table.rows():
            for index, (agent, env_id, seed) in runs.items():
                score = cells.parse_score(row[index], line)
                if score is not None:
                    frames = UNKNOWN_FRAMES
                    if steps:
                        frames = cells.parse_frames(steps[0], row[steps[1]], line, env_id)
                    yield ScoreEntry(line, agent, games[index], seed, frames, 0, score, env_id)

    metric = next(iter(columns.values()))["metric"]
    return TableLayout(
        entries,
        batches=functools.partial(iter_wide_batches, cells, runs, steps)
        if runs and steps
        else None,
        has_seeds=all(map(match_cleanrl_name, names.values())),
        has_run_names=True,
        score_name=metric,
        notes=(f"scores are from {metric}",),
    )
