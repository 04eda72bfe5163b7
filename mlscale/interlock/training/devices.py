"""The devices of pipeline stages that run on this machine without torchrun."""

from __future__ import annotations

from typing import NamedTuple

import torch.distributed as dist

from mlscale.core.distributed.launch import MISSING_NCCL
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.resources.devices import (
    DeviceSupport,
    choose_device,
    describe_obstacle,
    list_job_devices,
)
from mlscale.interlock.config import TrainConfig
from mlscale.interlock.strategies import BASELINE_STRATEGIES
from mlscale.supervised.tasks.devices import get_task_support


class StagePlacement(NamedTuple):
    """The device of each stage, with a remark for the user if they might expect another."""

    devices: tuple[str, ...]
    note: str | None = None

    @property
    def uses_nccl(self) -> bool:
        """Whether NCCL is available and each stage has its own GPU, as NCCL requires."""
        if not self.devices[0].startswith("cuda") or not dist.is_nccl_available():
            return False
        return not self.shares_gpus

    @property
    def shares_gpus(self) -> bool:
        """Whether several stages use the same CUDA device."""
        return self.devices[0].startswith("cuda") and len({*self.devices}) < len(self.devices)


def place_stages(config: TrainConfig, sharing_obstacle: UserError | None = None) -> StagePlacement:
    """Assign a device to each stage. With fewer GPUs than stages, consecutive stages share one.

    Args:
        config: The options.
        sharing_obstacle: Why the stages' processes cannot share GPUs, if that is known.

    Raises:
        UserError: The device is unavailable, or does not support the strategy.
    """
    task_support = get_task_support(config)

    def check_gpu(device: str) -> None:
        placement = _spread_stages(config, device)
        _check_strategy(config, placement)
        if sharing_obstacle is not None and placement.shares_gpus:
            raise sharing_obstacle
        if task_support.check_gpu is not None:
            task_support.check_gpu(device)

    uses_mps = config.engine == "one" or config.device == "mps"
    support = DeviceSupport(mps=uses_mps, check_gpu=check_gpu)
    device, obstacle = choose_device(config.device, support=support)
    placement = _spread_stages(config, device)
    _check_strategy(config, placement)
    if obstacle:
        return placement._replace(note=describe_obstacle(obstacle))
    if not uses_mps and config.device == "auto" and choose_device("auto").device == "mps":
        return placement._replace(
            note="training on the CPU; to share the GPU between stages, use --engine one or "
            "--device mps"
        )
    return placement


def _spread_stages(config: TrainConfig, device: str) -> StagePlacement:
    num_stages = config.stages
    if device == "cpu" or config.engine == "one":
        return StagePlacement(("cuda:0" if device == "cuda" else device,) * num_stages)
    gpus = list_job_devices(device)
    if len(gpus) >= num_stages:
        note = f"stages communicate through host memory, because {MISSING_NCCL}"
        return StagePlacement(gpus[:num_stages], None if dist.is_nccl_available() else note)
    return StagePlacement(
        tuple(gpus[index * len(gpus) // num_stages] for index in range(num_stages)),
        f"{num_stages} stages have {format_count(len(gpus), 'GPU')}, so they share devices and "
        "communicate through host memory",
    )


def _check_strategy(config: TrainConfig, placement: StagePlacement) -> None:
    is_staged = placement.devices[0] != "cpu" and not placement.uses_nccl
    if is_staged and config.strategy in BASELINE_STRATEGIES:
        raise UserError(
            f"--strategy {config.strategy} requires one CUDA device per stage and NCCL, or the CPU",
            "use --strategy end-to-end, which computes the same gradients",
        )
