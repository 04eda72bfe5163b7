"""The result of a study: every agent's numbers with intervals, and differences between agents.

Shape letters: R seeds; K points of a learning curve.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.comparison import (
    INTERVAL_METHOD,
    by_seed,
    curve_over_seeds,
    difference,
    over_seeds,
)
from mlscale.core.results import Metric, Result
from mlscale.rl.dqn.training.environments import success_of
from mlscale.rl.dqn.training.episodes import learning_curve, make_grid, summarise

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import StudyConfig

MEASURES = {
    "first_success_step": "environment steps; the whole budget where none came",
    "successes": "episodes",
    "auc": "return, mean over training steps",
    "final_return": "return, last 100 episodes at most",
}


def compare(config: StudyConfig, run: Run, *, status: Status) -> Result:
    """Compare the agents over the training runs that are complete.

    Args:
        config: The study.
        run: Holds the records; takes the report.
        status: "failed" when some training runs are missing.
    """
    # A row an agent, its metrics for the headline
    rows = [_row(agent, config, run) for agent in config.agents]
    rows = [row for row in rows if row["seeds"]]
    metrics = {
        f"{row['agent']}/{name}": Metric(
            row[name]["mean"], unit, len(row["seeds"]), row[name]["ci95"]
        )
        for row in rows
        for name, unit in MEASURES.items()
        if row[name] is not None
    }
    result = Result(
        study=run.study,
        metrics=metrics,
        protocol={
            "env": config.env,
            "steps": config.steps,
            "seeds": config.seeds,
            "success": success_of(config.env).describe(),
            "returns": "of training episodes, exploratory actions included",
            "interval": INTERVAL_METHOD,
        },
        tables={
            "agents": rows,
            "differences": _differences(rows),
            "grid": make_grid(config.steps).tolist(),
        },
        status=status,
    )
    if config.report and run.path is not None and rows:
        from mlscale.rl.dqn.study.report import write_report

        write_report(run, result)
    return result


def _row(agent: str, config: StudyConfig, run: Run) -> dict[str, Any]:
    """Return an agent's seeds, its measures (values, mean, interval) and its curve."""
    runs = _complete(agent, config, run)
    row: dict[str, Any] = {"agent": agent, "seeds": list(runs)}
    if not runs:
        return row
    grid_K = make_grid(config.steps)
    curves_RK = np.array([learning_curve(episodes, grid_K) for episodes in runs.values()])
    summaries = [summarise(episodes) for episodes in runs.values()]
    first = [summary["first_success_step"] for summary in summaries]
    knows_success = summaries[0]["successes"] is not None
    row["never_succeeded"] = sum(step is None for step in first) if knows_success else None
    row["first_success_step"] = (
        over_seeds([step or config.steps for step in first]) if knows_success else None
    )
    if _is_fully_censored(row):
        row["first_success_step"]["ci95"] = None
    row["successes"] = over_seeds([summary["successes"] for summary in summaries])
    row["auc"] = over_seeds(curves_RK.mean(axis=1).tolist())
    row["final_return"] = over_seeds([summary["final_return"] for summary in summaries])
    row["curve"] = curve_over_seeds(curves_RK)
    return row


def _is_fully_censored(row: Mapping[str, Any]) -> bool:
    """Return whether no seed succeeded, so that the steps to a success are only a lower bound."""
    return bool(row["never_succeeded"] == len(row["seeds"]))


def _differences(rows: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return first minus second for each metric and pair of agents, paired by seed."""
    differences = []
    for (first, second), name in itertools.product(itertools.combinations(rows, 2), MEASURES):
        paired = difference(*(by_seed(row["seeds"], row[name]) for row in (first, second)))
        if paired is None:
            continue
        is_censored = name == "first_success_step" and all(map(_is_fully_censored, (first, second)))
        differences.append(
            {
                "measure": name,
                "first": first["agent"],
                "second": second["agent"],
                "seeds": paired["seeds"],
                "difference": paired["mean"],
                "ci95": None if is_censored else paired["ci95"],
            }
        )
    return differences


def _complete(agent: str, config: StudyConfig, run: Run) -> dict[int, list[dict[str, Any]]]:
    """Return the episodes of an agent's complete training runs, by seed."""
    found = {}
    for seed in range(config.seed, config.seed + config.seeds):
        own = [r for r in run.records if (r["agent"], r["seed"]) == (agent, seed)]
        if not is_trained(own, config.steps):
            continue
        in_budget = {
            r["episode"]: r for r in own if r.get("step", config.steps + 1) <= config.steps
        }
        if in_budget:
            found[seed] = [in_budget[number] for number in sorted(in_budget)]
        else:
            run.note(
                f"{agent}/{seed}: no episode ended within {config.steps} steps, so it is left out"
            )
    return found


def is_trained(records: Sequence[Mapping[str, Any]], steps: int) -> bool:
    """Return whether a training run with these records has taken so many steps."""
    return any(int(record.get("trained_steps") or 0) >= steps for record in records)
