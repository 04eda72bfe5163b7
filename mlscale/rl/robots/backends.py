"""Selection of the physics backend for a device."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.rl.robots.physics import CpuPhysics
from mlscale.rl.robots.warp_physics import WarpPhysics

if TYPE_CHECKING:
    from mlscale.rl.robots.physics import PhysicsBackend
    from mlscale.rl.robots.robot import Robot


def make_physics(
    robot: Robot, num_robots: int, device: str = "cpu", threads: int | None = None
) -> PhysicsBackend:
    """Create the physics backend for "cpu" (MuJoCo) or a CUDA device (MuJoCo Warp)."""
    if device == "cpu":
        return CpuPhysics(robot, num_robots, threads)
    return WarpPhysics(robot, num_robots, device)
