"""MuJoCo Warp's model, buffers and kernel launches for a batch of robots."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.garbage_collection import pause_garbage_collection
from mlscale.rl.robots.physics import PER_ROBOT_FIELDS

if TYPE_CHECKING:
    from mlscale.rl.robots.robot import Robot

MAX_BOXES_PER_GEOM = 4
MAX_INITIAL_ROWS = 168
"""Constraint rows per robot to start with. Warp's on-chip solver takes up to twice as many."""
SHARED_DATA_FIELDS = (
    "qpos", "qvel", "ctrl", "sensordata", "qacc_warmstart", "mocap_pos", "overflow",
)  # fmt: skip
PER_ROBOT_MODEL_FIELDS = tuple(name for name in PER_ROBOT_FIELDS if name != "opt.gravity")
MASS_DERIVED_FIELDS = ("body_subtreemass", "body_invweight0", "dof_invweight0", "actuator_acc0")
"""Model fields that MuJoCo derives from body masses, so they also differ between robots."""
BYTES_PER_ROBOT_ON_PLANE, BYTES_PER_ROBOT_ON_TERRAIN = 38_000, 61_000
"""Warp's model and data for one built-in robot, at the initial capacity."""
DETERMINISM_BYTES_PER_ROBOT = 97_000
"""The scatter buffers that the deterministic kernels sort, and keep as long as their graph."""
CONVEX_SCRATCH_BYTES_PER_CONTACT = 3_100
CONVEX_THREADS_PER_MULTIPROCESSOR = 1_024
"""Collisions with boxes take scratch memory for each contact, but at most for each thread."""
NUM_INITIAL_TERRAIN_CONTACTS = 40


class ContactCapacity(NamedTuple):
    """Buffer sizes per robot. All robots share the contacts, but each has its own rows."""

    num_contacts: int
    num_rows: int


class WarpSimulation:
    """A `mujoco_warp` simulation whose control step is captured once as a graph, and replayed.

    With `deterministic`, the order of contacts and of sums does not depend on the GPU's scheduling.

    Attributes:
        tensors: Views of Warp's memory, for `SHARED_DATA_FIELDS` and `PER_ROBOT_FIELDS`. Their
            addresses never change.
        divergence_flag: The bit of `overflow` that marks an invalid acceleration.
        capacity: The current buffer sizes.

    Raises:
        UserError: The robot's MJCF uses a feature that MuJoCo Warp does not support.
    """

    def __init__(
        self, robot: Robot, num_robots: int, device: torch.device, *, deterministic: bool
    ) -> None:
        import mujoco
        import mujoco_warp
        import warp

        warp.config.log_level = warp.LOG_WARNING  # suppresses the startup banner
        self._robot = robot
        self._num = num_robots
        self._engine = mujoco_warp
        self._warp = warp
        self._device = warp.get_device(str(device))
        self._state_bits = int(mujoco.mjtState.mjSTATE_INTEGRATION)
        self._state_size = mujoco.mj_stateSize(robot.model, self._state_bits)
        flags = mujoco_warp.OverflowType
        self.divergence_flag = int(flags.BADQACC)
        self._contact_flags = int(flags.BROADPHASE | flags.NARROWPHASE | flags.CCD)
        self._row_flags = int(flags.NEFC | flags.NJMAX_NNZ)
        self.capacity = select_initial_capacity(robot.model)
        with self._scope():
            self._model = self._make_model()
            self._model.opt.deterministic = deterministic
            self._data = self._make_data()
        self._graph: Any = None
        arrays = {name: getattr(self._data, name) for name in SHARED_DATA_FIELDS}
        arrays |= {name: getattr(self._model, name) for name in PER_ROBOT_MODEL_FIELDS}
        arrays["opt.gravity"] = self._model.opt.gravity
        self.tensors: dict[str, Tensor] = {
            name: warp.to_torch(array) for name, array in arrays.items() if array.size
        }

    def _make_model(self) -> Any:
        """Build the Warp model, with one row per robot for each field that may vary."""
        batch_sizes = dict.fromkeys((*PER_ROBOT_MODEL_FIELDS, *MASS_DERIVED_FIELDS), self._num)
        try:
            model = self._engine.put_model(self._robot.model, batch_sizes)
        except NotImplementedError as error:
            raise UserError(
                f"MuJoCo Warp cannot simulate this robot on a GPU: {summarize_error(error)}",
                "use --device cpu",
            ) from None
        gravity_N3 = np.tile(self._robot.model.opt.gravity, (self._num, 1))
        model.opt.gravity = self._warp.array(gravity_N3, dtype=self._warp.vec3)
        model.opt.warn_overflow = 0  # silences solver iteration limit warnings
        return model

    def _make_data(self) -> Any:
        num_contacts, num_rows = self.capacity
        return self._engine.make_data(
            self._robot.model, nworld=self._num, nconmax=num_contacts, njmax=num_rows
        )

    def _scope(self) -> Any:
        """Return a context manager that makes this device Warp's current device.

        Warp's stream is a blocking CUDA stream, so it synchronizes implicitly with torch's default
        stream.
        """
        return self._warp.ScopedDevice(self._device)

    def take_control_step(self) -> None:
        """Launch all physics steps of a control step, without waiting for them."""
        if not self._can_capture():
            self.take_substeps(self._robot.substeps)
            return
        with self._scope():
            if self._graph is None:
                # Freeing an old graph during the capture would be captured too.
                with pause_garbage_collection(), self._warp.ScopedCapture() as capture:
                    self.take_substeps(self._robot.substeps)
                self._graph = capture.graph
            self._warp.capture_launch(self._graph)

    def take_substeps(self, num_substeps: int) -> None:
        """Launch physics steps one kernel at a time."""
        with self._scope():
            for _ in range(num_substeps):
                self._engine.step(self._model, self._data)

    def _can_capture(self) -> bool:
        """Return whether graph capture is supported; on a GPU it needs a CUDA 12.4+ driver."""
        return self._device.is_cpu or bool(
            self._warp.is_mempool_enabled(self._device)
            and self._warp.is_conditional_graph_supported()
        )

    def find_full_buffers(self, overflow_N: Tensor) -> tuple[bool, bool]:
        """Return whether `overflow` flags show dropped contacts, and whether dropped rows."""
        flags = int(np.bitwise_or.reduce(overflow_N.cpu().numpy()))
        return bool(flags & self._contact_flags), bool(flags & self._row_flags)

    def resize(self, capacity: ContactCapacity) -> None:
        """Allocate new buffers. `tensors` keep their addresses and their values."""
        shared = {name: getattr(self._data, name) for name in SHARED_DATA_FIELDS}
        self.capacity = capacity
        self._graph = None
        self._data = None  # frees the old buffers first
        with self._scope():
            self._data = self._make_data()
        for name, array in shared.items():
            setattr(self._data, name, array)

    def update_mass_constants(self) -> None:
        """Recompute the model fields that depend on the body masses."""
        with self._scope():
            self._engine.set_const(self._model, self._data)

    def get_state(self) -> Tensor:
        """Return MuJoCo's integration state of each robot, on the CPU."""
        with self._scope():
            state = self._warp.zeros((self._num, self._state_size), dtype=float)
            self._engine.get_state(self._model, self._data, state, self._state_bits)
        state_NS: Tensor = self._warp.to_torch(state).cpu().clone()
        return state_NS

    def set_state(self, state_NS: Tensor) -> None:
        """Restore the output of `get_state`, or the float64 state of MuJoCo."""
        state = self._warp.from_torch(state_NS.to(self.tensors["qpos"]))
        with self._scope():
            self._engine.set_state(self._model, self._data, state, self._state_bits)


