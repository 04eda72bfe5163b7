"""Batched physics for independent robots: the backend interface and the MuJoCo CPU backend.

    physics = make_physics(load_default_robot(), num_robots=512, device="cpu")
    physics.reset(mask_N, home_19, zeros_18)             # the selected robots stand still
    diverged_N = physics.step(targets_N12)               # one control step of 0.02 s
    physics.states.joints_N12                            # float32 tensors on that device

On the CPU, each robot's trajectory is bitwise identical to simulating it alone, for any number of
threads. `state_dict` captures the full state, so a restored simulation continues exactly.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.core.resources.limits import count_usable_cpus
from mlscale.rl.robots.robot import NUM_FEET

if TYPE_CHECKING:
    from mlscale.rl.robots.robot import Floats, Robot

    SubstepHook = Callable[[Tensor, Tensor], None]

GRAVITY = 9.81
CONTACT_FORCE_THRESHOLD_N = 1.0
BASE_BODY_ID = 1
"""MuJoCo body index of the robot's base, the first body after the world."""
PER_ROBOT_FIELDS = ("opt.gravity", "geom_friction", "body_mass", "body_inertia")
"""MuJoCo model fields that may differ between robots (slopes and domain randomization)."""


class RobotStates(NamedTuple):
    """Poses, velocities and foot contacts of all robots; the next step may overwrite them."""

    position_N3: Tensor
    quaternion_N4: Tensor
    joints_N12: Tensor
    velocity_N3: Tensor
    """Linear velocity of the base, in the world frame."""
    angular_velocity_N3: Tensor
    """Angular velocity of the base, in the body frame."""
    joint_velocities_N12: Tensor
    contacts_N4: Tensor
    """Whether each foot touches the ground."""

    @classmethod
    def from_generalized_coordinates(
        cls, qpos_N19: Tensor, qvel_N18: Tensor, contacts_N4: Tensor
    ) -> RobotStates:
        """Return the states as views of MuJoCo's `qpos` and `qvel`."""
        return cls(
            position_N3=qpos_N19[:, :3],
            quaternion_N4=qpos_N19[:, 3:7],
            joints_N12=qpos_N19[:, 7:],
            velocity_N3=qvel_N18[:, :3],
            angular_velocity_N3=qvel_N18[:, 3:6],
            joint_velocities_N12=qvel_N18[:, 6:],
            contacts_N4=contacts_N4,
        )

    def qpos(self) -> Tensor:
        """Return the (N, 19) generalized positions in MuJoCo's `qpos` layout."""
        return torch.cat([self.position_N3, self.quaternion_N4, self.joints_N12], dim=1)


class PhysicsBackend(Protocol):
    """Interface of a physics engine that steps a batch of independent robots.

    A boolean `mask_N` selects robots, and the values for them broadcast to a row per robot. On a
    GPU, a CUDA graph can capture every method that takes or returns a tensor, except for `step`.

    Attributes:
        states: Robot states after the most recent step.
    """

    states: RobotStates

    def step(self, targets_N12: Tensor, on_substep: SubstepHook | None = None) -> Tensor:
        """Advance one control step with the given joint position targets.

        Args:
            targets_N12: The joint position targets.
            on_substep: Receives the joint positions before and after each physics step. This is
                slower, and does not change the simulation.

        Returns:
            (N,) mask of robots whose simulation diverged and that must be reset.
        """
        self.set_targets(targets_N12)
        self.simulate(on_substep)
        return self.finish_step()

    def set_targets(self, targets_N12: Tensor) -> None:
        """Set the joint position targets, which is the first part of `step`."""

    def simulate(self, on_substep: SubstepHook | None = None) -> None:
        """Run the physics engine, which is the second part of `step`."""

    def finish_step(self) -> Tensor:
        """Update `states` and return the mask of diverged robots, which completes `step`."""

    def reset(self, mask_N: Tensor, qpos_N19: Tensor, qvel_N18: Tensor) -> None:
        """Set `qpos` and `qvel` of the selected robots and clear their contacts in `states`."""

    def set_gravity(self, mask_N: Tensor, directions_N3: Tensor) -> None:
        """Set the direction of gravity for the selected robots, which simulates a slope."""

    def randomize(self, friction_N: Floats | None, added_mass_N: Floats | None) -> None:
        """Set each robot's friction coefficient and added base mass (kg); None keeps the value."""

    def push(self, mask_N: Tensor, velocity_N2: Tensor) -> None:
        """Add a world-frame (x, y) velocity to the bases of the selected robots."""

    def set_mocap_positions(self, positions_NB3: Tensor) -> None:
        """Move each robot's B mocap bodies, which represent its terrain."""

    def read_sensors(self) -> Tensor:
        """Return the (N, S) readings of all of the model's sensors in the last physics substep."""

    def list_tensors(self) -> list[Tensor]:
        """Return the state on the GPU, whose earlier values can be copied back to repeat steps."""

    def enlarge_full_buffers(self) -> bool:
        """Enlarge the buffers that have dropped contacts, and return whether there were any.

        If so, the steps since the previous call must be repeated. This waits for the device.

        Raises:
            WorkFailed: A buffer was full, and the backend cannot enlarge it.
        """

    def state_dict(self) -> dict[str, Tensor]:
        """Return the tensors needed to continue the simulation exactly."""

    def load_state_dict(self, tensors: dict[str, Tensor]) -> None:
        """Restore the simulation from the output of `state_dict`."""


