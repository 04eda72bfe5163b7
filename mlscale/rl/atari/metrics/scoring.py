"""Compute the result tables of `atari score`, `compare` and `eval` from raw scores.

The tables are plain data, so the terminal, the report and user scripts read the same numbers:

- `agents`: one entry per agent with `agent`, `origin`, `caveats`, `frames`, `aggregates` (value and
  ci95 by name), `games` (one row per game), `record_games`, `hns_games`, `without_record`,
  `score_columns`, `lower_bound_games`, `learning_efficiency` (per frame), `game_days` and any
  `missing_games`. A game in another mode or difficulty has only raw scores.
- `profiles`: performance profiles, i.e. each agent's fraction of runs above each of the
  `thresholds`, for the selected `metric`. With "all", `more_profiles` holds the other metrics.
- `improvement`: P(X > Y) for ordered agent pairs over their shared games. With many agents, only
  pairs with the first and best agents (`improvement_against`) are included.
- `verdict`: with several agents, the leader and its closest rival. None without a shared game.
- `own_verdict`: the same among the user's agents, if there are several next to published ones.
- `learning_curves`: present if several training steps were scored. See `curves`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.runs.results import Metric
from mlscale.core.statistics import bootstrap as stats
from mlscale.rl.atari.config import ScoringOptions
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics import atari5
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.aggregates import (
    GameMetrics,
    compute_learning_efficiency,
    frames_to_game_days,
    score_agent,
)
from mlscale.rl.atari.metrics.curves import compute_learning_curves
from mlscale.rl.atari.metrics.episode_columns import encode_episodes
from mlscale.rl.atari.metrics.improvement import (
    compute_improvement_probabilities,
    select_comparison_pairs,
)
from mlscale.rl.atari.metrics.origins import is_own_agent
from mlscale.rl.atari.metrics.rows import AgentScoreRow, AggregateScoreRow, GameScoreRow
from mlscale.rl.atari.metrics.scales import SABER_SCALE, ScoreScale, get_metric_scales
from mlscale.rl.atari.metrics.verdict import compute_verdict
from mlscale.rl.atari.records import ReferenceScores

LEARNING_EFFICIENCY_AGGREGATES = (
    "hns_mean",
    "hns_median",
    "hwrns_mean",
    "hwrns_median",
    "saber_mean",
)
METRIC_UNITS = {
    "hns": "human-normalized",
    "chns": "human-normalized, clipped to 0..1",
    "hwrns": "record-normalized",
    "saber": "record-normalized, clipped at 2",
    "records": "games",
    "atari57": "human-normalized",
}
HUMAN_NORMALIZED_PREFIXES = ("hns", "chns", "atari57")
PROFILE_THRESHOLDS = {
    "hwrns": np.logspace(-3, 1, 81),
    "saber": np.logspace(-3, 1, 81),
    "hns": np.logspace(-2, 2, 81),
}


def describe_scoring_options(config: ScoringOptions, reference: ReferenceScores) -> dict[str, Any]:
    """Return the scoring options to store in the result's `protocol`."""
    return {
        "records": reference.name,
        "references": reference.source,
        "saber_clip": config.saber_clip,
        "ties": config.ties,
        "interval_method": config.interval_method,
    }


def score_agents(
    agents: Sequence[AgentRuns], config: ScoringOptions, reference: ReferenceScores
) -> dict[str, Any]:
    """Compute the result tables for one or more uniquely named agents.

    Raises:
        UserError: An agent has no scores.
    """
    scales = get_metric_scales(config.metric)
    agent_rows = [build_agent_row(runs, config, reference) for runs in agents]
    profiles, *more_profiles = (
        _compute_profiles(agents, scale, config, reference) for scale in scales
    )
    tables: dict[str, Any] = {
        "agents": agent_rows,
        "profiles": profiles,
        **({"more_profiles": more_profiles} if more_profiles else {}),
        **_build_improvement_tables(agents, agent_rows, scales[0], config, reference),
    }
    # The agent may have been relabeled since its curves were read.
    curves = [
        dataclasses.replace(curve, agent=runs.agent) for runs in agents for curve in runs.curves
    ]
    if curves:
        tables["learning_curves"] = compute_learning_curves(
            curves,
            scales,
            reference,
            config.saber_clip,
            unit=agents[0].curve_unit,
            raw_only={(runs.agent, game) for runs in agents for game in runs.variants},
            method=config.interval_method,
            num_resamples=config.resamples,
            seed=config.seed,
        ) | {"unit": agents[0].curve_unit}
    return tables


