"""From agents' raw scores to everything that is shown of them: `score`, `compare`, `eval` share it.

The outcome is plain data (`tables` of the result), so that the terminal, the report and a
user's own script read the same numbers:

- `agents`: one entry per agent: `agent`, `origin`, `caveats`, `frames`, `aggregates` (name to
  value and ci95), `games` (one row per game), `record_games`, `hns_games`, `without_record`,
  `learning_efficiency` (per frame), `game_days`;
- `profiles`: `thresholds` and, per agent, the share of runs above each, with its interval, in
  the normalized score that `metric` chose; with "all", `more_profiles` has the others;
- `improvement`: P(X > Y) for ordered pairs of agents, over the games both have: of very many
  agents those with the first and the best, `improvement_against`;
- `learning_curves`: where scores of several training steps are known, see `curves`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core import stats
from mlscale.core.errors import UserError
from mlscale.core.results import Metric
from mlscale.rl.atari.games import find_game, parse_games
from mlscale.rl.atari.measures import atari5, metrics
from mlscale.rl.atari.measures.curves import Curve, learning_curves
from mlscale.rl.atari.measures.improvement import improvements, opponents
from mlscale.rl.atari.measures.scales import SABER, scales_of

if TYPE_CHECKING:
    from mlscale.rl.atari.config import Conventions
    from mlscale.rl.atari.measures.scales import Scale
    from mlscale.rl.atari.records import Reference

EFFICIENCIES = ("hns_mean", "hns_median", "hwrns_mean", "hwrns_median", "saber_mean")
UNITS = {
    "hns": "human-normalised",
    "chns": "human-normalised, clipped to 0..1",
    "hwrns": "record-normalised",
    "saber": "record-normalised, clipped at 2",
    "records": "games",
    "atari57": "human-normalised",
}
HUMAN_FAMILIES = ("hns", "chns", "atari57")
PROFILE_THRESHOLDS = {
    "hwrns": np.logspace(-3, 1, 81),
    "saber": np.logspace(-3, 1, 81),
    "hns": np.logspace(-2, 2, 81),
}

ONE_TRAINING = ", one training a game"
"""How the origin of scores ends whose seeds are all of the same weights."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentRuns:
    """The raw scores of one agent.

    Args:
        agent: Its name.
        scores: Per ROM id, (R,) game points, one per seed.
        frames: Training frames per game, where known.
        origin: How the scores came about, in a few words.
        caveats: What a reader must know of them.
        curves: Their learning curves, one a game, where several training steps were scored;
            `scores` are then those of one step.
    """

    agent: str
    scores: Mapping[str, NDArray[np.float64]]
    frames: int | None = None
    origin: str
    caveats: tuple[str, ...] = ()
    curves: tuple[Curve, ...] = ()


def keep_games(agents: Sequence[AgentRuns], games: str) -> list[AgentRuns]:
    """Return the agents with only some of their games.

    Args:
        agents: At least one.
        games: As `parse_games` takes; "common" for the games that all have; all if empty.

    Raises:
        UserError: A name is unknown, or an agent has none of the games.
    """
    if not games:
        return list(agents)
    if games == "common":
        kept = set.intersection(*(set(agent.scores) for agent in agents))
    else:
        kept = {game.rom_id for game in parse_games(games)}
    for agent in agents:
        if not kept.intersection(agent.scores):
            raise UserError(
                f"agent {agent.agent!r} has scores of none of the games asked for",
                f"it has {', '.join(sorted(agent.scores))}",
            )
    return [
        dataclasses.replace(
            agent,
            scores={game: runs for game, runs in agent.scores.items() if game in kept},
            curves=tuple(curve for curve in agent.curves if curve.game in kept),
        )
        for agent in agents
    ]


def conventions(config: Conventions, reference: Reference) -> dict[str, Any]:
    """Return what every number holds under, as it goes into the result's `protocol`."""
    return {
        "records": reference.name,
        "references": reference.source,
        "saber_clip": config.saber_clip,
        "ties": config.ties,
    }


def score_agents(
    agents: Sequence[AgentRuns], config: Conventions, reference: Reference
) -> dict[str, Any]:
    """Return the tables of the result for some agents.

    Args:
        agents: At least one, names all different.
        config: Clip, ties, resamples and seed.
        reference: Random, human and record scores.

    Raises:
        UserError: An agent has no scores, or none that can be measured against anything.
    """
    scales = scales_of(config.metric)
    described = [_describe(runs, config, reference) for runs in agents]
    profiles, *more_profiles = (_profiles(agents, scale, config, reference) for scale in scales)
    tables = {
        "agents": described,
        "profiles": profiles,
        **({"more_profiles": more_profiles} if more_profiles else {}),
        **_improvements(agents, described, scales[0], config, reference),
    }
    # An agent may have been given another name since its curves were read.
    curves = [
        dataclasses.replace(curve, agent=runs.agent) for runs in agents for curve in runs.curves
    ]
    if curves:
        tables["learning_curves"] = learning_curves(
            curves,
            scales,
            reference,
            config.saber_clip,
            num_resamples=config.resamples,
            seed=config.seed,
        )
    return tables


