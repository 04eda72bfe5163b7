"""Results of `mlscale rl study`: per-agent metrics with intervals, and paired differences.

Shape suffixes: R seeds; K points of a learning curve.
"""

from __future__ import annotations

import itertools
import operator
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict, cast

import numpy as np

from mlscale.core.runs.reporter import WARNING_PREFIX, WarningNote
from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import (
    INTERVAL_METHOD,
    MeanCurve,
    SeedSummary,
    compute_paired_difference,
    index_by_seed,
    summarize_seed_curves,
    summarize_values,
    withhold_biased_interval,
)
from mlscale.core.statistics.intervals import ConfidenceInterval
from mlscale.core.sweeps.seed_sweep import RecordsBySeed, SeedSweep, get_seeds, make_metric
from mlscale.rl.dqn.config import StudyConfig
from mlscale.rl.dqn.envs.inspection import describe_environment, note_unknown_success
from mlscale.rl.dqn.training.environments import SuccessCriterion
from mlscale.rl.dqn.training.episodes import (
    compute_learning_curve,
    describe_densities,
    make_step_grid,
    summarize_episodes,
)

StudyMetricName = Literal["first_success_step", "successes", "auc", "final_return"]
METRIC_UNITS: dict[StudyMetricName, str] = {
    "first_success_step": "environment steps, or the full budget",
    "successes": "episodes",
    "auc": "return, mean over training steps",
    "final_return": "mean return of up to 100 final episodes",
}


class AgentMetricsRow(TypedDict):
    """A row of the `agents` table, over the seeds whose Q-values did not diverge.

    Success metrics are None if success is unknown.
    """

    agent: str
    seeds: list[int]
    never_succeeded: int | None
    first_success_step: SeedSummary | None
    successes: SeedSummary | None
    auc: SeedSummary
    final_return: SeedSummary
    curve: MeanCurve


class AgentDifferenceRow(TypedDict):
    """A row of the `differences` table: agent `first` minus agent `second`, paired by seed.

    `is_biased` says that it has no interval because more seeds of one agent diverged.
    """

    metric: StudyMetricName
    first: str
    second: str
    seeds: list[int]
    difference: float
    ci95: ConfidenceInterval | None
    is_biased: bool


def make_sweep(config: StudyConfig) -> SeedSweep:
    """Define the sweep over agents."""
    return SeedSweep(
        axes={"agent": config.agents},
        seeds=get_seeds(config),
        format_key="{agent}/{seed}".format,
        is_done=lambda _, records: has_finished_training(records, config.steps),
    )


def compare_agents(
    config: StudyConfig, run: Run, success: SuccessCriterion, *, status: RunStatus
) -> Result:
    """Compare the agents over the completed training runs in `run.records`."""
    records = make_sweep(config).select_records(run.records)
    # An environment may report is_success only when it is true, so one outcome makes all known.
    is_known = any(record.get("success") is not None for record in records)
    rows = [
        _build_row(agent, episodes, config.steps, is_success_known=is_known)
        for agent in config.agents
        if (episodes := _collect_episodes(agent, config, run))
    ]
    if rows and not is_known:
        note_unknown_success(run)
    finished = sorted(
        (record for record in records if "trained_steps" in record),
        key=operator.itemgetter("agent", "seed"),
    )
    return Result(
        study=run.study,
        metrics={
            f"{row['agent']}/{name}": make_metric(summary, unit)
            for row in rows
            for name, unit in METRIC_UNITS.items()
            if (summary := row[name]) is not None
        },
        protocol={
            **describe_environment(config),
            "steps": config.steps,
            "seeds": config.seeds,
            "success": success.describe(is_known=is_known),
            "returns": "training episodes, including exploratory actions",
            "confidence_interval": INTERVAL_METHOD,
            **describe_densities(finished),
            **({"versus": config.versus} if config.versus else {}),
        },
        tables={
            "agents": rows,
            "differences": _compute_differences(
                sorted(rows, key=lambda row: row["agent"] != config.versus)
            ),
            "grid": make_step_grid(config.steps).tolist(),
        },
        status=status,
    )


