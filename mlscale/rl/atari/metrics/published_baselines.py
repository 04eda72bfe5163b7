"""Score the built-in published agents on exactly the games of an evaluated agent."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from mlscale.rl.atari.config import ScoringOptions
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.origins import PUBLISHED_ORIGIN_PREFIX
from mlscale.rl.atari.metrics.rows import AgentScoreRow
from mlscale.rl.atari.metrics.scoring import build_agent_row
from mlscale.rl.atari.published import PublishedAgent, get_published_scores, load_published_agents
from mlscale.rl.atari.records import ReferenceScores


@dataclass(frozen=True, slots=True)
class PublishedBaselines:
    """The published agents, split by whether they report a score for every requested game.

    Attributes:
        scored: Agents that cover all the games, with their scores on those games only.
        excluded: The other agents, with the ROM IDs that they lack. They are not scored, because
            aggregates over different games are not comparable.
    """

    scored: tuple[tuple[PublishedAgent, AgentScoreRow], ...]
    excluded: tuple[tuple[PublishedAgent, tuple[str, ...]], ...]


def load_published_runs(agent: PublishedAgent) -> AgentRuns:
    """Load a published agent's score table as one run per game."""
    return AgentRuns.from_scores(
        agent=agent.id,
        scores={game: [score] for game, score in get_published_scores(agent).items()},
        frames=agent.frames,
        origin=PUBLISHED_ORIGIN_PREFIX + agent.paper,
        caveats=agent.caveats,
    )


def score_published_baselines(
    games: Sequence[str],
    config: ScoringOptions,
    reference: ReferenceScores,
    *,
    skip: PublishedAgent | None = None,
) -> PublishedBaselines:
    """Score every published agent on `games` (ROM IDs) with the given options and references.

    `skip` is the evaluated agent, if that is itself a published agent.
    """
    scored = []
    excluded = []
    for agent in load_published_agents():
        if agent == skip:
            continue
        runs = load_published_runs(agent)
        if missing := tuple(game for game in games if game not in runs.episodes):
            excluded.append((agent, missing))
            continue
        runs = replace(runs.select_games(games), agent=agent.display_name)
        scored.append((agent, build_agent_row(runs, config, reference)))
    return PublishedBaselines(tuple(scored), tuple(excluded))