def estimate_warp_bytes(num_robots: int, device: str, *, has_terrain: bool) -> int:
    """Estimate the GPU memory of a simulation of built-in robots that is not deterministic."""
    if not has_terrain:
        return num_robots * BYTES_PER_ROBOT_ON_PLANE
    num_multiprocessors: int = torch.cuda.get_device_properties(device).multi_processor_count
    num_scratch_rows = min(
        num_robots * NUM_INITIAL_TERRAIN_CONTACTS,
        num_multiprocessors * CONVEX_THREADS_PER_MULTIPROCESSOR,
    )
    scratch_bytes = num_scratch_rows * CONVEX_SCRATCH_BYTES_PER_CONTACT
    return num_robots * BYTES_PER_ROBOT_ON_TERRAIN + scratch_bytes


def select_initial_capacity(model: Any) -> ContactCapacity:
    """Return the largest capacity that a robot can need, scaled down to `MAX_INITIAL_ROWS`."""
    num_contacts, num_rows = compute_contact_capacity(model)
    if num_rows <= MAX_INITIAL_ROWS:
        return ContactCapacity(num_contacts, num_rows)
    return ContactCapacity(num_contacts * MAX_INITIAL_ROWS // num_rows, MAX_INITIAL_ROWS)


def compute_contact_capacity(model: Any) -> ContactCapacity:
    """Return the maximum numbers of contacts and constraint rows for one robot's `MjModel`.

    This covers all collidable pairs at once and every joint at its limit: 28 contacts for a box,
    eight capsules and four spheres, or 4 if only the feet collide. On terrain, a geom can touch the
    four boxes that meet at a corner.
    """
    import mujoco

    max_contacts = {int(mujoco.mjtGeom.mjGEOM_SPHERE): 1, int(mujoco.mjtGeom.mjGEOM_CAPSULE): 2}
    num_contacts = 0
    is_terrain = model.body_mocapid[model.geom_bodyid] >= 0
    num_boxes = np.zeros(model.ngeom, int)
    for a, b in itertools.combinations(range(model.ngeom), 2):
        is_same_body = model.geom_bodyid[a] == model.geom_bodyid[b]
        collides = model.geom_contype[a] & model.geom_conaffinity[b]
        collides |= model.geom_contype[b] & model.geom_conaffinity[a]
        if collides and not is_same_body:
            num_boxes[a] += is_terrain[b]  # the boxes are the last geoms
            if not is_terrain[b] or num_boxes[a] <= MAX_BOXES_PER_GEOM:
                types = model.geom_type[[a, b]].tolist()
                num_contacts += min(max_contacts.get(geom_type, 8) for geom_type in types)
    rows_per_contact = 2 * max(1, int(model.geom_condim.max()) - 1)
    num_others = int(model.jnt_limited.sum()) + int((model.dof_frictionloss > 0).sum())
    num_others += 6 * model.neq + 2 * model.ntendon
    return ContactCapacity(num_contacts, num_contacts * rows_per_contact + num_others)
