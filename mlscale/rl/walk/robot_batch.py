"""Observation and action interface between a policy and a batch of simulated robots.

An `ObservationLayout` determines the observations. An action is each joint's target offset from the
standing pose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor

from mlscale.rl.robots.backends import make_physics
from mlscale.rl.robots.kinematics import FootKinematics, rotate_about_z
from mlscale.rl.robots.observations import (
    BodyFrameState,
    compute_body_frame_state,
    has_fallen,
    scan_heights,
)
from mlscale.rl.robots.physics import GRAVITY, compute_gravity_direction, copy_selected_rows
from mlscale.rl.robots.terrain import Terrain
from mlscale.rl.robots.terrain_boxes import TerrainBoxes
from mlscale.rl.robots.terrain_model import GaitSensors, build_simulated_robot, parse_gait_sensors
from mlscale.rl.walk.observations import (
    FLAT_LAYOUT,
    MAX_OBSERVATION,
    MAX_SCAN_HEIGHT_M,
    ObservationLayout,
)
from mlscale.rl.walk.terrains import MAX_START_OFFSET_M

if TYPE_CHECKING:
    from mlscale.rl.robots.physics import SubstepHook
    from mlscale.rl.robots.robot import Robot
    from mlscale.rl.walk.sampling import MaskedSampler

ACTION_SCALE = 0.3
"""Joint target offset per unit of action, in radians."""
MAX_ACTION = 5.0
GROUND_SAMPLE_OFFSETS = ((-0.5, 0.0), (0.5, 0.0), (0.0, -0.5), (0.0, 0.5))
"""Points around the base, in standing heights, whose mean height is the ground level."""


class RobotBatch:
    """Batch of simulated robots that produces observations and applies policy actions.

    `threads` is the number of CPU physics threads (None uses all cores). `device` is "cpu" or a
    CUDA device, and also selects the physics backend. Without `terrain`, the ground is a plane.

    `refresh` replaces `body_frame`, `base_height_N` and `fallen_N`. All other tensors are updated
    in place, so that a CUDA graph can capture `begin_step`, `finish_step` and the resets.

    Attributes:
        commands_N3: Commanded forward velocity, leftward velocity and yaw rate.
        actions_N12: Most recent actions.
        body_frame: Current velocities and gravity in the body frame.
        feet_N42: World-frame (x, y) positions of the feet; updated only on terrain.
        base_height_N: Current height of the base above the ground around it.
        fallen_N: Whether each robot has fallen or its simulation has diverged.
        diverged_N: Whether each robot's simulation has diverged.
        on_substep: Passed to `PhysicsBackend.step`.
    """

    def __init__(
        self,
        robot: Robot,
        num_robots: int,
        threads: int | None = None,
        device: str = "cpu",
        *,
        layout: ObservationLayout = FLAT_LAYOUT,
        terrain: Terrain | None = None,
    ) -> None:
        self.robot = robot
        self.device = device
        self.layout = layout
        self.terrain = terrain
        self.on_substep: SubstepHook | None = None
        simulated_robot = build_simulated_robot(robot, terrain.shape if terrain else None)
        self.physics = make_physics(simulated_robot, num_robots, device, threads)
        terms = layout.terms
        self._scales_D = self._to_tensor([scale for term in terms for scale in term.element_scales])
        self._noises_D = self._to_tensor([term.noise for term in terms for _ in range(term.size)])
        self._scan_points_P2 = None
        if layout.scan_points_P2 is not None:
            self._scan_points_P2 = self._to_tensor(layout.scan_points_P2)
        self._boxes = TerrainBoxes(robot, terrain) if terrain else None
        self._kinematics = FootKinematics(robot, device)
        self._home_19 = torch.tensor(robot.home_19, device=device)
        home_feet_142 = self._kinematics.compute_positions(self._home_19[None])[:, :, :2]
        self.feet_N42 = home_feet_142.float().repeat(num_robots, 1, 1)
        self.standing_height = float(robot.home_19[2])
        self._ground_offsets_P2 = self.standing_height * self._to_tensor(GROUND_SAMPLE_OFFSETS)
        self._foot_radius_4 = torch.tensor(robot.foot_radius_4, device=device)
        self._home_12, self._stiffness_12, self._damping_12, self._torque_12 = (
            self._to_tensor(array)
            for array in (robot.home_12, robot.stiffness_12, robot.damping_12, robot.torque_12)
        )
        is_limited_12 = robot.model.actuator_ctrllimited.astype(bool)
        ranges = np.where(is_limited_12, robot.model.actuator_ctrlrange.T, [[-np.inf], [np.inf]])
        self._min_target_12, self._max_target_12 = self._to_tensor(ranges)
        self._weight_times_height = robot.mass * GRAVITY * self.standing_height
        self.commands_N3 = torch.zeros(num_robots, 3, device=device)
        self.actions_N12 = torch.zeros(num_robots, 12, device=device)
        self.gravity_N3 = torch.tensor([0.0, 0.0, -1.0], device=device).repeat(num_robots, 1)
        self.diverged_N = torch.zeros(num_robots, dtype=torch.bool, device=device)
        self.refresh()

    def _to_tensor(self, values: ArrayLike) -> Tensor:
        return torch.from_numpy(np.array(values, np.float32)).to(self.device)

    def refresh(self) -> None:
        """Recompute the body-frame state, base heights and fall flags, e.g. after a reset."""
        states = self.physics.states
        self.body_frame: BodyFrameState = compute_body_frame_state(states, self.gravity_N3)
        ground_N: Tensor | float = 0.0
        if self.terrain is not None:
            points_NP2 = states.position_N3[:, None, :2] + self._ground_offsets_P2
            ground_N = self.terrain.get_heights(*points_NP2.unbind(dim=2)).mean(dim=1)
        self.base_height_N = states.position_N3[:, 2] - ground_N
        self.fallen_N = (
            has_fallen(states, self.body_frame, ground_N + self.robot.fallen_height)
            | self.diverged_N
        )

    def step(self, actions_N12: Tensor) -> None:
        """Apply clipped actions and advance one control step."""
        self.begin_step(actions_N12)
        self.physics.simulate(self.on_substep)
        self.finish_step()

    def begin_step(self, actions_N12: Tensor) -> None:
        """Run the part of `step` that precedes the physics."""
        self.actions_N12.copy_(actions_N12.detach().clamp(-MAX_ACTION, MAX_ACTION))
        if self._boxes is not None:
            base_N2 = self.physics.states.position_N3[:, :2]
            self.physics.set_mocap_positions(self._boxes.compute_positions(base_N2, self.feet_N42))
        self.physics.set_targets(self._targets())

    def finish_step(self) -> None:
        """Run the part of `step` that follows the physics."""
        self.diverged_N.copy_(self.physics.finish_step())
        if self._boxes is not None:
            self.feet_N42.copy_(self.read_gait_sensors().foot_positions_N43[:, :, :2])
        self.refresh()

    def read_gait_sensors(self) -> GaitSensors:
        """Return the foot kinematics and collisions of the last step; a reset invalidates them."""
        return parse_gait_sensors(self.physics.read_sensors())

    def compute_foot_heights(self, positions_N43: Tensor) -> Tensor:
        """Return the (N, 4) heights of the soles above the ground, given the foot centers."""
        heights_N4 = positions_N43[:, :, 2] - self._foot_radius_4.float()
        if self.terrain is None:
            return heights_N4
        return heights_N4 - self.terrain.get_heights(positions_N43[:, :, 0], positions_N43[:, :, 1])

    def _targets(self) -> Tensor:
        return self._home_12 + ACTION_SCALE * self.actions_N12

    def compute_pd_torques(self, joints_N12: Tensor, joint_velocities_N12: Tensor) -> Tensor:
        """Compute the (N, 12) torques, in N m, that the current action gives in a joint state."""
        targets_N12 = self._targets().clamp(self._min_target_12, self._max_target_12)
        torques_N12 = self._stiffness_12 * (targets_N12 - joints_N12)
        torques_N12 = torques_N12 - self._damping_12 * joint_velocities_N12
        return torques_N12.clamp(-self._torque_12, self._torque_12)

    def torques(self) -> Tensor:
        """Compute the (N, 12) PD torques, normalized by the robot's weight times its height."""
        states = self.physics.states
        torques_N12 = self.compute_pd_torques(states.joints_N12, states.joint_velocities_N12)
        return torques_N12 / self._weight_times_height

    def observe(self) -> Tensor:
        """Build the actor's scaled observations, without sensor noise."""
        return self.layout.select_actor_observations(self.observe_all())

    def observe_all(self, noise_generator: torch.Generator | None = None) -> Tensor:
        """Build all scaled (N, D) observations, adding sensor noise if a generator is given."""
        states = self.physics.states
        body = self.body_frame
        terms = [
            body.velocity_N3,
            body.angular_velocity_N3,
            body.gravity_N3,
            self.commands_N3,
            states.joints_N12 - self._home_12,
            states.joint_velocities_N12,
            self.actions_N12,
        ]
        if self._scan_points_P2 is not None:
            heights_NP = scan_heights(states, self.gravity_N3, self._scan_points_P2, self.terrain)
            errors_NP = heights_NP.sub_(self.standing_height)
            terms.append(errors_NP.clamp_(-MAX_SCAN_HEIGHT_M, MAX_SCAN_HEIGHT_M))
        raw_ND = torch.cat(terms, dim=1)
        if noise_generator is not None:
            uniform_ND = torch.rand(raw_ND.shape, generator=noise_generator, device=self.device)
            raw_ND = raw_ND + self._noises_D * (2 * uniform_ND - 1)
        scaled_ND = self._scales_D * raw_ND
        return scaled_ND.nan_to_num_().clamp_(-MAX_OBSERVATION, MAX_OBSERVATION)

    def reset(self, mask_N: Tensor, sampler: MaskedSampler | None = None) -> None:
        """Reset the selected robots to the standing pose, randomly perturbed if given a sampler.

        On terrain, the start position and the heading are random too, and the base is raised until
        no foot is below the start platform.
        """
        qpos_N19 = self._home_19.repeat(len(mask_N), 1)
        qvel_N18 = qpos_N19.new_zeros(len(mask_N), 18)
        if sampler is not None:
            qpos_N19[:, 7:].mul_(sampler.sample_uniform(mask_N, 0.7, 1.3, 12))
            qvel_N18[:, :6] = sampler.sample_uniform(mask_N, -0.3, 0.3, 6)
        if self.terrain is not None:
            if sampler is not None:
                qpos_N19[:, :2] = MAX_START_OFFSET_M * sampler.sample_uniform(mask_N, -1, 1, 2)
                headings_N = sampler.sample_uniform(mask_N, -np.pi, np.pi)
                qpos_N19[:, 3:7] = rotate_about_z(qpos_N19[:, 3:7], headings_N)
            feet_N43 = self._kinematics.compute_positions(qpos_N19)
            copy_selected_rows(self.feet_N42, mask_N, feet_N43[:, :, :2])
            if sampler is not None:
                soles_N4 = feet_N43[:, :, 2] - self._foot_radius_4
                qpos_N19[:, 2].sub_(soles_N4.amin(dim=1).clamp(max=0))
        self.physics.reset(mask_N, qpos_N19, qvel_N18)
        self.actions_N12.masked_fill_(mask_N[:, None], 0)
        self.diverged_N.masked_fill_(mask_N, False)

    def set_slopes(self, mask_N: Tensor, slopes_N: Tensor) -> None:
        """Put the selected robots on slopes, in radians, uphill along x."""
        directions_N3 = compute_gravity_direction(slopes_N)
        self.physics.set_gravity(mask_N, directions_N3)
        copy_selected_rows(self.gravity_N3, mask_N, directions_N3)
