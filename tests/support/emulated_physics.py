"""A stand-in for MuJoCo Warp, whose kernels cannot run on an emulated GPU.

It simulates with MuJoCo on the CPU, but takes and returns device tensors as `WarpPhysics` does.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.machinery
import sys
import types

import strict_device

from mlscale.rl.robots import backends
from mlscale.rl.robots.physics import CpuPhysics, RobotStates
from mlscale.rl.walk import rollouts, train


@contextlib.contextmanager
def uncounted_transfers():
    """Omit the stand-in's transfers from the usage, because MuJoCo Warp has none."""
    counters = (strict_device.usage.syncs, strict_device.usage.blocking_copies)
    saved = [counter.copy() for counter in counters]
    yield
    for counter, counts in zip(counters, saved, strict=True):
        counter.clear()
        counter.update(counts)


class DevicePhysics:
    def __init__(self, robot, num_robots: int, device: str, *, deterministic: bool = False) -> None:
        self._physics, self._device = CpuPhysics(robot, num_robots, threads=1), device

    def __getattr__(self, name: str):
        return getattr(self._physics, name)

    @property
    @uncounted_transfers()
    def states(self) -> RobotStates:
        return RobotStates(*(tensor.to(self._device) for tensor in self._physics.states))

    def set_mocap_positions(self, positions_NB3) -> None:
        assert positions_NB3.is_cuda
        self._physics.set_mocap_positions(positions_NB3.cpu())

    def read_sensors(self):
        return self._physics.read_sensors().to(self._device)

    @uncounted_transfers()
    def step(self, targets_N12, on_substep=None):
        assert targets_N12.is_cuda
        return self._physics.step(targets_N12.cpu(), on_substep).to(self._device)


def install() -> None:
    """Make the `gpu` extra appear installed, with `DevicePhysics` as its backend."""
    # The final evaluation and the report's animations run on the CPU and take seconds.
    train.write_report = lambda *args: None
    train.STEPPED_TERRAIN_TYPES = ()
    rollouts.SETTLING_TIME_S = 0.0
    train.EVAL_VELOCITY_COMMAND = dataclasses.replace(train.EVAL_VELOCITY_COMMAND, length_s=0.1)
    backends.WarpPhysics = DevicePhysics
    backends.find_warp_problem = lambda device: None
    sys.modules["mujoco_warp"] = module = types.ModuleType("mujoco_warp")
    module.__spec__ = importlib.machinery.ModuleSpec("mujoco_warp", None)
