"""Results of `mlscale atari study`: returns and learning curves over seeds, and differences."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

import numpy as np
from numpy.typing import ArrayLike

from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import INTERVAL_METHOD, MeanDifference, SeedSummary, Verdict
from mlscale.core.statistics.intervals import ConfidenceInterval
from mlscale.core.sweeps.baselines import warn_if_not_better
from mlscale.core.sweeps.seed_sweep import (
    RecordsBySeed,
    SeedSweep,
    SeedValues,
    compare_paired,
    get_seeds,
    make_metric,
)
from mlscale.rl.atari.episode_record import EpisodeRecord
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.aggregates import compute_mean_bounds
from mlscale.rl.atari.metrics.curves import LearningCurve, SeedCurve
from mlscale.rl.dqn.atari.config import FRAME_SKIP
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig
from mlscale.rl.dqn.atari.study.job import compute_curve_steps
from mlscale.rl.dqn.training.episodes import EPISODE_METRIC_UNITS


class CurveWithIntervals(TypedDict):
    """A mean learning curve and the 95% CI of each point; `ci95` is empty with too few seeds."""

    mean: list[float]
    ci95: list[ConfidenceInterval]


class GameReturnRow(TypedDict):
    """A row of the `games` table: one agent on one game."""

    game: str
    agent: str
    seeds: list[int]
    final_return: SeedSummary
    curve: CurveWithIntervals


class AgentDifferenceRow(MeanDifference):
    """A row of the `differences` table: final return of agent `first` minus agent `second`."""

    game: str
    first: str
    second: str
    verdict: Verdict


class ReferenceCurveRow(CurveWithIntervals):
    """A row of the `compare_with` table: a reference agent's learning curve on one game."""

    game: str
    agent: str
    num_seeds: int
    frames: list[float]


def get_trained_frames(records: Sequence[Mapping[str, Any]]) -> int:
    """Return the largest frame budget that a training run has completed, or 0."""
    return max((int(record["frames"] or 0) for record in records if "outcome" in record), default=0)


def make_sweep(config: AtariStudyConfig, games: Sequence[str]) -> SeedSweep:
    """Define the sweep over games (ROM IDs) and agents."""
    return SeedSweep(
        axes={"game": games, "agent": config.agents},
        seeds=get_seeds(config),
        format_key=config.get_run_name,
        is_done=lambda _, records: get_trained_frames(records) == config.frames,
    )


def collect_agents(config: AtariStudyConfig, games: Sequence[str], run: Run) -> list[AgentRuns]:
    """Read each agent's final returns and learning curves from the completed training runs."""
    steps = compute_curve_steps(config.steps).tolist()
    sweep = make_sweep(config, games)
    agents = []
    for agent in config.agents:
        episodes = {}
        curves = []
        for game in games:
            if not (runs := _collect_runs(sweep, config, agent, game, run)):
                continue
            episodes[game] = [
                [_read_final_return(config, game, seed, records)] for seed, records in runs.items()
            ]
            seeds = tuple(_read_curve(records, steps) for records in runs.values())
            curves.append(LearningCurve(agent, game, seeds))
        agents.append(
            AgentRuns(
                agent=agent,
                episodes=episodes,
                frames=config.frames,
                origin="training returns",
                curves=tuple(curves),
            )
        )
    return agents


def _read_final_return(
    config: AtariStudyConfig, game: str, seed: int, records: Sequence[Mapping[str, Any]]
) -> EpisodeRecord:
    return EpisodeRecord(
        game=game,
        score=[record["final_return"] for record in records if "outcome" in record][-1],
        protocol=config.protocol,
        training_seed=seed,
        train_frames=config.frames,
    )


def _read_curve(records: Sequence[Mapping[str, Any]], steps: Sequence[int]) -> SeedCurve:
    by_step = {record["step"]: record["return"] for record in records if "step" in record}
    returns_K = np.array([by_step[step] for step in steps], np.float64)
    return SeedCurve(FRAME_SKIP * np.array(steps, np.int64), returns_K)


