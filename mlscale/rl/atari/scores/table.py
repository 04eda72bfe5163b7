"""Read score tables and training logs into the runs of each agent.

`sources` finds the files, `layouts` and `logs` parse them, and `pooling` groups runs into seeds.
"""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from mlscale.core.data.tables import InputTable
from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.records import ReferenceScores
from mlscale.rl.atari.scores.accumulate import (
    AgentNameEncoder,
    ScoreAccumulator,
    TooManySeedsOrStepsError,
    accumulate_table_scores,
)
from mlscale.rl.atari.scores.agent_columns import find_statistic_names
from mlscale.rl.atari.scores.agent_runs import build_agent_runs
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES, CellParser
from mlscale.rl.atari.scores.columns import NoScoresError
from mlscale.rl.atari.scores.entries import ScoreEntry, TableLayout, iter_entry_batches
from mlscale.rl.atari.scores.episode_rows import drop_changing_columns, select_episodes
from mlscale.rl.atari.scores.evaluations import read_evaluation_runs
from mlscale.rl.atari.scores.frame_skip import (
    UNKNOWN_STEP_NOTE,
    describe_frame_skip,
    has_agent_steps,
)
from mlscale.rl.atari.scores.layouts import detect_table_layout
from mlscale.rl.atari.scores.logged_values import average_logged_values
from mlscale.rl.atari.scores.logs import (
    MONITOR_SCORE_NAME,
    average_final_evaluation,
    renumber_consecutive_steps,
)
from mlscale.rl.atari.scores.merging import merge_evaluations, suggest_merging
from mlscale.rl.atari.scores.names import ParsedRunPath, get_env_variant
from mlscale.rl.atari.scores.normalized_input import ask_if_normalized, restore_raw_scores
from mlscale.rl.atari.scores.opening import open_source
from mlscale.rl.atari.scores.pooling import ScoredRun, group_runs
from mlscale.rl.atari.scores.precedence import find_common_scores, prefer_evaluations
from mlscale.rl.atari.scores.recorded_games import find_recorded_files, read_recorded_agents
from mlscale.rl.atari.scores.sb3_runs import drop_repeated_logs
from mlscale.rl.atari.scores.seed_names import merge_as_seeds, merge_seed_names, restore_agent_names
from mlscale.rl.atari.scores.settings import (
    RunKey,
    classify_column,
    collect_setting_columns,
    is_condition_column,
)
from mlscale.rl.atari.scores.sources import (
    ScoreSource,
    find_score_sources,
    find_stored_run,
    is_event_file,
    is_markdown_file,
)
from mlscale.rl.atari.scores.step_means import StepMeans
from mlscale.rl.atari.scores.vocabulary import clean_name
from mlscale.rl.atari.stored_agents import load_stored_agents

SEPARATE_RUNS_NOTE = (
    "each run is an agent; if they are seeds, pool them with `mlscale atari score --merge-as NAME`"
)
_IGNORED_FLAG = "is ignored, because it applies to none of the input"
MAX_DUPLICATE_CANDIDATES = 100_000
"""Possibly duplicated rows that are checked per pass over the table, to bound memory."""


@dataclass(frozen=True, slots=True)
class ScoreTable:
    """The agents and scores read from a score file or directory.

    Attributes:
        source: Name of the file or directory.
        agents: At least one agent, in order of first appearance.
        notes: Assumptions made and data skipped while reading.
    """

    source: str
    agents: tuple[AgentRuns, ...]
    notes: tuple[str, ...]

    def ignores(self, flag: str) -> bool:
        """Return whether a flag was given, but applies to none of the input."""
        return any(note.endswith(f": {flag} {_IGNORED_FLAG}") for note in self.notes)


