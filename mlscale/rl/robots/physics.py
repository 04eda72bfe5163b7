"""Many robots side by side, each in a world of its own: MuJoCo on CPU threads, or on a GPU.

    physics = make_physics(own_robot(), num_robots=512, device="cpu")
    physics.place(range(512), home_19, still_18)         # all robots stand
    diverged_N = physics.step(targets_N12)               # one control step of 0.02 s
    physics.states.joints_N12                            # float32 tensors on that device

On the CPU a robot moves bit for bit as it would alone, whatever the number of threads. `saved`
holds all there is: a robot put back with `load` moves on as if it had never stopped.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import ArrayLike, NDArray
    from torch import Tensor

    from mlscale.rl.robots.robot import Floats, Robot

GRAVITY = 9.81
FORCE_OF_TOUCH_N = 1.0
BASE = 1
"""The first body after the world."""
VARIED = ("opt.gravity", "geom_friction", "body_mass", "body_inertia")
"""What may differ from robot to robot."""


class States(NamedTuple):
    """Where the robots are and how they move, in float32; the next step may write over it."""

    position_N3: Tensor
    quaternion_N4: Tensor
    joints_N12: Tensor
    velocity_N3: Tensor
    """Of the base, along the axes of the world."""
    turning_N3: Tensor
    """Of the base, about the axes of its body."""
    joint_speeds_N12: Tensor
    touches_N4: Tensor
    """Whether each foot is down."""

    def positions(self) -> Tensor:
        """Return positions as MuJoCo stores them, (N, 19), to record a motion."""
        import torch

        return torch.cat([self.position_N3, self.quaternion_N4, self.joints_N12], dim=1)


class Physics(Protocol):
    """An engine that steps robots.

    Attributes:
        states: After the last step.
    """

    states: States

    def step(self, targets_N12: Tensor) -> Tensor:
        """Drive the joints towards angles for one control step.

        Returns:
            (N,) whether a robot's numbers grew beyond all bounds; it has to be placed anew.
        """

    def place(self, ids_K: NDArray[np.int64], qpos_K19: ArrayLike, qvel_K18: ArrayLike) -> None:
        """Put some robots into a state; `states` show it at once, no foot being down."""

    def tilt(self, ids_K: NDArray[np.int64], slopes_K: NDArray[np.float64]) -> None:
        """Put some robots on slopes, in radians, uphill along x; gravity is tilted for it."""

    def vary(self, friction_N: Floats | None, more_kg_N: Floats | None) -> None:
        """Give each robot a friction of its own, or more or less weight of the base, in kg."""

    def push(self, ids_K: NDArray[np.int64], by_K2: NDArray[np.float64]) -> None:
        """Add to the velocity of some bases, along x and y of the world."""

    def saved(self) -> dict[str, Tensor]:
        """Return everything that moving on from here needs."""

    def load(self, tensors: dict[str, Tensor]) -> None:
        """Put back what `saved` gave."""


class CpuPhysics:
    """Robots stepped by `mujoco.batch`; see `Physics`.

    Args:
        robot: All of them are.
        num_robots: How many.
        threads: Of the CPU; None for all that there are.
    """

    def __init__(self, robot: Robot, num_robots: int, threads: int | None = None) -> None:
        import mujoco
        from mujoco.batch import Batch

        mujoco.set_mju_user_warning(_ignore)  # what diverges is counted here, not in a log file
        self._robot = robot
        self._batch = Batch(robot.model, num_robots, threads or 0)
        self._qpos, self._qvel, self._targets, self._forces = (
            self._batch.bind(name) for name in ("qpos", "qvel", "ctrl", "sensordata")
        )
        bad = (
            mujoco.mjtWarning.mjWARN_BADQPOS,
            mujoco.mjtWarning.mjWARN_BADQVEL,
            mujoco.mjtWarning.mjWARN_BADQACC,
        )
        self._bad = [int(kind) for kind in bad]
        self._num_bad_N = self._count_bad()
        self._batch.reset(keyframe=robot.model.key("home").id)
        self.states = self._read(np.zeros(self._forces.shape, bool))

    def step(self, targets_N12: Tensor) -> Tensor:
        """Drive the joints towards angles for one control step; see `Physics`."""
        import torch

        self._targets[:] = targets_N12.numpy()
        self._batch.step(nstep=self._robot.substeps)
        self.states = self._read(self._forces > FORCE_OF_TOUCH_N)
        before_N, self._num_bad_N = self._num_bad_N, self._count_bad()
        return torch.from_numpy(self._num_bad_N > before_N)

    def place(self, ids_K: NDArray[np.int64], qpos_K19: ArrayLike, qvel_K18: ArrayLike) -> None:
        """Put some robots into a state."""
        if len(ids_K) == 0:
            return
        # A reset also clears what the solver starts from.
        self._batch.reset(ids_K, stage=0)
        self._num_bad_N = self._count_bad()
        self._qpos[ids_K], self._qvel[ids_K] = qpos_K19, qvel_K18
        touches_N4 = self.states.touches_N4.numpy().copy()
        touches_N4[ids_K] = False
        self.states = self._read(touches_N4)

    def tilt(self, ids_K: NDArray[np.int64], slopes_K: NDArray[np.float64]) -> None:
        """Put some robots on slopes."""
        self._batch.expand("opt.gravity")[ids_K] = GRAVITY * downward(slopes_K)

    def vary(self, friction_N: Floats | None, more_kg_N: Floats | None) -> None:
        """Give each robot a friction of its own, or more or less weight of the base."""
        if friction_N is not None:
            touching = touching_geoms(self._robot)
            self._batch.expand("geom_friction")[:, touching, 0] = friction_N[:, None]
        if more_kg_N is not None:
            mass_N, inertia_N3 = weights_of_base(self._robot, more_kg_N)
            self._batch.expand("body_mass")[:, BASE] = mass_N
            self._batch.expand("body_inertia")[:, BASE] = inertia_N3
            self._batch.set_const()

    def push(self, ids_K: NDArray[np.int64], by_K2: NDArray[np.float64]) -> None:
        """Add to the velocity of some bases."""
        self._qvel[ids_K, :2] += by_K2

    def saved(self) -> dict[str, Tensor]:
        """Return states, with what the solver starts from, and what differs between robots."""
        import torch

        found = {name: self._batch.expanded(name) for name in VARIED}
        arrays = {name: array for name, array in found.items() if array is not None}
        arrays |= {"state": self._batch.state, "touches": self.states.touches_N4.numpy()}
        return {name: torch.from_numpy(np.array(array)) for name, array in arrays.items()}

    def load(self, tensors: dict[str, Tensor]) -> None:
        """Put back what `saved` gave."""
        self._batch.state[:] = tensors["state"].numpy()
        varied = [name for name in VARIED if name in tensors]
        for name in varied:
            self._batch.expand(name)[:] = tensors[name].numpy()
        if "body_mass" in varied:
            self._batch.set_const()
        self.states = self._read(tensors["touches"].numpy())

    def _count_bad(self) -> NDArray[np.int64]:
        """Return how often each robot's numbers grew beyond all bounds since it was placed."""
        return np.asarray(self._batch.warning[:, self._bad, 1].sum(axis=1), np.int64)

    def _read(self, touches_N4: NDArray[np.bool_]) -> States:
        """Return the states as they are now; later steps do not change them."""
        import torch

        qpos_N19, qvel_N18 = (torch.from_numpy(x).float() for x in (self._qpos, self._qvel))
        return States(
            position_N3=qpos_N19[:, :3],
            quaternion_N4=qpos_N19[:, 3:7],
            joints_N12=qpos_N19[:, 7:],
            velocity_N3=qvel_N18[:, :3],
            turning_N3=qvel_N18[:, 3:6],
            joint_speeds_N12=qvel_N18[:, 6:],
            touches_N4=torch.from_numpy(touches_N4),
        )


