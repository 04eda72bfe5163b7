"""The `mlscale atari score` and `mlscale atari compare` commands."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path

from mlscale.core.data.reader_flags import replace_flags, replace_flags_in_errors
from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.atari.agents.checkpoint_paths import is_policy_file
from mlscale.rl.atari.agents.files import COMPARE_POLICIES_HINT
from mlscale.rl.atari.agents.registry import find_builtin_agent, list_runnable_agents
from mlscale.rl.atari.config import CompareConfig, ScoreConfig
from mlscale.rl.atari.games import parse_games
from mlscale.rl.atari.metrics.agent_runs import AgentRuns, filter_games
from mlscale.rl.atari.metrics.origins import (
    EVALUATED_ORIGIN_PREFIX,
    PUBLISHED_ORIGIN_PREFIX,
    is_own_agent,
)
from mlscale.rl.atari.metrics.published_baselines import load_published_runs
from mlscale.rl.atari.published import (
    find_published_agent,
    is_published_agent,
    load_published_agents,
)
from mlscale.rl.atari.records import resolve_reference_scores
from mlscale.rl.atari.report.labels import format_label_list
from mlscale.rl.atari.results import PROTOCOL_MISMATCH_NOTE, build_scoring_result
from mlscale.rl.atari.scores.pooling import MERGE_HINT
from mlscale.rl.atari.scores.sources import explain_report_tables
from mlscale.rl.atari.scores.table import read_scores
from mlscale.rl.atari.stored_scores import load_stored_runs

MERGE_IN_SCORE_HINT = (
    "to combine evaluations as the training runs of one agent, run `mlscale atari score DIR "
    "--merge-as NAME --out MERGED` on a directory that contains them, and compare MERGED"
)


def run_compare(config: CompareConfig, run: Run) -> Result:
    """Score the requested agents and compare them.

    Raises:
        UserError: A name is not a published agent, a score table or a run with scores.
    """
    reference = resolve_reference_scores(config.records)
    agents = [agent for name in config.agents for agent in load_agent_scores(name, run, config)]
    _check_unique_names(agents)
    agents = filter_games(agents, config.games) if config.games else _match_own_games(agents, run)
    if any(agent.origin.startswith(PUBLISHED_ORIGIN_PREFIX) for agent in agents):
        run.note(PROTOCOL_MISMATCH_NOTE)
    origins = {agent.origin for agent in agents if agent.origin.startswith(EVALUATED_ORIGIN_PREFIX)}
    if len(origins) > 1:
        run.note(f"the evaluations used different settings: {'; '.join(sorted(origins))}")
    title = format_label_list([agent.agent for agent in agents], " vs. ")
    return build_scoring_result(run, agents, config, reference, title=title)


def _match_own_games(agents: list[AgentRuns], run: Run) -> list[AgentRuns]:
    """Restrict published and bundled agents to the games of the user's own agents, if any.

    A mean over the whole benchmark says nothing next to a mean over a few games.
    """
    own_games = {game for agent in agents if is_own_agent(agent.origin) for game in agent.scores}
    matched = []
    restricted = []
    for agent in agents:
        shared = own_games & agent.scores.keys()
        if not is_own_agent(agent.origin) and 0 < len(shared) < len(agent.scores):
            matched.append(agent.select_games(shared))
            restricted.append(agent.agent)
        else:
            matched.append(agent)
    if restricted:
        run.note(
            f"the scores of {format_label_list(restricted)} are limited to the "
            f"{format_count(len(own_games), 'game')} of your own agents; --games atari57 uses all"
        )
    return matched


def load_agent_scores(name: str, run: Run, options: CompareConfig) -> list[AgentRuns]:
    """Load the scores of a published or bundled agent, a run directory, or score files.

    `LABEL=NAME` renames the agent. Notes on skipped rows and columns are added to `run`.

    Raises:
        UserError: `name` matches no source of scores.
    """
    label, _, source = name.partition("=")
    if label and source and not Path(name).exists():
        agents = load_agent_scores(source, run, options)
        if len(agents) > 1:
            raise UserError(
                f"label {label!r} applies to a single agent, but {source} contains {len(agents)}"
            )
        return [dataclasses.replace(agents[0], agent=label)]
    path = Path(name)
    if path.is_file():
        return read_score_file_agents(path, run, options)
    if is_published_agent(name) and not (path / "result.json").exists():  # a run takes precedence
        return [load_published_runs(find_published_agent(name))]
    if path.is_dir():
        return read_score_file_agents(path, run, options)
    if (entry := find_builtin_agent(name)) and entry.stored_scores:
        runs, notes = load_stored_runs(entry)
        for note in notes:
            run.note(note)
        return [runs]
    if name in list_runnable_agents():
        raise UserError(
            f"agent {name!r} has no published scores and must be evaluated first",
            f"run `mlscale atari eval --agent {name} --out DIR`, then pass DIR to `atari compare`",
        )
    choices = [agent.id for agent in load_published_agents()]
    listing = "see `mlscale atari agents`, or pass a score table or a run directory"
    raise make_unknown_name_error("agent", name, choices, listing=listing)


def _check_unique_names(agents: list[AgentRuns]) -> None:
    names = [agent.agent for agent in agents]
    for name in names:
        if names.count(name) > 1:
            hint = "rename one agent with LABEL=NAME, e.g. first=RUN_DIRECTORY"
            origins = [agent.origin for agent in agents if agent.agent == name]
            if all(origin.startswith(EVALUATED_ORIGIN_PREFIX) for origin in origins):
                hint += f"; or, {MERGE_IN_SCORE_HINT}"
            raise UserError(f"duplicate agent name {name!r}", hint)


def run_score(config: ScoreConfig, run: Run) -> Result:
    """Score every agent in a score table.

    Raises:
        UserError: The table or the record list is malformed.
    """
    reference = resolve_reference_scores(config.records)
    agents = read_score_file_agents(
        config.file,
        run,
        config,
        merge_as=config.merge_as,
        training_seeds=config.parse_training_seeds(),
    )
    agents = filter_games(agents, config.games)
    return build_scoring_result(
        run, agents, config, reference, title=f"Scores of {config.file.name}"
    )


def read_score_file_agents(
    file: Path,
    run: Run,
    options: ScoreConfig | CompareConfig,
    *,
    merge_as: str = "",
    training_seeds: Mapping[str, int] | None = None,
) -> list[AgentRuns]:
    """Read the agents in a score file or directory, and add the reader's notes to `run`."""
    if is_policy_file(file):
        raise UserError(f"{file} is a policy, which has no scores yet", COMPARE_POLICIES_HINT)
    ignore_columns = [name.strip() for name in options.ignore_columns.split(",") if name.strip()]
    games = () if options.games in ("", "common") else parse_games(options.games)
    reference = resolve_reference_scores(options.records) if options.human_normalized else None
    # Only `atari score` has --merge-as.
    hints = {} if hasattr(options, "merge_as") else {re.escape(MERGE_HINT): MERGE_IN_SCORE_HINT}
    with (
        explain_report_tables(file),
        replace_flags_in_errors(hints) if hints else contextlib.nullcontext(),
    ):
        table = read_scores(
            file,
            score_column=options.score_column,
            ignore_columns=ignore_columns,
            frame_skip=options.frame_skip,
            frames_per_iteration=options.frames_per_iteration,
            table_number=options.table,
            last_episodes=options.last_episodes,
            merge_as=merge_as,
            training_seeds=training_seeds,
            games=[game.rom_id for game in games],
            normalized_by=reference,
            is_raw=options.human_normalized is False,
        )
    # `atari compare` may need the flag for another input.
    if isinstance(options, ScoreConfig) and table.ignores("--last-episodes"):
        raise UserError(
            f"--last-episodes does not apply to {table.source}, which has only final scores",
            "omit it, since an evaluation averages all its episodes; if the rows of a table are "
            "episodes, number them in an episode column",
        )
    for note in table.notes:
        run.note(replace_flags(note, hints) if note == MERGE_HINT else note)
    return list(table.agents)
