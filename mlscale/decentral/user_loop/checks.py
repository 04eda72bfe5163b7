"""Validation of the model, optimizer and options that are passed to `Gossip`."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import nn

from mlscale.core.errors import UserError
from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.sync_options import OUTER_SYNC_ALGORITHMS, SyncOptions


def check_process_group() -> None:
    """Raise `UserError` if the default process group is not initialized."""
    if not (dist.is_available() and dist.is_initialized()):
        raise UserError(
            "Gossip requires an initialized process group",
            'call torch.distributed.init_process_group("gloo") first, and start the script with '
            "torchrun",
        )


def check_model_supported(model: nn.Module) -> None:
    """Check that gossip supports a model.

    Raises:
        UserError: The model is wrapped in DataParallel, or has sparse or complex parameters.
    """
    if isinstance(model, torch.nn.DataParallel):
        raise UserError(
            "Gossip replaces DataParallel and cannot wrap it",
            "pass the model without that wrapper, and start one process per device",
        )
    for name, parameter in model.named_parameters():
        if parameter.layout != torch.strided:
            raise UserError(
                f"parameter {name} is sparse, but Gossip supports only dense parameters",
                "convert it with parameter.to_dense()",
            )
        if parameter.is_complex():
            raise UserError(
                f"parameter {name} is complex, but Gossip supports only real parameters",
                "store it as real pairs with torch.view_as_real(parameter)",
            )


def check_optimizer_supported(
    optimizer: torch.optim.Optimizer, model: nn.Module, name: str, algorithm_class: type[Algorithm]
) -> None:
    """Check that an optimizer is compatible with a model and a decentralized algorithm.

    Raises:
        UserError: It is not a torch optimizer, needs a closure, has parameters from outside the
            model, or conflicts with the algorithm's built-in momentum.
    """
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UserError(f"expected a torch.optim.Optimizer, got {type(optimizer).__name__}")
    if isinstance(optimizer, torch.optim.LBFGS):
        raise UserError(
            "Gossip does not support LBFGS, which evaluates the loss several times per step",
            "choose an optimizer whose step() takes no closure",
        )
    model_ids = set(map(id, model.parameters()))
    num_foreign = sum(
        id(param) not in model_ids for group in optimizer.param_groups for param in group["params"]
    )
    if num_foreign:
        raise UserError(
            f"the optimizer has {num_foreign} tensors that are not parameters of the model",
            "create the optimizer from model.parameters(), after model.to(...) and fully_shard",
        )
    if algorithm_class.has_builtin_momentum and not is_plain_sgd(optimizer):
        raise UserError(
            f"{name} has built-in momentum and requires plain SGD",
            "use torch.optim.SGD(model.parameters(), lr=...) with a single learning rate",
        )


def check_several_optimizers(name: str, algorithm_class: type[Algorithm]) -> None:
    """Raise `UserError` if an algorithm needs to know the one learning rate of all parameters."""
    if algorithm_class.has_builtin_momentum:
        raise UserError(
            f"{name} has built-in momentum, and does not support several optimizers",
            "use one torch.optim.SGD, or an algorithm such as atc or diloco",
        )


def check_optimizer_covered(
    optimizer: torch.optim.Optimizer, averaged: Sequence[torch.Tensor]
) -> None:
    """Raise `UserError` if the optimizer is about to update a tensor that is not averaged."""
    averaged_ids = set(map(id, averaged))
    for index, group in enumerate(optimizer.param_groups):
        for param in group["params"]:
            if id(param) not in averaged_ids and param.grad is not None:
                raise UserError(
                    f"the optimizer's parameter group {index} trains a tensor of shape "
                    f"{tuple(param.shape)} that would not be averaged",
                    "make it a trainable parameter of the model before creating Gossip(...)",
                )


def check_sync_options(
    options: SyncOptions, algorithm: str, inner_steps: int | None, *, is_sharded: bool
) -> None:
    """Raise `UserError` if the options for slow links conflict with the other arguments."""
    if not options.is_default and algorithm not in OUTER_SYNC_ALGORITHMS:
        raise UserError(
            "sync_dtype, overlap_sync and round_seconds require the algorithm 'diloco' or 'local', "
            f"got {algorithm!r}"
        )
    if options.round_seconds is not None and inner_steps is not None:
        raise UserError("round_seconds replaces inner_steps", "pass only one of them")
    if options.round_seconds is not None and is_sharded:
        raise UserError(
            "round_seconds does not support FSDP, whose ranks must end a round at the same step",
            "use inner_steps",
        )


def check_samples(samples: float, algorithm: str) -> float:
    """Return the `samples` of a step as a float, or raise `UserError` if they cannot be used."""
    if algorithm not in OUTER_SYNC_ALGORITHMS:
        raise UserError(
            f"samples would be ignored, because {algorithm} does not weight the replicas",
            "remove the argument, or use the algorithm 'local' or 'diloco'",
        )
    if not 0 <= samples < math.inf:
        raise UserError(f"samples must be finite and not negative, got {samples}")
    return float(samples)


def unwrap_optimizer(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Return the optimizer inside a framework's wrappers, which expose it as `.optimizer`."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), torch.optim.Optimizer):
        optimizer = inner
    return optimizer


def is_plain_sgd(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer is SGD with no momentum and a single learning rate."""
    groups = optimizer.param_groups
    return (
        type(unwrap_optimizer(optimizer)) is torch.optim.SGD
        and not any(group["momentum"] for group in groups)
        and len({float(group["lr"]) for group in groups}) == 1
    )