def make_physics(
    robot: Robot, num_robots: int, device: str = "cpu", threads: int | None = None
) -> Physics:
    """Return the engine for a device: "cpu", or a CUDA one (extra `gpu`)."""
    if device == "cpu":
        return CpuPhysics(robot, num_robots, threads)
    from mlscale.rl.robots.warp_physics import WarpPhysics

    return WarpPhysics(robot, num_robots, device)


def touching_geoms(robot: Robot) -> list[int]:
    """Return the geoms whose friction robots may differ in.

    Of two that touch, the larger friction counts: the floor's must go with the feet's.
    """
    import mujoco

    model = robot.model
    feet = [int(model.geom(name).id) for name in robot.feet]
    floor: list[int] = np.flatnonzero(model.geom_type == mujoco.mjtGeom.mjGEOM_PLANE).tolist()
    return feet + floor


def weights_of_base(robot: Robot, more_kg_N: Floats) -> tuple[Floats, Floats]:
    """Return masses (N,) and inertias (N, 3) of bases that weigh more, or less, by some kg."""
    mass, inertia_3 = robot.model.body_mass[BASE], robot.model.body_inertia[BASE]
    share_N = 1 + more_kg_N / mass
    return share_N * mass, share_N[:, None] * inertia_3


def downward(slopes_K: Sequence[float] | NDArray[np.float64]) -> NDArray[np.float64]:
    """Return where gravity points on slopes, uphill along x, seen from the plane: (K, 3)."""
    slopes_K = np.asarray(slopes_K, np.float64)
    return np.stack([-np.sin(slopes_K), np.zeros_like(slopes_K), -np.cos(slopes_K)], axis=-1)


def _ignore(_: str) -> None:
    """Take MuJoCo's warnings."""
