"""Selection of the device on which a task is searched."""

from __future__ import annotations

from mlscale.core.devices import resolve_device
from mlscale.rl.robots.backends import resolve_sim_device


def resolve_task_device(task: str, name: str) -> str:
    """Resolve `--device` for a task. For the quadruped, "auto" needs MuJoCo Warp to select CUDA.

    Raises:
        UserError: The device is unavailable, or the quadruped needs the missing `gpu` extra.
    """
    device = resolve_device(name)
    return resolve_sim_device(name) if task == "quadruped" and device.startswith("cuda") else device
