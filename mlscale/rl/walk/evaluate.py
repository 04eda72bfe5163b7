"""`mlscale walk eval`: how well a trained robot walks, and on which slopes."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.devices import use_threads
from mlscale.core.report.blocks import Column, SortableTable
from mlscale.core.results import Metric, Result
from mlscale.rl.walk.playing import SETTLE_S, Command, measure, standing
from mlscale.rl.walk.trained import load_trained

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.runs import Run
    from mlscale.rl.robots.robot import Robot
    from mlscale.rl.walk.config import EvalConfig
    from mlscale.rl.walk.playing import Policy

WALK_S, SLOPE_S = 10.0, 8.0
STEEPEST, SLOPE_STEP = 30.0, 2.5
ROBOTS_A_SLOPE = 16
MOST_FALLS, LEAST_SPEED = 0.1, 0.4
"""A slope is managed where no larger share falls, and the others keep this share of the speed."""

Row = dict[str, Any]


def run(config: EvalConfig, run: Run) -> Result:
    """Let robots follow a command on flat ground, then on slopes.

    Raises:
        UserError: The run is no training run, or has no checkpoint yet.
    """
    use_threads()
    trained = load_trained(config.run)
    command = Command(text="", velocity_3=(config.speed, 0, 0), length_s=WALK_S)

    # On flat ground
    run.reporter.progress(0, None, "flat ground")
    walkers = standing(trained.robot, config.robots, [0.0], config.seed)
    measured = measure(walkers, trained.policy, command)
    metrics = {
        "speed": Metric(mean_of(measured.speed_N), "m/s", config.robots),
        "tracking": Metric(float(measured.tracking_N.mean()), "of 1", config.robots),
        "fell": Metric(float(measured.fell_N.mean()), "share of robots", config.robots),
    }

    # On slopes
    rows: list[Row] = []
    if config.slopes:
        run.reporter.progress(0, None, "slopes")
        rows = on_slopes(trained.robot, trained.policy, config.speed, config.seed)
        for name, sign in (("steepest_up", 1), ("steepest_down", -1)):
            metrics[name] = Metric(steepest(rows, sign, config.speed), "degrees", ROBOTS_A_SLOPE)
    protocol = {
        "asked_speed": config.speed,
        "samples": trained.samples,
        "measured": f"from {SETTLE_S:g} to {WALK_S:g} s, on slopes to {SLOPE_S:g} s; no noise",
        "managed_slopes": f"at most {100 * MOST_FALLS:.0f} % fall, the others keep "
        f"{100 * LEAST_SPEED:.0f} % of the speed, and so on all gentler slopes",
    }
    return Result(study=run.study, metrics=metrics, protocol=protocol, tables={"slopes": rows})


def on_slopes(robot: Robot, policy: Policy, speed: float, seed: int) -> list[Row]:
    """Return how robots do on slopes from steep down to steep up."""
    slopes = np.arange(-STEEPEST, STEEPEST + SLOPE_STEP / 2, SLOPE_STEP)
    walkers = standing(robot, ROBOTS_A_SLOPE * len(slopes), np.radians(slopes).tolist(), seed)
    command = Command(text="", velocity_3=(speed, 0, 0), length_s=SLOPE_S)
    measured = measure(walkers, policy, command)
    speeds, fell = (one.reshape(len(slopes), -1) for one in (measured.speed_N, measured.fell_N))
    return [
        {"slope_degrees": float(slope), "speed": mean_of(own), "fell": float(share)}
        for slope, own, share in zip(slopes, speeds, fell.mean(axis=1), strict=True)
    ]


def steepest(rows: Sequence[Row], sign: int, asked: float) -> float:
    """Return the steepest slope managed up (1) or down (-1), in degrees; 0 for none."""
    found = 0.0
    ordered = sorted(rows, key=lambda row: math.fabs(row["slope_degrees"]))
    for row in ordered:
        if sign * row["slope_degrees"] <= 0:
            continue
        if row["fell"] > MOST_FALLS or (row["speed"] or 0) < LEAST_SPEED * asked:
            break
        found = math.fabs(row["slope_degrees"])
    return found


def slopes_table(rows: Sequence[Row]) -> SortableTable:
    """Return a line for each slope."""
    return SortableTable(
        caption="Slopes, uphill above zero.",
        columns=(
            Column("slope, degrees", "number", 1, short="slope, degrees"),
            Column("speed, m/s", "number", 2, short="speed, m/s"),
            Column("fell, %", "percent", 0, short="fell, %"),
        ),
        rows=tuple((row["slope_degrees"], row["speed"], row["fell"]) for row in rows),
    )


def mean_of(values: np.ndarray[Any, Any]) -> float | None:
    """Return the mean of those that are numbers, or None."""
    known = values[np.isfinite(values)]
    return float(known.mean()) if len(known) else None
