"""`mlscale walk train`: many robots learn to walk, with checkpoints to resume from exactly."""

from __future__ import annotations

import importlib.util
import time
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.devices import choice_in_words, resolve_device, use_threads
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.training.loop import Checkpoints, train
from mlscale.rl.robots.robot import own_robot
from mlscale.rl.walk.evaluate import mean_of
from mlscale.rl.walk.playing import SETTLE_S, Command, measure, standing
from mlscale.rl.walk.report import write_report
from mlscale.rl.walk.trained import ROBOT_FILE, stored_robot
from mlscale.rl.walk.trainer import Trainer

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.robots.robot import Robot
    from mlscale.rl.walk.config import TrainConfig

LAST_UPDATES = 10
CHECK_ROBOTS, CHECK = 64, Command(text="", velocity_3=(0.5, 0, 0), length_s=10.0)


def run(config: TrainConfig, run: Run) -> Result:
    """Train up to `config.samples`, from the last checkpoint where there is one.

    Raises:
        UserError: The robot's file or the device is not usable, or the run was trained for longer
            already.
        WorkFailed: The physics diverged or a loss became NaN; earlier checkpoints are kept.
    """
    use_threads()
    run.device = device_for(config.device)
    robot = load_robot(config, run)

    # Train, from the last checkpoint where there is one
    per_update = config.robots * config.steps
    last_step = -(-config.samples // per_update) * per_update
    _check_budget(last_step, run)
    if run.device != "cpu":
        run.reporter.progress(0, last_step, "compiling the physics, if it is new to this GPU")
    trainer = Trainer(config, robot, run.log, config.threads, run.device)
    run.reporter.note(choice_in_words("float32", run.device))
    reported = Reported(trainer, run, last_step)
    try:
        train(reported, run, last_step, every_s=config.checkpoint_every_s, unit="sample")
    except WorkFailed as error:
        error.partial = result_of(config, run, robot, "failed", reported.cpu_s())
        write_report(run, error.partial, robot, trainer.policy(), config)
        raise
    except KeyboardInterrupt:
        partial = result_of(config, run, robot, "interrupted", reported.cpu_s())
        write_report(run, partial, robot, trainer.policy(), config)
        raise
    cpu_s = reported.cpu_s()

    # See how it walks
    policy = trainer.policy()
    measured = measure(standing(robot, CHECK_ROBOTS, [0.0]), policy, CHECK)
    metrics = {
        "speed_at_0.5": Metric(mean_of(measured.speed_N), "m/s", CHECK_ROBOTS),
        "fell": Metric(float(measured.fell_N.sum()), f"of {CHECK_ROBOTS} in 10 s", CHECK_ROBOTS),
    }
    result = result_of(config, run, robot, "complete", cpu_s, metrics)
    write_report(run, result, robot, policy, config)
    return result


def device_for(name: str) -> str:
    """Return where robots move and learn; "auto" takes a GPU if there is one and the extra for it.

    Raises:
        UserError: The device is not one here, or the extra is missing.
    """
    device = resolve_device(name)
    has_engine = importlib.util.find_spec("mujoco_warp") is not None
    if name == "auto":
        return device if device == "cuda" and has_engine else "cpu"
    if device != "cpu" and not has_engine:
        raise UserError("robots on a GPU need the extra 'gpu'", "pip install 'mlscale[gpu]'")
    return device


def load_robot(config: TrainConfig, run: Run) -> Robot:
    """Return the robot of a training run, and keep its file there: later commands need no other."""
    if run.path is not None and Checkpoints(run).steps():
        return stored_robot(run.path)
    robot = own_robot()
    if config.robot is not None:
        from mlscale.rl.robots.prepare import Gains, prepare_robot

        gains = Gains(stiffness=config.stiffness, damping=config.damping)
        robot = prepare_robot(config.robot, feet=config.feet, gains=gains)
    run.write(ROBOT_FILE, robot.xml)
    return robot


def _check_budget(last_step: int, run: Run) -> None:
    steps = Checkpoints(run).steps()
    if steps and steps[-1] > last_step:
        raise UserError(
            f"{run.path} has been trained for {steps[-1]:,} samples already",
            "ask for at least as many, or choose another directory with --out DIR",
        )


class Reported:
    """A trainer that says how far and how fast it is, and how the robots do."""

    def __init__(self, trainer: Trainer, run: Run, last_step: int) -> None:
        self._trainer, self._run, self._last_step = trainer, run, last_step
        self._earlier_s, self._began_s = 0.0, time.process_time()

    @property
    def step(self) -> int:
        """Samples so far."""
        return self._trainer.step

    def cpu_s(self) -> float:
        """Return the CPU time of the training so far, that before it was resumed too."""
        return self._earlier_s + time.process_time() - self._began_s

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return everything that going on from here needs."""
        tensors, state = self._trainer.saved()
        return tensors, {**state, "cpu_s": self.cpu_s()}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        self._trainer.load(tensors, state)
        self._earlier_s, self._began_s = float(state["cpu_s"]), time.process_time()

    def advance(self) -> None:
        """Take the steps of an update and learn from them."""
        self._trainer.advance()
        last = self._run.records[-1]
        text = (
            f"{self._trainer.samples_per_s():,.0f} steps/s, tracking {last['tracking']:.2f}, "
            f"falls {last['falls']:.2g} in 10 s"
        )
        if "slope_level" in last:
            text += f", slope level {last['slope_level']:.1f}"
        self._run.reporter.progress(self.step, self._last_step, text)


def result_of(
    config: TrainConfig,
    run: Run,
    robot: Robot,
    status: Status,
    cpu_s: float,
    metrics: dict[str, Metric] | None = None,
) -> Result:
    """Return the result of what was recorded, with what was measured after it."""
    last = run.records[-LAST_UPDATES:]
    found = {}
    for name, unit in {"tracking": "of 1, exploring", "slope_level": "of 10"}.items():
        values = [record[name] for record in last if record.get(name) is not None]
        if values:
            found[name] = Metric(float(np.mean(values)), unit, len(values))
    protocol: dict[str, Any] = {
        "robot": str(config.robot or "mlscale's own"),
        "weight_kg": round(robot.mass, 2),
        "samples": run.records[-1]["step"] if run.records else 0,
        "robots_x_steps": f"{config.robots} x {config.steps}",
        "cpu_s": round(cpu_s, 1),
        "speeds": f"without noise on actions, from {SETTLE_S:g} s on",
    }
    return Result(
        study=run.study, metrics={**found, **(metrics or {})}, protocol=protocol, status=status
    )
