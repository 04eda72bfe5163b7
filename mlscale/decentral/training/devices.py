"""The engine and the device of replicas that run on this machine without torchrun."""

from __future__ import annotations

from typing import Literal, NamedTuple

import torch.distributed as dist

from mlscale.core.distributed.launch import MISSING_NCCL
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import DeviceSupport, choose_device
from mlscale.decentral.training.config import TrainConfig
from mlscale.supervised.tasks.devices import get_task_support


class ReplicaPlacement(NamedTuple):
    """Where the replicas run.

    Attributes:
        engine: The resolved `--engine`.
        device: For processes, "cuda" means one GPU each.
        reason: Why `--engine auto` has chosen this, or "" if it had no GPU to choose.
    """

    engine: Literal["processes", "simulate"]
    device: str
    reason: str = ""


def place_replicas(config: TrainConfig) -> ReplicaPlacement:
    """Choose the engine and device. "auto" prefers a GPU per process, one GPU, then the CPU.

    Raises:
        UserError: The requested device is unavailable, or the requested engine cannot use it.
    """
    task_support = get_task_support(config)
    one_device, task_obstacle = choose_device(config.device, support=task_support)
    if config.engine == "simulate":
        return ReplicaPlacement("simulate", one_device)
    is_auto = config.engine == "auto"
    if not one_device.startswith("cuda"):
        reason = task_obstacle.message if task_obstacle and is_auto else ""
        return ReplicaPlacement("processes", "cpu", reason)

    support = DeviceSupport(check_gpu=_check_nccl, cpu_fallback="always")
    device, obstacle = choose_device(config.device, config.gpus, support)
    if obstacle is None:
        if config.on_failure == "continue":
            raise UserError(
                "--on-failure continue is not supported on GPUs: NCCL fails when any rank exits",
                "use --on-failure stop, or --device cpu for CPU processes",
            )
        return ReplicaPlacement("processes", device, "there are enough GPUs" if is_auto else "")
    option = config.option_needing_processes
    if is_auto and option is None:
        return ReplicaPlacement("simulate", one_device, obstacle.message)
    if config.device != "auto":
        raise obstacle
    reason = f"{obstacle.message}, and the simulation does not support {option}"
    return ReplicaPlacement("processes", device, reason if is_auto else "")


def _check_nccl(device: str) -> None:
    if not dist.is_nccl_available():
        raise UserError(
            MISSING_NCCL, "use --engine simulate to train all replicas on one GPU, or --device cpu"
        )