def collect_aggregate_metrics(tables: Mapping[str, Any]) -> dict[str, Metric]:
    """Convert every aggregate and game score to a `Metric`, as `agent/name` for several agents."""
    by_key: dict[str, Metric] = {}
    for agent in tables["agents"]:
        prefix = f"{agent['agent']}/" if len(tables["agents"]) > 1 else ""
        for name, aggregate in agent["aggregates"].items():
            family = name.split("_")[0]
            games = (
                agent["hns_games"] if family in HUMAN_NORMALIZED_PREFIXES else agent["record_games"]
            )
            by_key[prefix + name] = Metric(
                value=aggregate["value"],
                unit=METRIC_UNITS[family],
                n=len(games),
                ci95=tuple(aggregate["ci95"]) if aggregate["ci95"] else None,
                missing=tuple(agent.get("missing_games", ())),
            )
        for row in agent["games"]:
            by_key[f"{prefix}score_{row['game']}"] = Metric(
                value=row["score"],
                unit="points",
                n=row["seeds"],
                ci95=tuple(row["score_ci95"]) if row["score_ci95"] else None,
            )
    return by_key


def build_agent_row(
    runs: AgentRuns, config: ScoringOptions, reference: ReferenceScores
) -> AgentScoreRow:
    """Compute an agent's row of the `agents` table: per-game scores, aggregates and budget.

    Raises:
        UserError: The agent has no scores.
    """
    if not runs.scores:
        raise UserError(f"agent {runs.agent!r} has no scores")

    reference = reference.without(runs.variants)
    scored = score_agent(
        runs.scores,
        random=reference.random,
        human=reference.human,
        record=reference.record,
        clip=config.saber_clip,
        ties=config.ties,
        truncated_games=runs.truncated_games,
        method=config.interval_method,
        num_resamples=config.resamples,
        seed=config.seed,
    )
    predicted = None
    if not runs.variants:
        predicted = atari5.predict_atari57_median(
            runs.scores,
            method=config.interval_method,
            num_resamples=config.resamples,
            seed=config.seed,
        )
    all_aggregates = {
        **scored.aggregates,
        **({atari5.PREDICTED_MEDIAN_KEY: predicted} if predicted else {}),
    }

    aggregates: dict[str, AggregateScoreRow] = {
        name: {"value": aggregate.value, "ci95": aggregate.ci95}
        for name, aggregate in all_aggregates.items()
    }
    row: AgentScoreRow = {
        "agent": runs.agent,
        "origin": runs.origin,
        "caveats": list(runs.caveats),
        "score_columns": list(runs.score_columns),
        "lower_bound_games": sorted(runs.lower_bound_games),
        "frames": runs.frames,
        "aggregates": aggregates,
        "games": [_build_game_row(game, runs, reference) for game in scored.games],
        "hns_games": list(scored.hns_games),
        "record_games": list(scored.record_games),
        "without_record": list(scored.without_record),
        "num_resamples": scored.num_resamples,
        "resamples_wanted": config.resamples,
        "learning_efficiency": _compute_efficiencies(aggregates, runs.frames),
        "game_days": frames_to_game_days(runs.frames) if runs.frames else None,
    }
    if runs.missing_games:
        row["missing_games"] = list(runs.missing_games)
    return row


def _build_game_row(game: GameMetrics, runs: AgentRuns, reference: ReferenceScores) -> GameScoreRow:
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
        "scores": runs.scores[game.game].tolist(),
        **encode_episodes(runs.episodes[game.game]),
    }