def read_scores(
    path: Path,
    *,
    score_column: str = "",
    ignore_columns: Collection[str] = (),
    frame_skip: int | None = None,
    frames_per_iteration: int | None = None,
    table_number: int | None = None,
    last_episodes: int | None = None,
    merge_as: str = "",
    training_seeds: Mapping[str, int] | None = None,
    games: Sequence[str] = (),
    normalized_by: ReferenceScores | None = None,
    is_raw: bool = False,
) -> ScoreTable:
    """Read a run of mlscale, a score table or a training log, or all of them in a directory tree.

    Args:
        path: A file or a directory; `-` is standard input.
        score_column: Column or scalar tag with the raw scores. Default: inferred.
        ignore_columns: Columns and configuration keys in which pooled runs may differ.
        frame_skip: Emulator frames per logged step. Default: from the environment ID if the
            log is known to count agent steps, and otherwise unknown.
        frames_per_iteration: Emulator frames per iteration. Default: unknown, except for Dopamine.
        table_number: One-based position of the score table to read in a Markdown document.
        last_episodes: Number of final episodes that score a run, or 0 for all. Default: inferred.
        merge_as: Name of the one agent that all `atari eval` runs belong to, or without those, all
            runs.
        training_seeds: With `merge_as`, training seeds by the name or pattern of a run directory.
        games: ROM IDs of the columns of score arrays. A single one is the game of unnamed logs.
        normalized_by: The random and human scores, if the input is human-normalized.
        is_raw: Whether the scores are known to be raw, even if they look normalized.

    Raises:
        UserError: A file cannot be read, a row is malformed or duplicated, or runs of one agent
            and game differ in more than the seed. Also if the input is ambiguous, and needs
            `last_episodes`, `normalized_by` or `is_raw`.
    """
    notes: list[str] = []
    stored = find_stored_run(path)
    if stored and merge_as:
        path = stored.path
    elif stored:
        options: dict[str, object] = {
            "--frame-skip": frame_skip,
            "--frames-per-iteration": frames_per_iteration,
            "--table": table_number,
            "--human-normalized": normalized_by,
            "--score-column": score_column or None,
            "--last-episodes": last_episodes,
        }
        stored_agents = tuple(load_stored_agents(stored))
        notes += _describe_ignored_flags(str(path), options, ())
        if stored.study != "atari.eval" and "learning_curves" in stored.result["tables"]:
            notes.append(
                f"{path}: using the final scores; for learning curves, pass the logs themselves"
            )
        return ScoreTable(str(path), stored_agents, tuple(notes))
    prefers_other_files = path.is_dir() and (score_column or merge_as)
    if not prefers_other_files and find_recorded_files(path):
        recorded = read_recorded_agents(path, last_episodes, ignore_columns, notes)
        options = {
            "--frame-skip": frame_skip,
            "--frames-per-iteration": frames_per_iteration,
            "--table": table_number,
            "--human-normalized": normalized_by,
            "--score-column": score_column or None,
            "--merge-as": merge_as or None,
        }
        notes += _describe_ignored_flags(str(path), options, ())
        return ScoreTable(str(path), tuple(recorded), tuple(dict.fromkeys(notes)))
    sources = prefer_evaluations(find_score_sources(path, score_column, notes), notes)
    if path.is_dir():
        sources = restore_agent_names(drop_repeated_logs(sources, path, score_column, notes), path)
    read = functools.partial(
        _read_sources,
        path,
        score_column=score_column,
        ignore_columns=ignore_columns,
        frame_skip=frame_skip,
        frames_per_iteration=frames_per_iteration,
        table_number=table_number,
        last_episodes=last_episodes,
        games=games,
    )
    name, runs, reader_notes = read(sources)
    if not score_column and (replacements := find_common_scores(runs, notes)):
        name, runs, reader_notes = read([replacements.get(s.files[0], s) for s in sources])
    notes += reader_notes
    if normalized_by is not None:
        runs = restore_raw_scores(runs, normalized_by, notes)
    elif not is_raw:
        ask_if_normalized(runs)
    if merge_as:
        runs = _merge_runs(runs, merge_as, training_seeds or {}, notes)
    notes += suggest_merging(runs)
    groups = group_runs(runs, ignore_columns, notes)
    agents = tuple(
        replace(build_agent_runs(agent, games, name, notes), score_columns=_list_columns(games))
        for agent, games in groups.items()
    )
    return ScoreTable(name, agents, tuple(dict.fromkeys(notes)))


