"""`mlscale walk train`: train a locomotion policy with PPO, with exact checkpoint resumption."""

from __future__ import annotations

import time
from typing import Any

import numpy as np
from torch import Tensor

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.resources.devices import (
    DeviceSupport,
    choose_device,
    describe_compute_setup,
    describe_obstacle,
    set_torch_threads,
)
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.training.loop import CheckpointManager, run_training_loop
from mlscale.rl.robots.backends import check_warp
from mlscale.rl.robots.robot import Robot, load_default_robot
from mlscale.rl.walk.config import TrainConfig
from mlscale.rl.walk.evaluate import build_gait_metrics, finite_mean
from mlscale.rl.walk.memory import estimate_training
from mlscale.rl.walk.report import write_report
from mlscale.rl.walk.rollouts import (
    SETTLING_TIME_S,
    VelocityCommand,
    evaluate_tracking,
    spawn_robots,
)
from mlscale.rl.walk.scaling import get_speed_scale, scale_to_robot
from mlscale.rl.walk.terrains import TERRAIN_PROPORTIONS
from mlscale.rl.walk.trained import ROBOT_FILE, TrainedPolicy, load_saved_robot
from mlscale.rl.walk.trainer import PpoTrainer
from mlscale.rl.walk.traversal import (
    STEPPED_TERRAIN_TYPES,
    build_success_metrics,
    evaluate_traversal,
)
from mlscale.rl.walk.warm_start import load_warm_start

NUM_AVERAGED_UPDATES = 10
NUM_TERRAIN_EVAL_ROBOTS = 32
EVAL_STEP_HEIGHT_FRACTION = 0.8
"""Step height of the final evaluation, relative to the top curriculum level: 10 cm by default."""
NUM_EVAL_ROBOTS = 64
EVAL_VELOCITY_COMMAND = VelocityCommand(text="", velocity_3=(0.5, 0, 0), length_s=10.0)