def headline_metrics(tables: Mapping[str, Any]) -> dict[str, Metric]:
    """Return every aggregate as a metric; with several agents, as `agent/aggregate`."""
    found: dict[str, Metric] = {}
    for agent in tables["agents"]:
        prefix = f"{agent['agent']}/" if len(tables["agents"]) > 1 else ""
        for name, aggregate in agent["aggregates"].items():
            family = name.split("_")[0]
            counted = agent["hns_games"] if family in HUMAN_FAMILIES else agent["record_games"]
            found[prefix + name] = Metric(
                value=aggregate["value"],
                unit=UNITS[family],
                n=len(counted),
                ci95=tuple(aggregate["ci95"]) if aggregate["ci95"] else None,
            )
    return found


def _describe(runs: AgentRuns, config: Conventions, reference: Reference) -> dict[str, Any]:
    if not runs.scores:
        raise UserError(f"agent {runs.agent!r} has no scores")

    # Every metric of every game, and their aggregates
    scored = metrics.score_agent(
        runs.scores,
        random=reference.random,
        human=reference.human,
        record=reference.record,
        clip=config.saber_clip,
        ties=config.ties,
        num_resamples=config.resamples,
        seed=config.seed,
    )
    predicted = atari5.predict(runs.scores, num_resamples=config.resamples, seed=config.seed)
    found = {**scored.aggregates, **({atari5.PREDICTED: predicted} if predicted else {})}

    # As plain data, for the result document
    aggregates = {
        name: {"value": aggregate.value, "ci95": aggregate.ci95}
        for name, aggregate in found.items()
    }
    return {
        "agent": runs.agent,
        "origin": runs.origin,
        "caveats": list(runs.caveats),
        "frames": runs.frames,
        "aggregates": aggregates,
        "games": [_game_row(game, reference) for game in scored.games],
        "hns_games": list(scored.hns_games),
        "record_games": list(scored.record_games),
        "without_record": list(scored.without_record),
        "num_resamples": scored.num_resamples,
        "resamples_wanted": config.resamples,
        "learning_efficiency": _efficiency(aggregates, runs.frames),
        "game_days": metrics.game_days(runs.frames) if runs.frames else None,
    }


def _game_row(game: metrics.GameMetrics, reference: Reference) -> dict[str, Any]:
    return {
        "game": game.game,
        "name": find_game(game.game).display_name,
        "score": game.score,
        "seeds": game.num_runs,
        "random": reference.random.get(game.game),
        "human": reference.human.get(game.game),
        "record": reference.record.get(game.game),
        "hns": game.hns,
        "chns": game.chns,
        "hwrns": game.hwrns,
        "saber": game.saber,
        "record_broken": game.record_broken,
        "score_ci95": game.score_ci95,
        "hns_ci95": game.hns_ci95,
        "hwrns_ci95": game.hwrns_ci95,
    }


def _efficiency(aggregates: Mapping[str, Any], frames: int | None) -> dict[str, float] | None:
    """Return the aggregates per training frame, or None where the frames are not known."""
    if not frames:
        return None
    return {
        name: metrics.learning_efficiency(aggregates[name]["value"], frames)
        for name in EFFICIENCIES
        if name in aggregates
    }


def _profiles(
    agents: Sequence[AgentRuns], scale: Scale, config: Conventions, reference: Reference
) -> dict[str, Any]:
    """Return the share of runs above each threshold of a normalized score, agent by agent."""
    thresholds_T = PROFILE_THRESHOLDS[scale.name]
    curves = []
    for runs in agents:
        normalised = list(_on_scale(runs, scale, config, reference).values())
        if not normalised:
            continue
        intervals = stats.bootstrap_performance_profile(
            normalised, thresholds_T, num_resamples=min(config.resamples, 2_000), seed=config.seed
        )
        curves.append(
            {
                "agent": runs.agent,
                "share": stats.performance_profile(normalised, thresholds_T).tolist(),
                "low": intervals.low.tolist() if intervals else None,
                "high": intervals.high.tolist() if intervals else None,
            }
        )
    return {"metric": scale.name, "thresholds": thresholds_T.tolist(), "curves": curves}


def _improvements(
    agents: Sequence[AgentRuns],
    described: Sequence[Mapping[str, Any]],
    scale: Scale,
    config: Conventions,
    reference: Reference,
) -> dict[str, Any]:
    """Return P(X > Y) of the pairs of agents to compare, and whom all others are compared with.

    HNS and HWRNS keep the order of game points. SABER does not: beyond its clip runs are equal.
    """
    on_scale = [
        _on_scale(runs, scale, config, reference) if scale is SABER else runs.scores
        for runs in agents
    ]
    iqms = [agent["aggregates"].get(f"{scale.name}_iqm") for agent in described]
    best = max(range(len(agents)), key=lambda k: iqms[k]["value"] if iqms[k] else -math.inf)
    chosen = opponents(len(agents), best)
    rows = improvements(
        [(runs.agent, scores) for runs, scores in zip(agents, on_scale, strict=True)],
        chosen.pairs,
        num_resamples=config.resamples,
        seed=config.seed,
    )
    if chosen.against is None:
        return {"improvement": rows}
    against = [agents[k].agent for k in chosen.against]
    return {"improvement": rows, "improvement_against": against}


def _on_scale(
    runs: AgentRuns, scale: Scale, config: Conventions, reference: Reference
) -> dict[str, stats.FloatArray]:
    """Return an agent's runs (R,) of each game that the scale covers, as ratios."""
    return {
        game: scale.of(game, runs_R, reference, config.saber_clip)
        for game, runs_R in runs.scores.items()
        if scale.covers(game, reference)
    }