def _merge_runs(
    runs: Sequence[ScoredRun], agent: str, training_seeds: Mapping[str, int], notes: list[str]
) -> list[ScoredRun]:
    if training_seeds or any(run.source.is_evaluation for run in runs):
        return merge_evaluations(runs, agent, training_seeds, notes)
    notes[:] = [note for note in notes if not note.endswith(SEPARATE_RUNS_NOTE)]
    return merge_as_seeds(runs, agent, notes)


def _list_columns(games: Mapping[int, Sequence[ScoredRun]]) -> tuple[str, ...]:
    """Return the columns or tags of an agent's scores, as `--score-column` names them."""
    names = dict.fromkeys(run.score_name for runs in games.values() for run in runs)
    return tuple("r" if name == MONITOR_SCORE_NAME else name for name in names if name)


def _read_sources(
    path: Path,
    sources: Sequence[ScoreSource],
    *,
    score_column: str,
    ignore_columns: Collection[str],
    frame_skip: int | None,
    frames_per_iteration: int | None,
    table_number: int | None,
    last_episodes: int | None,
    games: Sequence[str],
) -> tuple[str, list[ScoredRun], list[str]]:
    """Return the display name of `path`, the runs in its sources, and notes on them."""
    notes: list[str] = []
    runs: list[ScoredRun] = []
    files_by_note: dict[str, list[str]] = {}
    skipped: Counter[str] = Counter()
    name = str(path)
    unreadable: list[NoScoresError] = []
    options = {
        "--frame-skip": frame_skip,
        "--frames-per-iteration": frames_per_iteration,
        "--table": table_number,
        "--last-episodes": last_episodes,
    }
    used: set[str] = set()
    for source in sources:
        if source.is_evaluation:
            runs += read_evaluation_runs(source)
            continue
        column = source.score_column or score_column
        try:
            with open_source(source, column, table_number, games, notes, used) as tables:
                name = name if path.is_dir() else tables[0].name
                if str(path) == "-":
                    source.name = ParsedRunPath(agent=name)
                notes += [note for table in tables for note in table.notes]
                cells = CellParser(
                    tables[0],
                    skipped,
                    frame_skip=frame_skip,
                    has_agent_steps=has_agent_steps(
                        (*tables[0].names, *source.event_names, source.name.tag or "")
                    ),
                    frames_per_iteration=frames_per_iteration,
                    last_episodes=last_episodes,
                    tag=source.name.tag or "",
                )
                layout = _detect_layout(tables, cells, source, column, games)
                source_runs, source_notes = _read_runs(source, layout, cells, ignore_columns)
        except NoScoresError as error:
            if not (is_event_file(source.files[0]) or is_markdown_file(source.files[0])):
                raise
            unreadable.append(error)  # e.g. a README, or an event file with only losses
            continue
        runs += source_runs
        used |= cells.applicable_flags
        for note in source_notes:
            files_by_note.setdefault(note, []).append(tables[0].name)
    if not runs:
        raise unreadable[0] if unreadable else _make_empty_error(name, skipped)
    notes += [f"skipped {error.message}" for error in unreadable]
    notes += _describe_ignored_flags(name, options, used)
    notes += [_name_files(note, files) for note, files in files_by_note.items()]
    if skipped:
        notes.append(
            f"{name}: skipped, not among the 57 benchmark games: {_format_first_names([*skipped])}"
        )
    return name, runs, notes


def _name_files(note: str, files: Sequence[str]) -> str:
    prefix = f"{format_truncated_list(files, 1)}: "
    return WarningNote(prefix + note.text) if isinstance(note, WarningNote) else prefix + note


def _describe_ignored_flags(
    name: str, options: Mapping[str, object], used: Collection[str]
) -> list[str]:
    return [
        f"{name}: {flag} {_IGNORED_FLAG}"
        for flag, value in options.items()
        if value is not None and flag not in used
    ]