class CpuPhysics(PhysicsBackend):
    """CPU physics backend based on `mujoco.batch`; `threads=None` uses all cores."""

    def __init__(self, robot: Robot, num_robots: int, threads: int | None = None) -> None:
        import mujoco
        from mujoco.batch import Batch

        mujoco.set_mju_user_warning(_ignore_warning)  # count divergence instead of logging it
        self._robot = robot
        self._batch = Batch(robot.model, num_robots, threads or count_usable_cpus())
        self._qpos, self._qvel, self._targets, self._sensors = (
            self._batch.bind(name) for name in ("qpos", "qvel", "ctrl", "sensordata")
        )
        self._forces = self._sensors[:, :NUM_FEET]
        warnings = (
            mujoco.mjtWarning.mjWARN_BADQPOS,
            mujoco.mjtWarning.mjWARN_BADQVEL,
            mujoco.mjtWarning.mjWARN_BADQACC,
        )
        self._warning_ids = [int(kind) for kind in warnings]
        overflows = (mujoco.mjtWarning.mjWARN_CONTACTFULL, mujoco.mjtWarning.mjWARN_CNSTRFULL)
        self._overflow_ids = [int(kind) for kind in overflows]
        self._num_warnings_N = self._count_divergence_warnings()
        self._batch.reset(keyframe=robot.model.key("home").id)
        self.states = self._read_states(np.zeros(self._forces.shape, bool))

    def set_targets(self, targets_N12: Tensor) -> None:
        """Set the joint position targets."""
        self._targets[:] = targets_N12.numpy()

    def simulate(self, on_substep: SubstepHook | None = None) -> None:
        """Advance one control step."""
        if on_substep is None:
            self._batch.step(nstep=self._robot.substeps)
        else:
            for _ in range(self._robot.substeps):
                before_N12 = torch.tensor(self._qpos[:, 7:], dtype=torch.float32)
                self._batch.step(nstep=1)
                on_substep(before_N12, torch.tensor(self._qpos[:, 7:], dtype=torch.float32))

    def finish_step(self) -> Tensor:
        """Read the new states, and return the (N,) mask of diverged robots."""
        self.states = self._read_states(self._forces > CONTACT_FORCE_THRESHOLD_N)
        before_N, self._num_warnings_N = self._num_warnings_N, self._count_divergence_warnings()
        return torch.from_numpy(self._num_warnings_N > before_N)

    def reset(self, mask_N: Tensor, qpos_N19: Tensor, qvel_N18: Tensor) -> None:
        """Set `qpos` and `qvel` of the selected robots."""
        ids_K = np.flatnonzero(mask_N.numpy())
        if len(ids_K) == 0:
            return
        # Resetting also clears the solver's warm start.
        self._batch.reset(ids_K, stage=0)
        self._num_warnings_N = self._count_divergence_warnings()
        self._qpos[ids_K] = _select_rows(qpos_N19, mask_N)
        self._qvel[ids_K] = _select_rows(qvel_N18, mask_N)
        contacts_N4 = self.states.contacts_N4.numpy().copy()
        contacts_N4[ids_K] = False
        self.states = self._read_states(contacts_N4)

    def set_gravity(self, mask_N: Tensor, directions_N3: Tensor) -> None:
        """Set the direction of gravity for the selected robots."""
        directions_K3 = _select_rows(directions_N3, mask_N)
        self._batch.expand("opt.gravity")[mask_N.numpy()] = GRAVITY * directions_K3

    def randomize(self, friction_N: Floats | None, added_mass_N: Floats | None) -> None:
        """Set each robot's friction coefficient and added base mass."""
        if friction_N is not None:
            geoms = get_friction_geoms(self._robot)
            self._batch.expand("geom_friction")[:, geoms, 0] = friction_N[:, None]
        if added_mass_N is not None:
            mass_N, inertia_N3 = compute_base_mass_and_inertia(self._robot, added_mass_N)
            self._batch.expand("body_mass")[:, BASE_BODY_ID] = mass_N
            self._batch.expand("body_inertia")[:, BASE_BODY_ID] = inertia_N3
            self._batch.set_const()

    def push(self, mask_N: Tensor, velocity_N2: Tensor) -> None:
        """Add a horizontal velocity to the bases of the selected robots."""
        self._qvel[mask_N.numpy(), :2] += _select_rows(velocity_N2, mask_N)

    def set_mocap_positions(self, positions_NB3: Tensor) -> None:
        """Move each robot's mocap bodies."""
        self._batch.bind("mocap_pos")[:] = positions_NB3.numpy()

    def read_sensors(self) -> Tensor:
        """Return the sensor readings of the last physics substep."""
        return torch.from_numpy(self._sensors.astype(np.float32))

    def list_tensors(self) -> list[Tensor]:
        """Return nothing, since MuJoCo holds the state."""
        return []

    def enlarge_full_buffers(self) -> bool:
        """Check that no robot has lost contacts since its last reset. The MJCF fixes the memory."""
        if self._batch.warning[:, self._overflow_ids, 1].any():
            raise WorkFailed(
                "the physics simulation dropped contacts because a buffer was full",
                "raise <size memory> in the robot's MJCF",
            )
        return False

    def state_dict(self) -> dict[str, Tensor]:
        """Return the simulation state, including the solver warm start and per-robot fields."""
        fields = {name: self._batch.expanded(name) for name in PER_ROBOT_FIELDS}
        arrays = {name: array for name, array in fields.items() if array is not None}
        arrays |= {"state": self._batch.state, "touches": self.states.contacts_N4.numpy()}
        return {name: torch.from_numpy(np.array(array)) for name, array in arrays.items()}

    def load_state_dict(self, tensors: dict[str, Tensor]) -> None:
        """Restore the simulation from the output of `state_dict`."""
        self._batch.state[:] = tensors["state"].numpy()
        varied = [name for name in PER_ROBOT_FIELDS if name in tensors]
        for name in varied:
            self._batch.expand(name)[:] = tensors[name].numpy()
        if "body_mass" in varied:
            self._batch.set_const()
        self.states = self._read_states(tensors["touches"].numpy())

    def _count_divergence_warnings(self) -> NDArray[np.int64]:
        """Count each robot's MuJoCo divergence warnings since its last reset."""
        return np.asarray(self._batch.warning[:, self._warning_ids, 1].sum(axis=1), np.int64)

    def _read_states(self, contacts_N4: NDArray[np.bool_]) -> RobotStates:
        """Copy the current robot states, so that later steps do not modify them."""
        qpos_N19, qvel_N18 = (torch.from_numpy(x).float() for x in (self._qpos, self._qvel))
        contacts = torch.from_numpy(contacts_N4)
        return RobotStates.from_generalized_coordinates(qpos_N19, qvel_N18, contacts)