def _build_row(
    agent: str, runs: RecordsBySeed, budget: int, *, is_success_known: bool
) -> AgentMetricsRow:
    """Summarize an agent's metrics and learning curve over seeds."""
    grid_K = make_step_grid(budget)
    curves_RK = np.array([compute_learning_curve(episodes, grid_K) for episodes in runs.values()])
    summaries = [summarize_episodes(episodes) for episodes in runs.values()]
    first_steps = [summary["first_success_step"] for summary in summaries]
    # Every run has at least one episode, so its final return is defined.
    final_returns = [cast("float", summary["final_return"]) for summary in summaries]
    num_censored = None
    first_success = None
    successes = None
    if is_success_known:
        successes = summarize_values(summary["successes"] or 0 for summary in summaries)
        num_censored = sum(step is None for step in first_steps)
        first_success = summarize_values(step or budget for step in first_steps)
        if num_censored == len(runs):
            first_success["ci95"] = None
    return {
        "agent": agent,
        "seeds": list(runs),
        "never_succeeded": num_censored,
        "first_success_step": first_success,
        "successes": successes,
        "auc": summarize_values(curves_RK.mean(axis=1)),
        "final_return": summarize_values(final_returns),
        "curve": summarize_seed_curves(curves_RK),
    }


def _is_fully_censored(row: AgentMetricsRow) -> bool:
    """Return whether no seed succeeded, so that the steps to a success are only a lower bound."""
    return row["never_succeeded"] == len(row["seeds"])


def _compute_differences(rows: Sequence[AgentMetricsRow]) -> list[AgentDifferenceRow]:
    """Compute first minus second for each metric and pair of agents, paired by seed."""
    differences: list[AgentDifferenceRow] = []
    for (first, second), name in itertools.product(itertools.combinations(rows, 2), METRIC_UNITS):
        paired = withhold_biased_interval(
            compute_paired_difference(
                *(index_by_seed(row["seeds"], row[name]) for row in (first, second))
            ),
            len(second["seeds"]) - len(first["seeds"]),
            higher_is_better=name != "first_success_step",
        )
        # Two lower bounds do not show that the agents need equally many steps.
        is_censored = name == "first_success_step" and all(map(_is_fully_censored, (first, second)))
        if paired is None or is_censored:
            continue
        differences.append(
            {
                "metric": name,
                "first": first["agent"],
                "second": second["agent"],
                "seeds": paired["seeds"],
                "difference": paired["mean"],
                "ci95": paired["ci95"],
                "is_biased": paired.get("is_biased", False),
            }
        )
    return differences


def _collect_episodes(agent: str, config: StudyConfig, run: Run) -> RecordsBySeed:
    """Return the episodes that ended within the budget, for each of an agent's usable seeds."""
    runs = make_sweep(config).group_by_seed(
        run.records, lambda records: has_finished_training(records, config.steps), agent=agent
    )
    episodes_by_seed = {}
    for seed, records in runs.items():
        # A run that was repeated with more steps has several ends, and may have diverged later.
        ends = (record for record in records if has_finished_training([record], config.steps))
        end = min(ends, key=operator.itemgetter("trained_steps"))
        if "warning" in end:
            reason = end["warning"].removeprefix(WARNING_PREFIX)
            run.note(WarningNote(f"{agent}/{seed}: excluded because {reason}"))
            continue
        episodes = {
            record["episode"]: record
            for record in records
            if record.get("step", config.steps + 1) <= config.steps
        }
        if episodes:
            episodes_by_seed[seed] = [episodes[index] for index in sorted(episodes)]
        else:
            run.note(
                f"{agent}/{seed}: excluded because no episode ended within {config.steps} steps"
            )
    return episodes_by_seed


def has_finished_training(records: Sequence[Mapping[str, Any]], steps: int) -> bool:
    """Return whether a training run's records show that it has taken at least `steps` steps."""
    return any(int(record.get("trained_steps") or 0) >= steps for record in records)