def compare_agents(
    config: AtariStudyConfig,
    agents: Sequence[AgentRuns],
    games: Sequence[str],
    run: Run,
    *,
    status: RunStatus,
    references: Sequence[ReferenceCurveRow] = (),
) -> Result:
    """Compare the agents of `collect_agents` on each game."""
    rows = [
        _build_row(agent, game)
        for game, agent in itertools.product(games, agents)
        if game in agent.episodes
    ]
    for game in map(find_game, games):
        warn_if_not_better(
            run,
            {
                row["agent"]: row["final_return"]["mean"]
                for row in rows
                if row["game"] == game.rom_id
            },
            metric=f"final return on {game.display_name}",
            baseline=("a random policy", game.random),
        )
    has_several_agents = len(config.agents) > 1
    return Result(
        study=run.study,
        metrics={
            f"{row['game']}/{row['agent']}" if has_several_agents else row["game"]: make_metric(
                row["final_return"], EPISODE_METRIC_UNITS["final_return"]
            )
            for row in rows
        },
        protocol={
            "agents": list(config.agents),
            "frames": config.frames,
            "seeds": config.seeds,
            "conditions": config.protocol,
            "returns": "game score of training episodes, including exploratory actions",
            "confidence_interval": INTERVAL_METHOD,
            **({"versus": config.versus} if config.versus else {}),
        },
        tables={
            "games": rows,
            "differences": _compute_differences(rows, config.versus),
            "curve_frames": (FRAME_SKIP * compute_curve_steps(config.steps)).tolist(),
            "compare_with": list(references),
        },
        status=status,
    )


def _collect_runs(
    sweep: SeedSweep, config: AtariStudyConfig, agent: str, game: str, run: Run
) -> RecordsBySeed:
    """Return the records of an agent's completed runs on a game that have a usable return."""
    completed = sweep.group_by_seed(
        run.records,
        lambda records: get_trained_frames(records) == config.frames,
        agent=agent,
        game=game,
    )
    runs = {}
    for seed, records in completed.items():
        name = config.get_run_name(agent, game, seed)
        end = [record for record in records if "outcome" in record][-1]
        if "warning" in end:
            run.note(f"{name}: excluded because {end['warning']}")
        elif any("step" in record for record in records):
            runs[seed] = records
        else:
            run.note(f"{name}: excluded because no episode ended within {config.frames:,} frames")
    return runs


def _build_row(agent: AgentRuns, game: str) -> GameReturnRow:
    """Summarize the final returns and learning curves of an agent on a game over seeds."""
    curve = next(curve for curve in agent.curves if curve.game == game)
    returns_R = agent.scores[game]
    final = summarize_curves(returns_R[:, None])
    return {
        "game": game,
        "agent": agent.agent,
        "seeds": [episodes[0].training_seed or 0 for episodes in agent.episodes[game]],
        "final_return": {
            "values": returns_R.tolist(),
            "mean": final["mean"][0],
            "ci95": final["ci95"][0] if final["ci95"] else None,
        },
        "curve": summarize_curves([seed.scores for seed in curve.seeds]),
    }


def summarize_curves(curves_RK: ArrayLike) -> CurveWithIntervals:
    """Average R learning curves, with the 95% CI of `atari score` at each of K points."""
    scores_RK = np.asarray(curves_RK, np.float64)
    bounds = compute_mean_bounds(scores_RK)
    band = zip(bounds[0].tolist(), bounds[1].tolist(), strict=True) if bounds else ()
    return {"mean": scores_RK.mean(axis=0).tolist(), "ci95": list(band)}


def _compute_differences(
    rows: Sequence[GameReturnRow], versus: str | None
) -> list[AgentDifferenceRow]:
    """Compute each agent's final return minus that of each earlier agent, paired by seed.

    The agent `versus` counts as the first one.
    """
    differences: list[AgentDifferenceRow] = []
    for second, first in itertools.combinations(rows, 2):
        if first["game"] != second["game"]:
            continue
        if first["agent"] == versus:
            first, second = second, first
        paired, verdict = compare_paired(
            SeedValues(first["seeds"], first["final_return"]),
            SeedValues(second["seeds"], second["final_return"]),
        )
        if paired is not None:
            differences.append(
                {
                    "game": first["game"],
                    "first": first["agent"],
                    "second": second["agent"],
                    **paired,
                    "verdict": verdict,
                }
            )
    return differences
