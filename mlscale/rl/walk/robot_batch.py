"""Observation and action interface between a policy and a batch of simulated robots.

An observation has 48 values, ordered as in `OBSERVATION_TERMS`. An action is each joint's target
offset from the standing pose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from mlscale.rl.robots.backends import make_physics
from mlscale.rl.robots.observations import compute_body_frame_state, has_fallen
from mlscale.rl.robots.physics import GRAVITY, compute_gravity_direction

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.robots.observations import BodyFrameState
    from mlscale.rl.robots.robot import Robot

ACTION_SCALE = 0.3
"""Joint target offset per unit of action, in radians."""
MAX_ACTION = 5.0
MAX_OBSERVATION = 20.0


class ObservationTerm(NamedTuple):
    """One named slice of the observation vector."""

    name: str
    """Name of the term in mjlab's exported policy metadata."""
    size: int
    scales: tuple[float, ...]
    """Scale applied before the policy: a single value, or one per element."""
    noise: float
    """Maximum magnitude of the uniform sensor noise, before scaling."""


OBSERVATION_TERMS = (
    ObservationTerm("base_lin_vel", 3, (2.0,), 0.1),
    ObservationTerm("base_ang_vel", 3, (0.25,), 0.2),
    ObservationTerm("projected_gravity", 3, (1.0,), 0.05),
    ObservationTerm("command", 3, (2.0, 2.0, 0.25), 0.0),
    ObservationTerm("joint_pos", 12, (1.0,), 0.01),
    ObservationTerm("joint_vel", 12, (0.05,), 1.5),
    ObservationTerm("actions", 12, (1.0,), 0.0),
)
NUM_OBSERVATIONS = sum(part.size for part in OBSERVATION_TERMS)


def get_observation_scales() -> list[float]:
    """Return the scale of each of the 48 observation values."""
    return [
        scale
        for term in OBSERVATION_TERMS
        for scale in (term.scales * term.size if len(term.scales) == 1 else term.scales)
    ]


def get_observation_noise_scales() -> list[float]:
    """Return the maximum sensor noise of each of the 48 observation values, before scaling."""
    return [term.noise for term in OBSERVATION_TERMS for _ in range(term.size)]


class RobotBatch:
    """Batch of simulated robots that produces observations and applies policy actions.

    `threads` is the number of CPU physics threads (None uses all cores). `device` is "cpu" or a
    CUDA device, and also selects the physics backend.

    Attributes:
        commands_N3: Commanded forward velocity, leftward velocity and yaw rate.
        actions_N12: Most recent actions.
        body_frame: Current velocities and gravity in the body frame.
        fallen_N: Whether each robot has fallen or its simulation has diverged.
        diverged_N: Whether each robot's simulation has diverged.
    """

    def __init__(
        self, robot: Robot, num_robots: int, threads: int | None = None, device: str = "cpu"
    ) -> None:
        import torch

        self.robot, self.device = robot, device
        self.physics = make_physics(robot, num_robots, device, threads)
        self._scales_48 = torch.tensor(get_observation_scales(), device=device)
        self._noises_48 = torch.tensor(get_observation_noise_scales(), device=device)
        self._home_12, self._stiffness_12, self._damping_12, self._torque_12 = (
            torch.from_numpy(array).float().to(device)
            for array in (robot.home_12, robot.stiffness_12, robot.damping_12, robot.torque_12)
        )
        self._weight_times_height = robot.mass * GRAVITY * float(robot.home_19[2])
        self.commands_N3 = torch.zeros(num_robots, 3, device=device)
        self.actions_N12 = torch.zeros(num_robots, 12, device=device)
        self.gravity_N3 = torch.tensor([0.0, 0.0, -1.0], device=device).repeat(num_robots, 1)
        self.diverged_N = torch.zeros(num_robots, dtype=torch.bool, device=device)
        self.refresh()

    def refresh(self) -> None:
        """Recompute the body-frame state and fall flags, e.g. after a reset."""
        states = self.physics.states
        self.body_frame: BodyFrameState = compute_body_frame_state(states, self.gravity_N3)
        self.fallen_N = (
            has_fallen(states, self.body_frame, self.robot.fallen_height) | self.diverged_N
        )

    def step(self, actions_N12: Tensor) -> None:
        """Apply clipped actions and advance one control step."""
        self.actions_N12 = actions_N12.clamp(-MAX_ACTION, MAX_ACTION)
        self.diverged_N = self.physics.step(self._targets())
        self.refresh()

    def _targets(self) -> Tensor:
        return self._home_12 + ACTION_SCALE * self.actions_N12

    def torques(self) -> Tensor:
        """Compute the (N, 12) PD torques, normalized by the robot's weight times its height."""
        states = self.physics.states
        torques_N12 = self._stiffness_12 * (self._targets() - states.joints_N12)
        torques_N12 = torques_N12 - self._damping_12 * states.joint_velocities_N12
        limited_N12 = torques_N12.clamp(-self._torque_12, self._torque_12)
        return limited_N12 / self._weight_times_height

    def observe(self, noise_generator: torch.Generator | None = None) -> Tensor:
        """Build the scaled (N, 48) observations, adding sensor noise if a generator is given."""
        import torch

        states, body = self.physics.states, self.body_frame
        raw_N48 = torch.cat(
            [
                body.velocity_N3,
                body.angular_velocity_N3,
                body.gravity_N3,
                self.commands_N3,
                states.joints_N12 - self._home_12,
                states.joint_velocities_N12,
                self.actions_N12,
            ],
            dim=1,
        )
        if noise_generator is not None:
            uniform_N48 = torch.rand(raw_N48.shape, generator=noise_generator, device=self.device)
            errors_N48 = 2 * uniform_N48 - 1
            raw_N48 = raw_N48 + self._noises_48 * errors_N48
        scaled_N48 = self._scales_48 * raw_N48
        return scaled_N48.nan_to_num_().clamp_(-MAX_OBSERVATION, MAX_OBSERVATION)

    def reset(self, ids_K: NDArray[np.int64], rng: np.random.Generator | None = None) -> None:
        """Reset the given robots to the standing pose, randomly perturbed if `rng` is given."""
        if len(ids_K) == 0:
            return
        qpos_K19 = np.repeat(self.robot.home_19[None], len(ids_K), axis=0)
        qvel_K18 = np.zeros((len(ids_K), 18))
        if rng is not None:
            qpos_K19[:, 7:] *= rng.uniform(0.7, 1.3, (len(ids_K), 12))
            qvel_K18[:, :6] = rng.uniform(-0.3, 0.3, (len(ids_K), 6))
        self.physics.reset(ids_K, qpos_K19, qvel_K18)
        index_K = self.to_index_tensor(ids_K)
        self.actions_N12[index_K] = 0
        self.diverged_N[index_K] = False

    def set_slopes(self, ids_K: NDArray[np.int64], slopes_K: NDArray[np.float64]) -> None:
        """Put the given robots on slopes, in radians, uphill along x."""
        import torch

        self.physics.set_slopes(ids_K, slopes_K)
        gravity_K3 = torch.from_numpy(compute_gravity_direction(slopes_K)).float()
        self.gravity_N3[self.to_index_tensor(ids_K)] = gravity_K3.to(self.device)

    def to_index_tensor(self, ids_K: NDArray[np.int64]) -> Tensor:
        """Convert NumPy robot indices to an index tensor on the simulation device."""
        import torch

        return torch.from_numpy(ids_K).to(self.device)