def _detect_layout(
    tables: Sequence[InputTable],
    cells: CellParser,
    source: ScoreSource,
    score_column: str,
    games: Sequence[str],
) -> TableLayout:
    """Detect a layout, with the only game in `--games` if the table cannot be read without it."""
    try:
        layout = detect_table_layout(tables, cells, source, score_column)
    except UserError:
        if source.game or len(games) != 1 or is_markdown_file(source.files[0]):
            raise
        source.given_game = games[0]
        layout = detect_table_layout(tables, cells, source, score_column)
    if source.given_game:
        layout.notes += (f"no game is named, so --games makes it {source.given_game}",)
    return layout


def _make_empty_error(name: str, skipped: Collection[str]) -> UserError:
    if skipped:
        return UserError(
            f"{name} has no scores for the 57 benchmark games",
            f"found: {_format_first_names([*skipped])}",
        )
    return UserError(f"{name} contains no scores", "add rows with scores below the header")


def _format_first_names(names: list[str]) -> str:
    return format_truncated_list(names, 10)


def _read_runs(
    source: ScoreSource, layout: TableLayout, cells: CellParser, ignore_columns: Collection[str]
) -> tuple[list[ScoredRun], list[str]]:
    """Read the runs of one score table or log, with notes on assumptions and skipped data."""
    table = cells.table
    try:
        agents, totals = accumulate_table_scores(table, layout, cells)
    except TooManySeedsOrStepsError as error:
        raise table.error(str(error), "check that the seed and step columns are correct") from None
    notes = list(_get_reader_notes(layout, cells, agents))
    _reject_duplicate_rows(table, layout, totals, source)
    all_totals = totals.compute_means()  # sorted by code, so agents keep the order of the file
    statistics = find_statistic_names(agents)  # a table with one row per agent can have them too
    if statistics and len(statistics) < len(agents):
        all_totals = all_totals[
            np.array([name not in statistics for name in agents])[all_totals.agents]
        ]
        notes.append(f"not used, because they are not agents: {', '.join(sorted(statistics))}")
    columns = collect_setting_columns(table, layout, agents, ignore_columns)
    if not layout.is_scored:
        all_totals, is_training_log = _score_values(
            source, layout, cells, agents, all_totals, notes
        )
        columns = drop_changing_columns(columns) if is_training_log else columns
    notes += _describe_step_lengths(cells, all_totals)
    env_ids = cells.get_env_ids()
    env_ids_by_run: dict[RunKey, set[str]] = {}
    if any(len(set(map(get_env_variant, names))) > 1 for names in env_ids.values()):
        for entry in layout.entries():
            key = entry.agent, entry.game, entry.seed
            env_ids_by_run.setdefault(key, set()).add(clean_name(entry.env_id))
    runs = []
    for run_totals in all_totals.iter_runs():
        agent, game, seed, *_ = run_totals[0]
        key = agents[agent], game, seed
        runs.append(
            ScoredRun(
                source=source,
                file=table.name,
                agent=agents[agent],
                game=game,
                seed=seed if layout.has_seeds else None,
                totals=run_totals,
                progress_unit=cells.progress_unit,
                env_ids=sorted(env_ids_by_run.get(key, env_ids[game])),
                score_name=layout.score_name,
                columns=columns.get(key, {}),
            )
        )
    if not layout.has_seeds:
        _check_implicit_seeds(table, runs)
        runs = merge_seed_names(runs, notes)
        are_separate = len({run.game for run in runs}) < len(runs)
        if layout.has_run_names and are_separate and all(run.seed is None for run in runs):
            notes.append(SEPARATE_RUNS_NOTE)
    return runs, notes


def _score_values(
    source: ScoreSource,
    layout: TableLayout,
    cells: CellParser,
    agents: Sequence[str],
    totals: StepMeans,
    notes: list[str],
) -> tuple[StepMeans, bool]:
    """Return each run's score by step, and whether the rows are numbered training episodes."""
    is_by_iteration = cells.iteration_length and (totals.num_episodes == 1).all()
    if layout.has_episodes and not is_by_iteration:
        totals, is_training_log = select_episodes(layout, cells, agents, totals, notes)
        return renumber_consecutive_steps(cells, totals), is_training_log
    if not is_event_file(source.files[0]):
        totals = average_final_evaluation(layout, cells, totals, notes)
    totals = renumber_consecutive_steps(cells, totals)
    return average_logged_values(layout, cells, agents, totals, notes), False


