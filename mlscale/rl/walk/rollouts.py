"""Rollouts of a trained policy on scripted commands, for evaluation and report animations.

Actions are the policy's means, so only the initial poses are random. Shape suffixes: N robots.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from mlscale.rl.robots.robot import CONTROL_STEP_S, Robot
from mlscale.rl.robots.terrain import Terrain
from mlscale.rl.walk.gait import GaitMetrics, GaitRecorder
from mlscale.rl.walk.observations import FLAT_LAYOUT, ObservationLayout
from mlscale.rl.walk.robot_batch import RobotBatch
from mlscale.rl.walk.sampling import HostSampler

if TYPE_CHECKING:
    Policy = Callable[[Tensor], Tensor]

SETTLING_TIME_S = 2.0
"""Seconds to wait after the start of a rollout before measuring speeds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VelocityCommand:
    """Velocity command that is held for a fixed duration.

    Attributes:
        text: Caption shown in animations and videos.
        velocity_3: Forward velocity (m/s), leftward velocity (m/s) and yaw rate (rad/s).
        length_s: Duration in seconds.
    """

    text: str
    velocity_3: tuple[float, float, float]
    length_s: float = 4.0

    @property
    def steps(self) -> int:
        """Duration of the command in control steps."""
        return round(self.length_s / CONTROL_STEP_S)


def follow_commands(
    robots: RobotBatch, policy: Policy, commands: Sequence[VelocityCommand]
) -> Iterator[VelocityCommand]:
    """Step the policy through the commands, yielding the active one; falls are not reset."""
    for command in commands:
        robots.commands_N3[:] = torch.tensor(command.velocity_3)
        for _ in range(command.steps):
            with torch.no_grad():
                robots.step(policy(robots.observe()))
            yield command


def spawn_robots(
    robot: Robot,
    num_robots: int,
    slopes: Sequence[float],
    seed: int = 0,
    *,
    layout: ObservationLayout = FLAT_LAYOUT,
    terrain: Terrain | None = None,
    threads: int | None = None,
) -> RobotBatch:
    """Create standing robots with perturbed initial poses, divided evenly among the slopes."""
    robots = RobotBatch(robot, num_robots, threads, layout=layout, terrain=terrain)
    all_N = torch.ones(num_robots, dtype=torch.bool)
    slopes_N = np.repeat(np.asarray(slopes, np.float64), num_robots // len(slopes))
    robots.set_slopes(all_N, torch.from_numpy(slopes_N))
    robots.reset(all_N, HostSampler(np.random.default_rng(seed)) if num_robots > 1 else None)
    robots.refresh()
    return robots


@dataclass(frozen=True, slots=True)
class TrackingStats:
    """Per-robot results of following a velocity command.

    Attributes:
        speed_N: Mean forward speed in m/s after the settling time; NaN for robots that fell.
        tracking_N: Mean velocity tracking reward (at most 1); 0 for robots that fell.
        fell_N: Whether each robot fell.
        gait: Gait of the robots that did not fall; None if all fell.
    """

    speed_N: NDArray[np.float64]
    tracking_N: NDArray[np.float64]
    fell_N: NDArray[np.bool_]
    gait: GaitMetrics | None


def evaluate_tracking(
    robots: RobotBatch, policy: Policy, command: VelocityCommand
) -> TrackingStats:
    """Roll out the policy on a forward command and measure speed, tracking, falls and gait."""
    from mlscale.rl.walk.rewards import compute_tracking_reward

    num = len(robots.commands_N3)
    speed_sum_N = np.zeros(num)
    tracking_N = np.zeros(num)
    fell_N = np.zeros(num, bool)
    first_step = round(SETTLING_TIME_S / CONTROL_STEP_S)
    recorder = GaitRecorder(robots)
    for step, _ in enumerate(follow_commands(robots, policy, [command])):
        fell_N |= robots.fallen_N.numpy()
        if step == first_step - 1:
            robots.on_substep = recorder.record_substep
        if step >= first_step:
            recorder.record_step()
            velocity_N2 = robots.body_frame.velocity_N3[:, :2]
            error_N = (robots.commands_N3[:, :2] - velocity_N2).square().sum(dim=1)
            speed_sum_N += velocity_N2[:, 0].double().numpy()
            tracking_N += compute_tracking_reward(error_N).double().numpy()
    robots.on_substep = None
    num_steps = command.steps - first_step
    return TrackingStats(
        speed_N=np.where(fell_N, np.nan, speed_sum_N / num_steps),
        tracking_N=np.where(fell_N, 0.0, tracking_N / num_steps),
        fell_N=fell_N,
        gait=recorder.compute_metrics(~fell_N),
    )
