"""Built-in published Atari results: one score per agent and game, from papers and transcriptions.

`data/PROVENANCE.md` documents the source and reliability of each number. The scores use different
evaluation protocols and have no per-seed values, so they have no confidence intervals. Standard
library only.
"""

from __future__ import annotations

import functools
import importlib.resources
import json
from dataclasses import dataclass

from mlscale.core.errors import make_unknown_name_error
from mlscale.rl.atari.games import canonicalize_name, read_builtin_score_rows


@dataclass(frozen=True, slots=True)
class PublishedAgent:
    """Metadata of a published agent's score table.

    Attributes:
        id: Name used on the command line.
        aliases: Alternative names.
        display_name: Human-readable name.
        column: Column name in `data/scores.csv`.
        paper: Citation of the paper that reports the scores.
        frames: Training frames per game, or None if no consulted source states them.
        protocol: Description of the evaluation protocol.
        source: Where the numbers were copied from.
        caveats: Known problems with the scores.
    """

    id: str
    aliases: tuple[str, ...]
    display_name: str
    column: str
    paper: str
    frames: int | None
    protocol: str
    source: str
    caveats: tuple[str, ...]


@functools.cache
def load_published_agents() -> tuple[PublishedAgent, ...]:
    """Load the metadata of all published agents, in the column order of `data/scores.csv`."""
    text = (importlib.resources.files(__package__) / "data" / "agents.json").read_text("utf-8")
    return tuple(
        PublishedAgent(
            aliases=tuple(entry.pop("aliases")), caveats=tuple(entry.pop("caveats")), **entry
        )
        for entry in json.loads(text)
    )


@functools.cache
def _index_agents_by_name() -> dict[str, PublishedAgent]:
    return {
        canonicalize_name(name): agent
        for agent in load_published_agents()
        for name in (agent.id, agent.column, agent.display_name, *agent.aliases)
    }


def is_published_agent(name: str) -> bool:
    """Return whether `name` refers to an agent with built-in published scores."""
    return canonicalize_name(name) in _index_agents_by_name()


def find_published_agent(name: str) -> PublishedAgent:
    """Look up a published agent by ID, alias, column name or display name.

    Raises:
        UserError: No published agent has that name.
    """
    agent = _index_agents_by_name().get(canonicalize_name(name))
    if agent is None:
        ids = [agent.id for agent in load_published_agents()]
        raise make_unknown_name_error(
            "published agent", name, ids, listing=f"published agents: {', '.join(ids)}"
        )
    return agent


@functools.cache
def _read_score_column(column: str) -> dict[str, float]:
    # Adding zero turns the table's one "-0" into 0.
    return {
        row["game"]: float(row[column]) + 0.0 for row in read_builtin_score_rows() if row[column]
    }


def get_published_scores(agent: PublishedAgent) -> dict[str, float]:
    """Return a published agent's raw scores by ROM ID, omitting games without a score."""
    return dict(_read_score_column(agent.column))
