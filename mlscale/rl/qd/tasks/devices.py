"""The devices on which a task can be searched."""

from __future__ import annotations

from mlscale.core.resources.devices import ANY_DEVICE, DeviceSupport
from mlscale.rl.robots.backends import check_warp


def get_task_support(task: str) -> DeviceSupport:
    """Return the device support of a task. Without MuJoCo Warp, the quadruped uses the CPU."""
    if task == "quadruped":
        return DeviceSupport(check_gpu=check_warp, cpu_fallback="always")
    return ANY_DEVICE
