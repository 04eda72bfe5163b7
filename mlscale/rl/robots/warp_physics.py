"""GPU physics backend based on MuJoCo Warp, using the same MJCF (requires the `gpu` extra).

States are torch tensors that share device memory with Warp, so no copies are needed. Checkpoints
have the same format as those of `CpuPhysics`, so either backend can resume from the other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor

from mlscale.rl.robots.physics import (
    BASE_BODY_ID,
    CONTACT_FORCE_THRESHOLD_N,
    GRAVITY,
    PER_ROBOT_FIELDS,
    PhysicsBackend,
    RobotStates,
    compute_base_mass_and_inertia,
    copy_selected_rows,
    get_friction_geoms,
)
from mlscale.rl.robots.robot import NUM_FEET
from mlscale.rl.robots.warp_simulation import ContactCapacity, WarpSimulation

if TYPE_CHECKING:
    from mlscale.rl.robots.physics import SubstepHook
    from mlscale.rl.robots.robot import Floats, Robot

MAX_VELOCITY = 1e10
"""Velocities above this value count as divergence, as in MuJoCo."""


class WarpPhysics(PhysicsBackend):
    """GPU physics backend, whose tensors keep their addresses.

    `device` is a CUDA device, or "cpu" for tests (`CpuPhysics` is faster there). `deterministic` is
    passed to `WarpSimulation`.

    Raises:
        UserError: The robot's MJCF uses a feature that MuJoCo Warp does not support.
    """

    def __init__(
        self, robot: Robot, num_robots: int, device: str, *, deterministic: bool = False
    ) -> None:
        self._robot = robot
        self._device = torch.empty(0, device=device).device  # resolves "cuda" to "cuda:N"
        self._simulation = WarpSimulation(
            robot, num_robots, self._device, deterministic=deterministic
        )
        self._tensors = self._simulation.tensors
        self._qpos = self._tensors["qpos"]
        self._qvel = self._tensors["qvel"]
        self._past_overflow = torch.zeros_like(self._tensors["overflow"])
        self._qpos[:] = self._to_tensor(robot.home_19)
        self._start_19 = self._to_tensor(robot.model.qpos0)
        self.states = RobotStates.from_generalized_coordinates(
            self._qpos, self._qvel, self._qpos.new_zeros(num_robots, NUM_FEET, dtype=torch.bool)
        )

    def _to_tensor(self, values: ArrayLike) -> Tensor:
        return torch.as_tensor(np.asarray(values, np.float32)).to(self._device)

    def set_targets(self, targets_N12: Tensor) -> None:
        """Set the joint position targets."""
        self._tensors["ctrl"].copy_(targets_N12)

    def simulate(self, on_substep: SubstepHook | None = None) -> None:
        """Launch one control step."""
        if on_substep is None:
            self._simulation.take_control_step()
            return
        for _ in range(self._robot.substeps):
            before_N12 = self._qpos[:, 7:].clone()
            self._simulation.take_substeps(1)
            on_substep(before_N12, self._qpos[:, 7:].clone())

    def finish_step(self) -> Tensor:
        """Update the contacts, reset the robots that diverged, and return their (N,) mask."""
        overflow_N = self._tensors["overflow"]
        in_bounds_N = self._qvel.abs().amax(dim=1) < MAX_VELOCITY  # also False for NaN
        diverged_N: Tensor = (overflow_N & self._simulation.divergence_flag).bool() | ~in_bounds_N
        self._past_overflow |= overflow_N
        overflow_N.zero_()
        copy_selected_rows(self._qpos, diverged_N, self._start_19)
        for speeds_N18 in (self._qvel, self._tensors["qacc_warmstart"]):
            speeds_N18.masked_fill_(diverged_N[:, None], 0.0)
        self.states.contacts_N4.copy_(self.read_sensors()[:, :NUM_FEET] > CONTACT_FORCE_THRESHOLD_N)
        return diverged_N

    def reset(self, mask_N: Tensor, qpos_N19: Tensor, qvel_N18: Tensor) -> None:
        """Set `qpos` and `qvel` of the selected robots."""
        copy_selected_rows(self._qpos, mask_N, qpos_N19)
        copy_selected_rows(self._qvel, mask_N, qvel_N18)
        self._tensors["qacc_warmstart"].masked_fill_(mask_N[:, None], 0.0)
        self.states.contacts_N4.masked_fill_(mask_N[:, None], False)

    def set_gravity(self, mask_N: Tensor, directions_N3: Tensor) -> None:
        """Set the direction of gravity for the selected robots."""
        copy_selected_rows(self._tensors["opt.gravity"], mask_N, GRAVITY * directions_N3)

    def randomize(self, friction_N: Floats | None, added_mass_N: Floats | None) -> None:
        """Set each robot's friction coefficient and added base mass."""
        if friction_N is not None:
            frictions_N1 = self._to_tensor(friction_N)[:, None]
            self._tensors["geom_friction"][:, get_friction_geoms(self._robot), 0] = frictions_N1
        if added_mass_N is not None:
            mass_N, inertia_N3 = compute_base_mass_and_inertia(self._robot, added_mass_N)
            self._tensors["body_mass"][:, BASE_BODY_ID] = self._to_tensor(mass_N)
            self._tensors["body_inertia"][:, BASE_BODY_ID] = self._to_tensor(inertia_N3)
            self._simulation.update_mass_constants()

    def push(self, mask_N: Tensor, velocity_N2: Tensor) -> None:
        """Add a horizontal velocity to the bases of the selected robots."""
        self._qvel[:, :2].add_(velocity_N2 * mask_N[:, None])

    def set_mocap_positions(self, positions_NB3: Tensor) -> None:
        """Move each robot's mocap bodies."""
        self._tensors["mocap_pos"].copy_(positions_NB3)

    def read_sensors(self) -> Tensor:
        """Return the sensor readings of the last physics substep, as a view of Warp's memory."""
        return self._tensors["sensordata"]

    def list_tensors(self) -> list[Tensor]:
        """Return the tensors that determine the next step."""
        return [*self._tensors.values(), self._past_overflow, self.states.contacts_N4]

    def enlarge_full_buffers(self) -> bool:
        """Double the buffers that have overflowed, and return whether there were any."""
        drops_contacts, drops_rows = self._simulation.find_full_buffers(self._past_overflow)
        if not (drops_contacts or drops_rows):
            return False
        num_contacts, num_rows = self._simulation.capacity
        self._simulation.resize(
            ContactCapacity(
                2 * num_contacts if drops_contacts else num_contacts,
                2 * num_rows if drops_rows else num_rows,
            )
        )
        self._past_overflow.zero_()
        return True

    def state_dict(self) -> dict[str, Tensor]:
        """Return the simulation state, including the solver warm start and per-robot fields."""
        tensors = {name: self._tensors[name].cpu().clone() for name in PER_ROBOT_FIELDS}
        tensors["state"] = self._simulation.get_state()
        tensors["touches"] = self.states.contacts_N4.cpu().clone()
        return tensors

    def load_state_dict(self, tensors: dict[str, Tensor]) -> None:
        """Restore the simulation from the output of `state_dict`."""
        self._simulation.set_state(tensors["state"])
        for name in PER_ROBOT_FIELDS:
            if name in tensors:
                self._tensors[name].copy_(tensors[name])
        if "body_mass" in tensors:
            self._simulation.update_mass_constants()
        self.states.contacts_N4.copy_(tensors["touches"])
