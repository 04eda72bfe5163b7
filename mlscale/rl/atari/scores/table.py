"""Read score tables and training logs into the runs of each agent.

`sources` finds the files, `forms` and `logs` parse them, and `pooling` groups runs into seeds.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.data.tables import open_table
from mlscale.core.errors import UserError
from mlscale.rl.atari.games import all_games, is_game
from mlscale.rl.atari.measures.curves import Curve, scores_at
from mlscale.rl.atari.measures.scoring import AgentRuns
from mlscale.rl.atari.scores.cells import UNKNOWN, Cells
from mlscale.rl.atari.scores.columns import KNOWN, NoScoresError, get_score_kind
from mlscale.rl.atari.scores.forms import find_form
from mlscale.rl.atari.scores.logs import read_evaluations, read_event_table
from mlscale.rl.atari.scores.names import RunName, get_env_variant
from mlscale.rl.atari.scores.pooling import SAME_STEPS, ScoredRun, group_runs
from mlscale.rl.atari.scores.settings import classify_column, collect_columns
from mlscale.rl.atari.scores.sources import EVALUATIONS, find_sources, is_event_file
from mlscale.rl.atari.scores.totals import Agents, TooMany, entries_in_arrays, read_totals
from mlscale.rl.atari.scores.vocabulary import NORMALIZED, clean_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence
    from pathlib import Path

    from numpy.typing import NDArray

    from mlscale.core.data.tables import Table
    from mlscale.rl.atari.scores.entries import Entry, Form
    from mlscale.rl.atari.scores.settings import RunKey
    from mlscale.rl.atari.scores.sources import Source
    from mlscale.rl.atari.scores.totals import Total, Totals

MAX_SUSPECTS = 100_000
"""Possibly duplicated rows that are checked per pass over the table, to bound memory."""


@dataclass(frozen=True, slots=True)
class ScoreTable:
    """What a score file, or a folder of them, holds.

    Attributes:
        source: Its name.
        agents: The agents in the order in which they are named; at least one.
        notes: What was assumed or left out, in plain words.
    """

    source: str
    agents: tuple[AgentRuns, ...]
    notes: tuple[str, ...]


def read_scores(
    path: Path, *, score_column: str = "", ignore_columns: Collection[str] = ()
) -> ScoreTable:
    """Read a score table or training log, or all of them in a directory tree.

    Args:
        path: A file or a directory; `-` is standard input.
        score_column: Column or scalar tag with the raw scores. Default: inferred.
        ignore_columns: Columns and configuration keys in which pooled runs may differ.

    Raises:
        UserError: A file cannot be read, a row is malformed or duplicated, or runs of one agent
            and game differ in more than the seed.
    """
    notes: list[str] = []
    runs: list[ScoredRun] = []
    files_by_note: dict[str, list[str]] = {}
    skipped: Counter[str] = Counter()
    name = str(path)
    sources = find_sources(path, score_column, notes)
    unreadable: list[NoScoresError] = []
    for source in sources:
        try:
            with _open_source(source, score_column, notes) as tables:
                name = name if path.is_dir() else tables[0].name
                if str(path) == "-":
                    source.name = RunName(agent=name)
                notes += [note for table in tables for note in table.notes]
                cells = Cells(tables[0], skipped)
                form = find_form(tables, cells, source, score_column)
                own_runs, own_notes = _read_runs(source, form, cells, ignore_columns)
        except NoScoresError as error:
            if not is_event_file(source.files[0]):
                raise
            unreadable.append(error)  # event files may hold only losses or hyperparameters
            continue
        runs += own_runs
        for note in own_notes:
            files_by_note.setdefault(note, []).append(tables[0].name)
    if not runs:
        raise unreadable[0] if unreadable else _make_empty_error(name, skipped)
    notes += [f"skipped {error.message}" for error in unreadable]
    for note, (first, *others) in files_by_note.items():
        notes.append(f"{first}{f' and {len(others)} more' if others else ''}: {note}")
    groups = group_runs(runs, ignore_columns, notes)
    agents = tuple(_agent_runs(agent, games, name) for agent, games in groups.items())
    if skipped:
        notes.append(f"{name}: left out, none of the 57 games: {_some([*skipped])}")
    return ScoreTable(name, agents, tuple(dict.fromkeys(notes)))


def _make_empty_error(name: str, skipped: Collection[str]) -> UserError:
    if skipped:
        return UserError(f"{name} holds no scores of the 57 games", f"found: {_some([*skipped])}")
    return UserError(f"{name} holds no scores", "write rows with scores under the header")


@contextlib.contextmanager
def _open_source(source: Source, score_column: str, notes: list[str]) -> Iterator[list[Table]]:
    first = source.files[0]
    if is_event_file(first):
        yield [read_event_table(source, score_column, notes)]
    elif first.name == EVALUATIONS:
        yield [read_evaluations(first)]
    else:
        known = (*KNOWN, score_column) if score_column else KNOWN
        with contextlib.ExitStack() as stack:
            yield [
                stack.enter_context(open_table(file, known=known, flatten=_of_objects))
                for file in source.files
            ]


def _of_objects(document: dict[str, Any]) -> list[dict[str, Any]] | None:
    """Return the records of `{agent: {game: scores}}` or `{game: scores}`, one score a seed."""
    if any(map(is_game, document)):
        document = {"": document}
    records = []
    has_lists = any(
        isinstance(games, dict) and any(isinstance(scores, list) for scores in games.values())
        for games in document.values()
    )
    for agent, games in document.items():
        if not isinstance(games, dict) or not any(map(is_game, games)):
            return None
        own = {"agent": agent} if agent else {}
        for game, scores in games.items():
            for seed, score in enumerate(scores if isinstance(scores, list) else [scores]):
                record = {**own, "game": game, "score": score}
                records.append(record | {"seed": seed} if has_lists else record)
    return records


def _some(names: list[str]) -> str:
    more = f" and {len(names) - 10} more" if len(names) > 10 else ""
    return ", ".join(names[:10]) + more


def _read_runs(
    source: Source, form: Form, cells: Cells, ignore_columns: Collection[str]
) -> tuple[list[ScoredRun], list[str]]:
    """Return the runs in one source, and notes on what was assumed or skipped."""
    table = cells.table
    try:
        agents, totals = read_totals(table, form, cells)
    except TooMany as error:
        raise table.error(str(error), "is the column the right one?") from None
    notes = list(_notes(form, cells, agents))
    _refuse_repeats(table, form, totals, source)
    all_totals = list(totals.each())  # sorted by code, so agents keep the order of the file
    if form.has_episodes and _are_lengths(all_totals):
        all_totals = [total._replace(frames=UNKNOWN) for total in all_totals]
    columns = collect_columns(cells, form, ignore_columns)
    env_ids = cells.get_env_ids()
    env_ids_by_run: dict[RunKey, set[str]] = {}
    if any(len(set(map(get_env_variant, names))) > 1 for names in env_ids.values()):
        for entry in form.entries():
            key = entry.agent, entry.game, entry.seed
            env_ids_by_run.setdefault(key, set()).add(clean_name(entry.env_id))
    runs = []
    for (agent, game, seed), own_totals in itertools.groupby(all_totals, lambda total: total[:3]):
        key = agents[agent], game, seed
        runs.append(
            ScoredRun(
                source=source,
                file=table.name,
                agent=agents[agent],
                game=game,
                seed=seed if form.has_seeds else None,
                totals=list(own_totals),
                env_ids=sorted(env_ids_by_run.get(key, env_ids[game])),
                score_kind=get_score_kind(form.score_name),
                columns=columns.get((agents[agent], game, None), {}) | columns.get(key, {}),
            )
        )
    if not form.has_seeds:
        _check_implicit_seeds(table, runs)
    return runs, notes


def _check_implicit_seeds(table: Table, runs: Sequence[ScoredRun]) -> None:
    """Without a seed column, repeated steps are seeds only if each starts at the first step."""
    for first, run in itertools.pairwise(runs):
        start = run.totals[0].frames
        if (run.agent, run.game) == (first.agent, first.game) and start != first.totals[0].frames:
            raise table.error(
                f"{all_games()[run.game].display_name} has more scores at {start:,} frames than "
                "at the first training step, and they could be seeds or episodes",
                "add a seed column or an episode column",
            )


def _are_lengths(totals: list[Total]) -> bool:
    """Say whether frames are how long each episode was, which hardly any two have in common."""
    num_runs = len({total[:3] for total in totals})
    return len(totals) > num_runs and sum(total.num_episodes for total in totals) < 2 * len(totals)


def _notes(form: Form, cells: Cells, agents: list[str]) -> Iterator[str]:
    """Yield what was left out, and names that may stand for one agent."""
    yield from cells.rollovers.get_notes()
    yield from form.notes
    if NORMALIZED.fullmatch(form.score_name):
        yield f"{form.score_name} looks already normalized, but is read as raw scores"
    if unused := [name for index in form.unused if (name := cells.table.names[index])]:
        yield f"columns not used: {', '.join(unused)}"
    if cells.num_missing:
        unit = "row" if cells.num_missing == 1 else "rows"
        yield f"left out, no score: {cells.num_missing:,} {unit}"
    folded = Counter(name.casefold() for name in agents)
    alike = [repr(name) for name in agents if folded[name.casefold()] > 1]
    if alike:
        yield f"taken for different agents: {', '.join(alike)}"


def _refuse_repeats(table: Table, form: Form, totals: Totals, source: Source) -> None:
    """Read the table again where rows may be given twice, and name two that are."""
    suspects = totals.suspects()
    for start in range(0, len(suspects), MAX_SUSPECTS):
        some, agents = suspects[start : start + MAX_SUSPECTS], Agents(table)
        seen: dict[tuple[Any, ...], Entry] = {}
        for chunk, rows in entries_in_arrays(form, agents):
            for place in np.flatnonzero(np.isin(totals.row_keys(rows), some)):
                entry = chunk[place]
                first = seen.setdefault(entry[1:6], entry)
                if first is not entry:
                    raise _repeat(table, form, first, entry, entry.agent or source.name.agent)


def _repeat(table: Table, form: Form, first: Entry, entry: Entry, agent: str) -> UserError:
    units = {"line": "lines", "row": "rows", "entry": "entries"}[table.unit]
    what = f"agent {agent!r}, game {all_games()[entry.game].rom_id!r}, seed {entry.seed}"
    hint = "number several seeds in a seed column, several episodes in an episode column"
    if form.has_episodes:
        what, hint = f"{what}, episode {entry.episode}", "remove one of them"
    different = [
        f"column {name!r}"
        for index in form.unused
        if (name := table.names[index])
        and classify_column(name) != "measurement"
        and first.row[index] != entry.row[index]
    ]
    if get_env_variant(str(first.env_id)) != get_env_variant(str(entry.env_id)):
        different.append(f"the environment ({first.env_id} and {entry.env_id})")
    if different:
        what = f"{what}, but differ in {', '.join(different)}"
        hint = "give them different agent names, or keep one of them"
    return table.error(f"{units} {first.line} and {entry.line} both give {what}", hint)


# What the scores of an agent come to


def _agent_runs(agent: str, games: dict[int, list[ScoredRun]], source: str) -> AgentRuns:
    scores: dict[str, NDArray[np.float64]] = {}
    curves: list[Curve] = []
    ends: list[int] = []
    for game, seeds in sorted(games.items()):
        rom_id = all_games()[game].rom_id
        steps = sorted({total.frames for run in seeds for total in run.totals})
        if len(steps) > 1:
            curve = _curve(agent, rom_id, steps, seeds)
            curves.append(curve)
            scores[rom_id] = scores_at(curve)
        else:
            scores[rom_id] = np.array([_mean(run.totals) for run in seeds])
        ends.append(steps[-1])
    same = min(ends) >= (1 - SAME_STEPS) * max(ends)
    return AgentRuns(
        agent=agent,
        scores=scores,
        frames=max(ends) if same and max(ends) > 0 else None,
        origin=source,
        curves=tuple(curves),
    )


def _mean(totals: list[Total]) -> float:
    """Return the mean over all episodes of a run."""
    return sum(one.mean * one.num_episodes for one in totals) / sum(
        one.num_episodes for one in totals
    )


def _curve(agent: str, game: str, steps: list[int], seeds: list[ScoredRun]) -> Curve:
    places = {frames: place for place, frames in enumerate(steps)}
    score_SP = np.full((len(seeds), len(steps)), np.nan)
    for seed, run in enumerate(seeds):
        for total in run.totals:
            score_SP[seed, places[total.frames]] = total.mean
    return Curve(agent=agent, game=game, frames=np.array(steps, np.int64), scores=score_SP)
