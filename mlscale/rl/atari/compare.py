"""`mlscale atari score` and `atari compare`: the scores of a table, and agents side by side."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError, unknown_name
from mlscale.core.stored_runs import read_run
from mlscale.core.trust import resume_command
from mlscale.rl.atari.agents.registry import runnable_names
from mlscale.rl.atari.measures.scoring import AgentRuns, keep_games
from mlscale.rl.atari.published import (
    PublishedAgent,
    find_published,
    is_published,
    published_agents,
    published_scores,
)
from mlscale.rl.atari.records import find_reference
from mlscale.rl.atari.report.labels import listed
from mlscale.rl.atari.results import UNEQUAL_PROTOCOLS, outcome
from mlscale.rl.atari.scores.sources import is_score_file
from mlscale.rl.atari.scores.table import read_scores

if TYPE_CHECKING:
    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.atari.config import CompareConfig, ScoreConfig, ScoreFileOptions


def run_compare(config: CompareConfig, run: Run) -> Result:
    """Score every named agent and set them side by side.

    Raises:
        UserError: A name is neither a published agent, nor a table, nor a run.
    """
    reference = find_reference(config.records)
    agents = [found for name in config.agents for found in find_runs(name, run, config)]
    _check_names(agents)
    agents = keep_games(agents, config.games)
    if any(agent.origin.startswith("published") for agent in agents):
        run.note(UNEQUAL_PROTOCOLS)
    origins = {agent.origin for agent in agents if agent.origin.startswith("played")}
    if len(origins) > 1:
        run.note(f"the evaluations were played differently: {'; '.join(sorted(origins))}")
    title = listed([agent.agent for agent in agents], " against ")
    return outcome(run, agents, config, reference, title=title)


def find_runs(name: str, run: Run, options: ScoreFileOptions) -> list[AgentRuns]:
    """Return the scores that `name` stands for.

    Args:
        name: A published agent, a run directory of `atari eval`, a score file or a directory
            of them; `LABEL=NAME` gives one of them another name.
        run: Gets a note on columns that were not used.
        options: How to read score files.

    Raises:
        UserError: It is none of these.
    """
    label, _, rest = name.partition("=")
    if label and rest and not Path(name).exists():
        found = find_runs(rest, run, options)
        if len(found) > 1:
            raise UserError(f"{rest} holds {len(found)} agents; {label!r} can name one only")
        return [dataclasses.replace(found[0], agent=label)]
    path = Path(name)
    if path.is_file():
        return read_agents(path, run, options)
    if is_published(name) and not (path / "result.json").exists():  # a folder may be called so
        return [runs_of_published(find_published(name))]
    if path.is_dir():
        if not (path / "result.json").exists() and any(map(is_score_file, path.rglob("*"))):
            return read_agents(path, run, options)
        return [runs_of_evaluation(path)]
    if name in runnable_names():
        raise UserError(
            f"agent {name!r} has no published scores; it is played, not looked up",
            f"`mlscale atari eval --agent {name} --out DIR`, then compare DIR",
        )
    choices = [agent.id for agent in published_agents()]
    listing = "`mlscale atari agents` lists them; a score table or a run directory will do too"
    raise unknown_name("agent", name, choices, listing=listing)


def runs_of_published(agent: PublishedAgent) -> AgentRuns:
    """Return a published agent's scores: one number per game."""
    return AgentRuns(
        agent=agent.id,
        scores={game: np.array([score]) for game, score in published_scores(agent).items()},
        frames=agent.frames,
        origin=f"published: {agent.paper}",
        caveats=agent.caveats,
    )


def runs_of_evaluation(path: Path) -> AgentRuns:
    """Return the scores of a finished evaluation.

    Raises:
        UserError: The directory holds no finished evaluation.
    """
    stored = read_run(path)
    if stored.study != "atari.eval":
        raise UserError(
            f"{path} holds a run of {stored.study}, not an evaluation",
            "name the agents and score tables themselves",
        )
    if stored.status != "complete":
        raise UserError(
            f"{path} holds no finished evaluation: it is {stored.status}",
            f"`{resume_command(path, stored.config)}` finishes it",
        )
    (agent,) = stored.result["tables"]["agents"]
    return AgentRuns(
        agent=agent["agent"],
        scores={
            row["game"]: np.array(row.get("scores", [row["score"]]), dtype=float)
            for row in agent["games"]  # a published agent that was named to `eval` has one score
        },
        frames=agent["frames"],
        origin=str(agent["origin"]),
    )


def _check_names(agents: list[AgentRuns]) -> None:
    names = [agent.agent for agent in agents]
    for name in names:
        if names.count(name) > 1:
            raise UserError(
                f"two of the agents are called {name!r}",
                "give one another name: LABEL=NAME, as in first=RUN_DIRECTORY",
            )


def run_score(config: ScoreConfig, run: Run) -> Result:
    """Score every agent of the table.

    Raises:
        UserError: The table or the record list is malformed.
    """
    reference = find_reference(config.records)
    agents = keep_games(read_agents(config.file, run, config), config.games)
    return outcome(run, agents, config, reference, title=f"Scores of {config.file.name}")


def read_agents(file: Path, run: Run, options: ScoreFileOptions) -> list[AgentRuns]:
    """Return the agents of a score table, saying what was assumed or left out."""
    ignore_columns = [name.strip() for name in options.ignore_columns.split(",") if name.strip()]
    table = read_scores(file, score_column=options.score_column, ignore_columns=ignore_columns)
    for note in table.notes:
        run.note(note)
    return list(table.agents)
