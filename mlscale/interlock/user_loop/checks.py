"""Validation of the arguments of `Interlock`, and of the way that a loop uses it."""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.resources.devices import DeviceSupport, activate_device, choose_device
from mlscale.interlock.routing import GradientRoute, compute_gradient_routes
from mlscale.interlock.runtime.transport import Transport
from mlscale.interlock.strategies import BASELINE_STRATEGIES, parse_strategy_reach
from mlscale.interlock.user_loop.calls import reword
from mlscale.supervised.distributed.tensor_specs import (
    check_same_tensors,
    describe_parameters,
    describe_tensors,
    find_new_parameter,
)
from mlscale.supervised.training.tensor_ops import get_version

DTYPES = ("float32", "bfloat16", "float16")
WRAPPERS = (
    "DistributedDataParallel",
    "FullyShardedDataParallel",
    "DataParallel",
    "OptimizedModule",
)


def check_process_group() -> None:
    """Raise `UserError` unless the default process group has at least two ranks."""
    if not (dist.is_available() and dist.is_initialized()):
        raise UserError(
            "Interlock requires an initialized process group",
            'call torch.distributed.init_process_group("gloo") first, and start the script with '
            "torchrun",
        )
    if dist.get_world_size() < 2:
        raise UserError(
            "Interlock requires at least 2 processes, one per pipeline stage",
            "start the script with torchrun --nproc-per-node 2 or more",
        )


def activate_stage_device(requested: str | torch.device | None) -> str:
    """Return this rank's device: by default the local rank's GPU with NCCL, otherwise the CPU."""
    request = "auto" if requested is None else str(requested)
    own_gpu = f"cuda:{os.environ.get('LOCAL_RANK', dist.get_rank())}"
    has_nccl = "nccl" in dist.get_backend_config()
    support = DeviceSupport(mps=requested is not None, prefers_cpu=not has_nccl and not requested)
    try:
        device = choose_device(own_gpu if request == "cuda" else request, support=support).device
        if requested is None and device != "cpu":
            device = own_gpu
        activate_device(device)
    except UserError as error:
        raise UserError(
            reword(error.message), 'start one process per GPU, or pass device="cpu"'
        ) from None
    return device


def parse_routes(strategy: str, num_stages: int) -> tuple[GradientRoute, ...]:
    """Return each stage's gradient route, or raise `UserError` if the strategy is invalid."""
    if strategy in BASELINE_STRATEGIES:
        raise UserError(
            f"Interlock does not run the {strategy} schedule",
            'use strategy="end-to-end", which computes the same gradients',
        )
    try:
        return compute_gradient_routes(num_stages, parse_strategy_reach(str(strategy), num_stages))
    except UserError as error:
        raise UserError(error.message, error.hint and reword(error.hint)) from None


def check_model(model: nn.Module) -> None:
    """Raise `UserError` unless the model is a plain module on the CPU."""
    if not isinstance(model, nn.Module):
        raise UserError(f"expected a torch.nn.Module, got {type(model).__name__}")
    if type(model).__name__ in WRAPPERS:
        raise UserError(
            f"Interlock cannot split {type(model).__name__}", "pass the unwrapped model"
        )
    for name, param in model.named_parameters():
        if nn.parameter.is_lazy(param):
            raise UserError(f"parameter {name} is uninitialized", "call the model once first")
        if hasattr(param, "placements"):  # a DTensor, whose module takes a second to import
            raise UserError(
                f"parameter {name} is sharded across ranks (DTensor)",
                "use either fully_shard or Interlock, not both",
            )
        if not param.is_cpu:
            raise UserError(
                f"expected a model on the CPU, but {name} is on {param.device}",
                "do not move the model: Interlock moves this rank's stage to `device`",
            )
    if not any(param.requires_grad for param in model.parameters()):
        raise UserError("the model has no trainable parameters")


def check_settings(settings: Mapping[str, Any], num_stages: int) -> None:
    """Raise `UserError` if a numeric or named argument of `Interlock` is out of range."""
    for name, minimum in (("micro_batches", 1), ("head_layers", 0)):
        if not isinstance(settings[name], int) or settings[name] < minimum:
            raise UserError(
                f"{name} must be an integer of at least {minimum}, got {settings[name]!r}"
            )
    weight = settings["local_loss_weight"]
    if weight is not None and not (isinstance(weight, int | float) and 0 <= weight < math.inf):
        raise UserError(f"local_loss_weight must be a non-negative number, got {weight!r}")
    if settings["dtype"] not in DTYPES:
        raise UserError(f"invalid dtype {settings['dtype']!r}", f"use {', '.join(DTYPES)}")
    points = settings["split_points"]
    if points and (len(points) != num_stages - 1 or not all(isinstance(p, int) for p in points)):
        raise UserError(
            f"split_points requires {num_stages - 1} integers for {num_stages} stages, got {points}"
        )


def check_same_architecture(model: nn.Module, transport: Transport) -> None:
    """Raise `UserError` unless all ranks have the same tensors, in the same order."""
    tensors = itertools.chain(model.named_parameters(), model.named_buffers())
    owners = [f"rank {rank}" for rank in range(transport.world_size)]
    for specs in (describe_tensors(tensors), describe_parameters(model)):
        check_same_tensors(transport.all_gather(specs), owners)


def check_no_unassigned_parameters(
    model: nn.Module, split_parameters: Sequence[nn.Parameter], stages: Sequence[nn.Module]
) -> None:
    """Raise `UserError` if the model has gained a trainable parameter outside its stages."""
    known = itertools.chain(split_parameters, *(stage.parameters() for stage in stages))
    if name := find_new_parameter(model, known):
        raise UserError(
            f"{name} was added or replaced after Interlock(...), so no stage has trained it",
            "complete the model before creating Interlock",
        )


def check_ranks_agree(settings_by_rank: Sequence[Mapping[str, Any]]) -> None:
    """Raise `UserError` if a rank's settings differ from those of rank 0."""
    for rank, settings in enumerate(settings_by_rank):
        for name, expected in settings_by_rank[0].items():
            if settings[name] != expected:
                raise UserError(
                    f"{name} is {settings[name]!r} on rank {rank}, but {expected!r} on rank 0",
                    "construct Interlock with the same model and arguments on all ranks",
                )


class HeadUpdateCheck:
    """Detects an optimizer that updates a stage's layers but not its auxiliary head."""

    def __init__(self, body: nn.Module, head: nn.Module | None) -> None:
        self._groups = [
            [param for param in module.parameters() if param.requires_grad]
            for module in (body, head or nn.Identity())
        ]
        self._versions: list[int] | None = None
        self._is_done = not all(self._groups)

    def is_head_missed(self) -> bool:
        """Call this before each batch. It returns True at most once, after the first update."""
        if self._is_done:
            return False
        previous = self._versions
        self._versions = [sum(get_version(param) or 0 for param in group) for group in self._groups]
        self._is_done = previous is not None and previous[0] != self._versions[0]
        return self._is_done and previous is not None and previous[1] == self._versions[1]
