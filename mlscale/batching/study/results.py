"""What the study comes to: contenders at their best learning rates, beside the best fixed batch."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.batching.training.trainer import WORKERS
from mlscale.core.comparison import BETTER, INTERVAL_METHOD, by_seed, difference, over_seeds, side
from mlscale.core.report.numbers import fixed
from mlscale.core.results import Metric, Result

if TYPE_CHECKING:
    from mlscale.batching.config import StudyConfig
    from mlscale.core.results import Status
    from mlscale.core.runs import Run

    Row = dict[str, Any]

ONE_WORKER = (
    "On one worker a larger batch saves no time: its micro-batches follow one another. What fewer "
    "steps are worth shows with many workers, here projected without the cost of their exchange."
)


def compare(config: StudyConfig, run: Run, *, status: Status) -> Result:
    """Compare the contenders over the training runs that are complete.

    Args:
        config: The study.
        run: Holds the records; takes the page.
        status: "failed" when some training runs are missing.
    """
    names = [*(f"fixed {batch}" for batch in config.fixed), *config.controllers]
    trained = _by_run(config, run)
    rows = [row for name in names if (row := best_rate(name, config, trained))]
    for row in rows:
        if len(row["seeds"]) < config.seeds:
            run.note(
                f"{row['contender']}: only {len(row['seeds'])} of {config.seeds} seeds completed; "
                "excluding diverged seeds biases its mean"
            )
    fixed_rows = [row for row in rows if row["contender"].startswith("fixed ")]
    found: dict[str, str] = {}
    if fixed_rows:
        best = min(fixed_rows, key=lambda row: row["test_loss"]["mean"])
        target = best["test_loss"]["mean"] * (1 + config.tolerance)
        each_s = float(np.median([row["each_s"] for row in rows]))
        for row in rows:
            row.update(_against(row, best), **_reached(row["curve"], target))
            row["projected_s"] = {
                workers: each_s * rounds for workers, rounds in row["rounds"].items()
            }
        found = sentences(rows, best)
    result = Result(
        study=run.study,
        metrics={
            f"{row['contender']}/test_loss": Metric(
                row["test_loss"]["mean"], "nats", len(row["seeds"]), row["test_loss"]["ci95"]
            )
            for row in rows
        },
        protocol={
            "task": config.task,
            "epochs": config.epochs,
            "learning_rates": list(config.lrs),
            "seeds": config.seeds,
            "chosen": "the learning rate with the least mean loss at the end, on the test examples",
            "quality": f"the best fixed batch's last loss and {config.tolerance:.0%} more",
            "interval": INTERVAL_METHOD,
        },
        tables={"contenders": rows, "found": found},
        status=status,
    )
    if run.path is not None and rows:
        from mlscale.batching.study.report import write_report

        write_report(run, result)
    return result


def _by_run(config: StudyConfig, run: Run) -> dict[tuple[str, float, int], list[Row]]:
    """Return the records of each complete training run of the study."""
    found: dict[tuple[str, float, int], list[Row]] = {}
    for record in run.records:
        if record["seed"] < config.seed + config.seeds:
            key = (record["contender"], record["lr"], record["seed"])
            found.setdefault(key, []).append(record)
    return {key: own for key, own in found.items() if own[-1].get("outcome") == "complete"}


def best_rate(
    name: str, config: StudyConfig, trained: dict[tuple[str, float, int], list[Row]]
) -> Row | None:
    """Return a contender at the learning rate that is best over all seeds; None without one.

    A rate with which a training run diverged is out, unless nothing else is left.
    """
    rows = []
    for lr in config.lrs:
        runs = {key[2]: own for key, own in trained.items() if key[:2] == (name, lr)}
        if runs:
            rows.append(_row(name, lr, runs))
    return min(rows, key=lambda row: (-len(row["seeds"]), row["test_loss"]["mean"]), default=None)


def _row(name: str, lr: float, runs: dict[int, list[Row]]) -> Row:
    seeds = sorted(runs)
    curves = [runs[seed][:-1] for seed in seeds]
    ends = [runs[seed][-1] for seed in seeds]
    last = [curve[-1] for curve in curves]
    return {
        "contender": name,
        "lr": lr,
        "seeds": seeds,
        "test_loss": over_seeds([one["test_loss"] for one in last]),
        "accuracy": over_seeds([one["accuracy"] for one in last]),
        "steps": float(np.mean([one["steps"] for one in last])),
        "mean_batch": float(np.mean([one["step"] / one["steps"] for one in last])),
        "rounds": {
            str(workers): float(np.mean([end[f"rounds_{workers}"] for end in ends]))
            for workers in WORKERS
        },
        "each_s": float(np.mean([end["seconds"] / end["rounds_1"] for end in ends])),
        "curve": _mean_curve(curves),
    }


def _mean_curve(curves: list[list[Row]]) -> dict[str, list[float]]:
    """Return the mean over seeds, each read off where the first seed was looked at."""
    grid = [one["step"] for one in curves[0]]
    means = {
        key: np.mean(
            [
                np.interp(grid, [one["step"] for one in own], [one[key] for one in own])
                for own in curves
            ],
            axis=0,
        ).tolist()
        for key in ("steps", "batch", "test_loss")
    }
    return {"step": grid, **means}


def _against(row: Row, best: Row) -> Row:
    """Return the difference in loss to the best fixed batch, seed by seed, and who is better."""
    if row is best:
        return {"difference": None, "verdict": "best fixed"}
    found = difference(
        by_seed(best["seeds"], best["test_loss"]), by_seed(row["seeds"], row["test_loss"])
    )  # the other way round, since less loss is better
    return {"difference": found, "verdict": BETTER[side(found["ci95"] if found else None)]}


def _reached(curve: dict[str, list[float]], target: float) -> Row:
    """Return the samples and steps until the mean loss over seeds was down to the target."""
    places = [k for k, loss in enumerate(curve["test_loss"]) if loss <= target]
    return {
        "samples_to_quality": curve["step"][places[0]] if places else None,
        "steps_to_quality": curve["steps"][places[0]] if places else None,
    }


def sentences(rows: list[Row], best: Row) -> dict[str, str]:
    """Return what was found, in words."""
    found = {"best fixed": f"{best['contender']}, loss {fixed(best['test_loss']['mean'], 3)}"}
    others = [row for row in rows if not row["contender"].startswith("fixed ")]
    for row in others:
        if row["steps_to_quality"] is None:
            text = "mean loss never reached the target"
        else:
            steps = row["steps_to_quality"] / best["steps_to_quality"]
            samples = row["samples_to_quality"] / best["samples_to_quality"]
            text = f"{fixed(steps)} times its steps and {fixed(samples)} times its samples"
        is_open = row["verdict"] == BETTER[0]
        verdict = "inconclusive" if is_open else row["verdict"]
        found[row["contender"]] = f"{text}; last loss {verdict}"
    return {**found, "workers": ONE_WORKER}