def run(config: TrainConfig, run: Run) -> Result:
    """Train for `config.samples` control steps, resuming from the latest checkpoint if present.

    Raises:
        UserError: The robot file or device is invalid, or the run has already trained for longer.
        WorkFailed: The simulation diverged or the loss became NaN; earlier checkpoints are kept.
    """
    set_torch_threads()
    _select_device(config, run)
    robot = load_robot(config, run)
    config = _adapt_config(config, robot, run)
    source = None
    if config.init_from is not None and not CheckpointManager(run).steps():
        if run.path is not None and config.init_from.resolve() == run.path.resolve():
            raise UserError(
                f"--init-from and --out are the same directory, {run.path}",
                "choose another --out, or omit --init-from and raise --samples to train further",
            )
        source = load_warm_start(config.init_from, config, robot)

    # Round the budget up to a whole number of updates.
    per_update = config.num_envs * config.num_steps_per_env
    last_step = -(-config.samples // per_update) * per_update
    _check_budget(last_step, run)
    if run.device != "cpu":
        run.reporter.progress(
            0, last_step, "compiling physics kernels (first run on this GPU only)"
        )
    trainer = PpoTrainer(config, robot, run.log, config.threads, run.device)
    if source is not None:
        trainer.warm_start(source)
    if config.learn.symmetric and not trainer.is_symmetric:
        run.reporter.note(
            "training without the left-right symmetry constraint, because the robot, the height "
            "scan grid or the --init-from policy is not symmetric"
        )
    reporting = ProgressReportingTrainer(trainer, run, last_step)
    try:
        run_training_loop(
            reporting, run, last_step, every_s=config.checkpoint_every_s, unit="sample"
        )
    except WorkFailed as error:
        error.partial = build_train_result(config, run, robot, "failed", reporting.cpu_s())
        write_report(run, error.partial, robot, trainer.policy(), config)
        raise
    except KeyboardInterrupt:
        partial = build_train_result(config, run, robot, "interrupted", reporting.cpu_s())
        write_report(run, partial, robot, trainer.policy(), config)
        raise
    cpu_s = reporting.cpu_s()

    policy = trainer.policy()
    trained = TrainedPolicy(config, trainer.step, robot, policy, trainer.networks.critic)
    metrics = evaluate_final_policy(trained)
    result = build_train_result(config, run, robot, "complete", cpu_s, metrics)
    write_report(run, result, robot, policy, config)
    return result


def evaluate_final_policy(trained: TrainedPolicy) -> dict[str, Metric]:
    """Evaluate a few robots without exploration noise, on flat ground and the training terrains."""
    config = trained.config
    robots = spawn_robots(
        trained.robot, NUM_EVAL_ROBOTS, [0.0], layout=trained.layout, threads=config.threads
    )
    stats = evaluate_tracking(robots, trained.policy, EVAL_VELOCITY_COMMAND)
    gait_metrics = build_gait_metrics(stats.gait, int((~stats.fell_N).sum()))
    rows = [
        evaluate_traversal(
            trained,
            terrain_type,
            EVAL_STEP_HEIGHT_FRACTION * config.ground.max_step_height,
            num_robots=NUM_TERRAIN_EVAL_ROBOTS,
            speed=EVAL_VELOCITY_COMMAND.velocity_3[0],
            seed=0,
            threads=config.threads,
        )
        for terrain_type in STEPPED_TERRAIN_TYPES
        if terrain_type in TERRAIN_PROPORTIONS[config.terrain]
    ]
    return {
        "speed_at_0.5": Metric(finite_mean(stats.speed_N), "m/s", NUM_EVAL_ROBOTS),
        "fell": Metric(float(stats.fell_N.sum()), f"of {NUM_EVAL_ROBOTS} in 10 s", NUM_EVAL_ROBOTS),
        "foot_clearance": gait_metrics["foot_clearance"],
        **build_success_metrics(rows),
    }


def _adapt_config(config: TrainConfig, robot: Robot, run: Run) -> TrainConfig:
    """Scale the config to the robot, and note how the robot was imported and scaled."""
    for difference in robot.differences:
        run.reporter.note(f"robot import: {difference}")
    config = scale_to_robot(config, robot)
    if config.robot_size != 1:
        run.note(
            f"the robot is {config.robot_size:g} times the built-in size, so the default terrain "
            f"scales by that factor, and commanded speeds by {get_speed_scale(config):.2f}"
        )
    return config


def _select_device(config: TrainConfig, run: Run) -> None:
    """Choose and announce the device, and check that the training run fits on it."""
    support = DeviceSupport(mps=False, check_gpu=check_warp)
    run.device, obstacle = choose_device(config.device, support=support)
    run.reporter.note(describe_compute_setup("float32", run.device))
    if obstacle:
        run.note(describe_obstacle(obstacle))
    check_sizes(config, lambda sizes: estimate_training(sizes, run.device, sizes.threads))


def load_robot(config: TrainConfig, run: Run) -> Robot:
    """Load the run's robot, saving its MJCF in the run directory for later commands."""
    if run.path is not None and CheckpointManager(run).steps():
        return load_saved_robot(run.path)
    robot = load_default_robot()
    if config.robot is not None:
        from mlscale.rl.robots.importer.actuators import PdGains
        from mlscale.rl.robots.prepare import prepare_robot

        gains = PdGains(stiffness=config.stiffness, damping=config.damping)
        robot = prepare_robot(
            config.robot,
            feet=config.feet,
            gains=gains,
            home_pose=config.home_pose,
            forward_axis=config.forward_axis,
        )
    run.write(ROBOT_FILE, robot.xml)
    return robot


def _check_budget(last_step: int, run: Run) -> None:
    steps = CheckpointManager(run).steps()
    if steps and steps[-1] > last_step:
        raise UserError(
            f"{run.path} has already been trained for {steps[-1]:,} samples",
            "set --samples to at least that number, or choose another directory with --out DIR",
        )


class ProgressReportingTrainer:
    """Trainer wrapper that reports progress and tracks CPU time across resumes."""

    def __init__(self, trainer: PpoTrainer, run: Run, last_step: int) -> None:
        self._trainer = trainer
        self._run = run
        self._last_step = last_step
        self._previous_cpu_s = 0.0
        self._start_time_s = time.process_time()

    @property
    def step(self) -> int:
        """Number of samples collected so far."""
        return self._trainer.step

    def cpu_s(self) -> float:
        """Return the total CPU seconds spent on training, including time before a resume."""
        return self._previous_cpu_s + time.process_time() - self._start_time_s

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the trainer's checkpoint state plus the elapsed CPU time."""
        tensors, state = self._trainer.state_dict()
        return tensors, {**state, "cpu_s": self.cpu_s()}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the trainer and the elapsed CPU time from a checkpoint."""
        self._trainer.load_state_dict(tensors, state)
        self._previous_cpu_s = float(state["cpu_s"])
        self._start_time_s = time.process_time()

    def advance(self) -> None:
        """Run one rollout and PPO update, then report progress."""
        self._trainer.advance()
        last = self._run.records[-1]
        text = (
            f"{self._trainer.samples_per_s():,.0f} steps/s, tracking {last['tracking']:.2f}, "
            f"{last['falls']:.2g} falls per 10 s"
        )
        for name in ("slope_level", "terrain_level"):
            if name in last:
                text += f", level {last[name]:.1f}"
        self._run.reporter.progress(self.step, self._last_step, text)


def build_train_result(
    config: TrainConfig,
    run: Run,
    robot: Robot,
    status: RunStatus,
    cpu_s: float,
    metrics: dict[str, Metric] | None = None,
) -> Result:
    """Build the run's result from its last log records and the final evaluation metrics."""
    last = run.records[-NUM_AVERAGED_UPDATES:]
    averages = {}
    units = {
        "tracking": "reward (max 1), with exploration noise",
        "slope_level": "level (max 10)",
        "terrain_level": "level (max 10)",
    }
    for name, unit in units.items():
        values = [record[name] for record in last if record.get(name) is not None]
        if values:
            averages[name] = Metric(float(np.mean(values)), unit, len(values))
    protocol: dict[str, Any] = {
        "robot": str(config.robot or "built-in"),
        "weight_kg": round(robot.mass, 2),
        "samples": run.records[-1]["step"] if run.records else 0,
        "num_envs_x_steps": f"{config.num_envs} x {config.num_steps_per_env}",
        "cpu_s": round(cpu_s, 1),
        "speeds": f"measured without action noise, after the first {SETTLING_TIME_S:g} s",
    }
    if config.terrain != "flat":
        protocol["terrain"] = config.terrain
    if config.robot_size not in (None, 1):
        protocol["robot_size"] = config.robot_size
    if robot.differences:
        protocol["robot_differences"] = list(robot.differences)
    return Result(
        study=run.study, metrics={**averages, **(metrics or {})}, protocol=protocol, status=status
    )
