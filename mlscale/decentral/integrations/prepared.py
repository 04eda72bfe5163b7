"""Steps and checkpoints for objects that Accelerate has prepared, which includes the `Trainer`'s.

Accelerate saves one model, optimizer, scheduler and scaler, because they are equal on all ranks
under DDP. Here they differ, so each rank adds its own file to the checkpoint directory.
"""

from __future__ import annotations

import functools
import os
import warnings
from collections.abc import Mapping
from pathlib import Path
from types import MethodType
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.system.files import replace_atomically
from mlscale.decentral.integrations.replica import Replica
from mlscale.decentral.integrations.replica_state import NO_REPLICAS_WARNING, check_num_replicas
from mlscale.decentral.user_loop.hints import show_hints

REPLICA_FILE = "gossip_replica_{rank}.pt"


@show_hints()
def make_replica(
    accelerator: Any, model: nn.Module, optimizer: Any, options: Mapping[str, Any], hint: str
) -> Replica:
    """Build the replica of a model and its prepared optimizer.

    Raises:
        UserError: The framework runs a single process, or `Replica` rejects the arguments.
    """
    if not (accelerator.use_distributed or dist.is_initialized()):
        raise UserError(
            "gossip needs several processes, but the framework is not in distributed mode",
            "start the script with torchrun; without GPUs, also pass use_cpu=True to "
            "TrainingArguments, or cpu=True to GossipAccelerator",
        )
    has_scaler = accelerator.scaler is not None
    return Replica(model, unwrap_prepared(optimizer), options, has_scaler=has_scaler, hint=hint)


def unwrap_prepared(optimizer: Any) -> Any:
    """Return the optimizer inside Accelerate's wrappers."""
    while hasattr(optimizer, "accelerator_state"):
        optimizer = optimizer.optimizer
    return optimizer


def make_gossip_step(optimizer: Any, replica: Replica) -> MethodType:
    """Return a replacement for the `step` method of a prepared optimizer."""
    step = optimizer.step

    # Schedulers need a method, and look for an attribute that they have set on the original.
    @functools.wraps(step)
    def step_and_mix(_optimizer: Any, closure: None = None) -> None:
        if closure is not None:
            raise UserError("gossip does not support optimizer.step() with a closure")
        if optimizer.gradient_state.sync_gradients:  # otherwise the step only accumulates
            replica.step_in_turn(unwrap_prepared(optimizer), step)

    return MethodType(step_and_mix, optimizer)


def save_replica(
    directory: str | os.PathLike[str], replica: Replica, objects: Mapping[str, Any]
) -> None:
    """Save this rank's file. All ranks must call this.

    Args:
        directory: The framework's checkpoint directory.
        replica: This rank's replica.
        objects: The optimizer, schedulers and scaler by name. Values of None are skipped.
    """
    states = {name: obj.state_dict() for name, obj in objects.items() if obj is not None}
    state = {"replica": replica.state.state_dict(), "objects": states}
    with replace_atomically(_get_path(directory)) as path:
        torch.save(state, path)


@show_hints()
def load_replica(
    directory: str | os.PathLike[str], replica: Replica, objects: Mapping[str, Any]
) -> None:
    """Load the file of `save_replica`, after the framework has loaded its own files.

    Raises:
        UserError: The file of a rank is missing, or belongs to another configuration.
    """
    path = _get_path(directory)
    state = torch.load(path, map_location="cpu", weights_only=True) if path.is_file() else None
    num_saved = 0 if state is None else state["replica"]["num_replicas"]
    counts = replica.calls.meet("the loading of a checkpoint", num_saved)
    if not any(counts):
        if dist.get_rank() == 0:
            warnings.warn(NO_REPLICAS_WARNING, stacklevel=2)
        replica.state.restart()
        return
    check_num_replicas(max(counts))
    if state is None or not all(counts):
        raise UserError(
            f"{REPLICA_FILE.format(rank=counts.index(0))} not found in {directory}",
            "give each rank the file that it saved, or resume from an earlier checkpoint",
        )
    replica.state.load_state_dict(state["replica"], may_be_edited=False)
    for name, obj in objects.items():
        if obj is not None and name in state["objects"]:
            obj.load_state_dict(state["objects"][name])


def _get_path(directory: str | os.PathLike[str]) -> Path:
    return Path(directory, REPLICA_FILE.format(rank=dist.get_rank()))
