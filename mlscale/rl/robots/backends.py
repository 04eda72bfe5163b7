"""Selection of the physics backend for a device."""

from __future__ import annotations

import importlib.util

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.shell import format_install_command
from mlscale.rl.robots.physics import CpuPhysics, PhysicsBackend
from mlscale.rl.robots.robot import Robot
from mlscale.rl.robots.warp_physics import WarpPhysics


def check_warp(device: str) -> None:
    """Raise `UserError` if MuJoCo Warp is not installed, or cannot use a CUDA device."""
    if not is_warp_installed():
        raise UserError(
            "simulating robots on a GPU requires the 'gpu' extra", format_install_command("gpu")
        )
    if problem := find_warp_problem(device):
        raise UserError(
            f"MuJoCo Warp cannot use {device}: {problem}",
            "it needs a newer NVIDIA driver and GPU than some builds of torch",
        )


def find_warp_problem(device: str) -> str | None:
    """Return why Warp, which has its own CUDA version, cannot use a device that torch can."""
    try:
        import warp

        warp.config.log_level = warp.LOG_WARNING  # suppresses the startup banner
        capability = warp.get_device("cuda:0" if device == "cuda" else device).arch
        min_capability = min(warp.get_cuda_supported_archs())
    except (ImportError, OSError, RuntimeError, ValueError) as error:
        return summarize_error(error)
    if capability < min_capability:
        return f"its compute capability is {capability / 10}, below {min_capability / 10}"
    return None


def is_warp_installed() -> bool:
    """Return whether the `gpu` extra is installed."""
    return importlib.util.find_spec("mujoco_warp") is not None


def make_physics(
    robot: Robot,
    num_robots: int,
    device: str = "cpu",
    threads: int | None = None,
    *,
    deterministic: bool = False,
) -> PhysicsBackend:
    """Create the physics backend for "cpu" (MuJoCo) or a CUDA device (MuJoCo Warp).

    `deterministic` selects MuJoCo Warp's deterministic kernels. MuJoCo is always deterministic.
    """
    if device == "cpu":
        return CpuPhysics(robot, num_robots, threads)
    return WarpPhysics(robot, num_robots, device, deterministic=deterministic)