def _describe_step_lengths(cells: CellParser, totals: StepMeans) -> Iterator[str]:
    """Yield notes on how steps and iterations were converted to frames, or why they were not."""
    yield from map(describe_frame_skip, sorted(cells.inferred_frame_skips))
    if cells.has_unconverted_steps and (totals.frames != UNKNOWN_FRAMES).any():
        yield UNKNOWN_STEP_NOTE
    if cells.iteration_length:
        yield cells.iteration_length.note


def _check_implicit_seeds(table: InputTable, runs: Sequence[ScoredRun]) -> None:
    """Check that repeated steps in a table without a seed column can be treated as seeds.

    Each seed must start at the first training step.
    """
    for first, run in itertools.pairwise(runs):
        start = run.totals[0].frames
        if (run.agent, run.game) == (first.agent, first.game) and start != first.totals[0].frames:
            raise table.error(
                f"{get_benchmark_games()[run.game].display_name} has more scores at {start:,} "
                f"{run.progress_unit} than at the first training step, and they could be seeds or "
                "episodes",
                "add a seed column or an episode column",
            )


def _get_reader_notes(layout: TableLayout, cells: CellParser, agents: list[str]) -> Iterator[str]:
    """Yield notes on skipped data and on agent names that differ only in case."""
    yield from cells.rollovers.get_notes()
    yield from layout.notes
    names = (cells.table.names[index] for index in layout.unused)
    if unused := [name for name in names if name and not is_condition_column(name)]:
        yield f"columns not used: {', '.join(unused)}"
    if cells.num_missing:
        unit = "row" if cells.num_missing == 1 else "rows"
        yield f"skipped {cells.num_missing:,} {unit} without a score"
    folded = Counter(name.casefold() for name in agents)
    similar = [repr(name) for name in agents if folded[name.casefold()] > 1]
    if similar:
        yield (
            f"names that differ only in case are treated as different agents: {', '.join(similar)}"
        )


def _reject_duplicate_rows(
    table: InputTable, layout: TableLayout, totals: ScoreAccumulator, source: ScoreSource
) -> None:
    """Reread the table to confirm suspected duplicate rows, and report the first pair."""
    suspects = totals.find_duplicate_keys()
    for start in range(0, len(suspects), MAX_DUPLICATE_CANDIDATES):
        candidates = suspects[start : start + MAX_DUPLICATE_CANDIDATES]
        agents = AgentNameEncoder(table)
        seen: dict[tuple[Any, ...], ScoreEntry] = {}
        for chunk, rows in iter_entry_batches(layout, agents.encode):
            for index in np.flatnonzero(np.isin(totals.encode_row_keys(rows), candidates)):
                entry = chunk[index]
                first = seen.setdefault(entry[1:6], entry)
                if first is not entry:
                    raise _make_duplicate_error(
                        table, layout, first, entry, entry.agent or source.name.agent
                    )


def _make_duplicate_error(
    table: InputTable, layout: TableLayout, first: ScoreEntry, entry: ScoreEntry, agent: str
) -> UserError:
    units = {"line": "lines", "row": "rows", "entry": "entries"}[table.unit]
    subject = (
        f"agent {agent!r}, game {get_benchmark_games()[entry.game].rom_id!r}, seed {entry.seed}"
    )
    hint = "add a seed column for multiple seeds, or an episode column for multiple episodes"
    if layout.has_episodes:
        subject = f"{subject}, episode {entry.episode}"
        hint = "remove one of them"
    different = [
        f"column {name!r}"
        for index in layout.unused
        if (name := table.names[index])
        and classify_column(name) != "measurement"
        and first.row[index] != entry.row[index]
    ]
    if get_env_variant(str(first.env_id)) != get_env_variant(str(entry.env_id)):
        different.append(f"the environment ({first.env_id} and {entry.env_id})")
    if different:
        subject = f"{subject}, but differ in {', '.join(different)}"
        hint = "give them different agent names, or keep one of them"
        if not layout.has_episodes:
            hint += "; if the rows are episodes, add an episode column"
    return table.error(f"{units} {first.line} and {entry.line} both contain {subject}", hint)
