"""A stand-in for MuJoCo Warp, whose kernels cannot run on an emulated GPU.

It replaces only `WarpSimulation`: MuJoCo computes on the CPU, and updates fixed tensors on the
device. The rest of `WarpPhysics` runs under the emulation's rules.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.machinery
import sys
import types

import numpy as np
import torch

from mlscale.rl.robots import backends, warp_physics
from mlscale.rl.robots.physics import PER_ROBOT_FIELDS, CpuPhysics
from mlscale.rl.robots.warp_simulation import SHARED_DATA_FIELDS, select_initial_capacity
from mlscale.rl.walk import environment, rollouts, train
from mlscale.rl.walk.sampling import DeviceSampler


@contextlib.contextmanager
def bypass_emulation():
    """Read and write device tensors as Warp's kernels do, without any operator or transfer."""
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        yield


class MujocoSimulation:
    divergence_flag = 1
    contact_flag = 2
    row_flag = 4

    def __init__(self, robot, num_robots: int, device, *, deterministic: bool) -> None:
        self._robot = robot
        self._batch = CpuPhysics(robot, num_robots, threads=1)._batch
        self._arrays = {name: self._batch.expand(name) for name in PER_ROBOT_FIELDS}
        self._arrays |= {x: self._batch.bind(x) for x in SHARED_DATA_FIELDS if x != "overflow"}
        self.tensors = {
            name: torch.tensor(array, dtype=torch.float32, device=device)
            for name, array in self._arrays.items()
        }
        self.tensors["overflow"] = torch.zeros(num_robots, dtype=torch.int32, device=device)
        self.capacity = select_initial_capacity(robot.model)

    @bypass_emulation()
    def _read_tensors(self) -> None:
        """Take the values that were changed on the device. The others keep their float64 digits."""
        for name, array in self._arrays.items():
            if array.flags.writeable:
                values = self.tensors[name].numpy()
                np.copyto(array, values, where=array.astype(np.float32) != values)

    @bypass_emulation()
    def _write_tensors(self) -> None:
        for name, array in self._arrays.items():
            self.tensors[name].numpy()[:] = array

    def take_control_step(self) -> None:
        self.take_substeps(self._robot.substeps)

    def take_substeps(self, num_substeps: int) -> None:
        assert not (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())
        self._read_tensors()
        self._batch.step(nstep=num_substeps)
        self._write_tensors()

    def find_full_buffers(self, overflow_N) -> tuple[bool, bool]:
        flags = int(np.bitwise_or.reduce(overflow_N.cpu().numpy()))
        return bool(flags & self.contact_flag), bool(flags & self.row_flag)

    def resize(self, capacity) -> None:
        self.capacity = capacity

    def update_mass_constants(self) -> None:
        self._read_tensors()
        self._batch.set_const()

    def get_state(self):
        self._read_tensors()
        return torch.tensor(self._batch.state)

    def set_state(self, state_NS) -> None:
        self._batch.state[:] = state_NS.numpy()
        self._write_tensors()


def reset_in_float32(physics, mask_N, qpos_N19, qvel_N18, reset=CpuPhysics.reset) -> None:
    reset(physics, mask_N, qpos_N19.float(), qvel_N18.float())


def install() -> None:
    """Make the `gpu` extra appear installed, with `MujocoSimulation` as its engine."""
    # The final evaluation and the report's animations run on the CPU and take seconds.
    train.write_report = lambda *args: None
    train.STEPPED_TERRAIN_TYPES = ()
    rollouts.SETTLING_TIME_S = 0.0
    train.EVAL_VELOCITY_COMMAND = dataclasses.replace(train.EVAL_VELOCITY_COMMAND, length_s=0.1)
    # With a GPU's random numbers and initial states, a run on the CPU is a reference for one there.
    environment.make_sampler = DeviceSampler
    environment.may_select_any = lambda mask_N: True
    CpuPhysics.reset = reset_in_float32
    warp_physics.WarpSimulation = MujocoSimulation
    backends.find_warp_problem = lambda device: None
    sys.modules["mujoco_warp"] = module = types.ModuleType("mujoco_warp")
    module.__spec__ = importlib.machinery.ModuleSpec("mujoco_warp", None)