def _select_rows(values: Tensor, mask_N: Tensor) -> Floats:
    rows: Floats = values.expand(len(mask_N), -1).numpy()[mask_N.numpy()]
    return rows


def copy_selected_rows(tensor: Tensor, mask_N: Tensor, values: Tensor) -> None:
    """Overwrite the selected robots' rows. Unlike indexing, this does not wait for the device."""
    mask = mask_N.view(-1, *[1] * (tensor.dim() - 1))
    torch.where(mask, values.to(tensor.dtype), tensor, out=tensor)


def get_friction_geoms(robot: Robot) -> list[int]:
    """Return the IDs of the geoms whose friction is randomized: the feet and the ground.

    MuJoCo uses the larger friction of two geoms in contact, so the ground must match the feet.
    """
    import mujoco

    model = robot.model
    is_ground = model.geom_type == mujoco.mjtGeom.mjGEOM_PLANE
    is_ground |= model.body_mocapid[model.geom_bodyid] >= 0
    ground: list[int] = np.flatnonzero(is_ground).tolist()
    return robot.foot_geoms + ground


def compute_base_mass_and_inertia(robot: Robot, added_mass_N: Floats) -> tuple[Floats, Floats]:
    """Compute base masses (N,) and inertias (N, 3) after adding a signed mass in kg."""
    mass = robot.model.body_mass[BASE_BODY_ID]
    inertia_3 = robot.model.body_inertia[BASE_BODY_ID]
    scale_N = 1 + added_mass_N / mass
    return scale_N * mass, scale_N[:, None] * inertia_3


def compute_gravity_direction(slopes_N: Tensor) -> Tensor:
    """Compute (N, 3) unit gravity vectors in the ground frame of slopes that rise along x."""
    return torch.stack([-slopes_N.sin(), torch.zeros_like(slopes_N), -slopes_N.cos()], dim=-1)


def _ignore_warning(_: str) -> None:
    """Discard a MuJoCo warning."""