def _compute_efficiencies(
    aggregates: Mapping[str, AggregateScoreRow], frames: int | None
) -> dict[str, float] | None:
    """Return each aggregate per training frame, or None if the training budget is unknown."""
    if not frames:
        return None
    return {
        name: compute_learning_efficiency(aggregates[name]["value"], frames)
        for name in LEARNING_EFFICIENCY_AGGREGATES
        if name in aggregates
    }


def _compute_profiles(
    agents: Sequence[AgentRuns],
    scale: ScoreScale,
    config: ScoringOptions,
    reference: ReferenceScores,
) -> dict[str, Any]:
    """Compute each agent's performance profile: the fraction of runs above each threshold."""
    thresholds_T = PROFILE_THRESHOLDS[scale.name]
    curves = []
    for runs in agents:
        normalized = list(_normalize_runs(runs, scale, config, reference).values())
        if not normalized:
            continue
        intervals = stats.bootstrap_performance_profile(
            normalized,
            thresholds_T,
            method=config.interval_method,
            num_resamples=min(config.resamples, 2_000),
            seed=config.seed,
        )
        curves.append(
            {
                "agent": runs.agent,
                "fraction": stats.performance_profile(normalized, thresholds_T).tolist(),
                "low": intervals.low.tolist() if intervals else None,
                "high": intervals.high.tolist() if intervals else None,
            }
        )
    return {"metric": scale.name, "thresholds": thresholds_T.tolist(), "curves": curves}


def _build_improvement_tables(
    agents: Sequence[AgentRuns],
    agent_rows: Sequence[AgentScoreRow],
    scale: ScoreScale,
    config: ScoringOptions,
    reference: ReferenceScores,
) -> dict[str, Any]:
    """Compute the `improvement` table, the `verdict` and, for many agents, `improvement_against`.

    HNS and HWRNS preserve the order of raw scores. SABER does not, because clipped runs tie.
    """
    comparable = [
        _normalize_runs(runs, scale, config, reference)
        if scale is SABER_SCALE
        else _key_by_variant(runs)
        for runs in agents
    ]
    iqms = [
        iqm["value"] if (iqm := agent["aggregates"].get(f"{scale.name}_iqm")) else -math.inf
        for agent in agent_rows
    ]
    best = max(range(len(agents)), key=iqms.__getitem__)
    selection = select_comparison_pairs(len(agents), best)
    rows = compute_improvement_probabilities(
        [(runs.agent, scores) for runs, scores in zip(agents, comparable, strict=True)],
        selection.pairs,
        method=config.interval_method,
        num_resamples=config.resamples,
        seed=config.seed,
    )
    tables: dict[str, Any] = {"improvement": rows}
    if selection.against is not None:
        tables["improvement_against"] = [agents[k].agent for k in selection.against]
    if len(agents) > 1:
        by_name = {runs.agent: scores for runs, scores in zip(agents, comparable, strict=True)}
        tables["verdict"] = compute_verdict(by_name, config)
        own = {runs.agent: by_name[runs.agent] for runs in agents if is_own_agent(runs.origin)}
        if 1 < len(own) < len(agents):
            tables["own_verdict"] = compute_verdict(own, config)
    return tables


def _key_by_variant(runs: AgentRuns) -> dict[str, stats.FloatArray]:
    """Return the raw scores under keys that two agents share only for the same mode of a game."""
    return {game + runs.variants.get(game, ""): runs_R for game, runs_R in runs.scores.items()}


def _normalize_runs(
    runs: AgentRuns, scale: ScoreScale, config: ScoringOptions, reference: ReferenceScores
) -> dict[str, stats.FloatArray]:
    """Normalize an agent's (R,) run scores for each game that the scale covers."""
    return {
        game: scale.normalize(game, runs_R, reference, config.saber_clip)
        for game, runs_R in runs.scores.items()
        if scale.covers(game, reference) and game not in runs.variants
    }
