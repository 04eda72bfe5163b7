"""Checks of a task's model and optimizer, before any replica starts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from mlscale.core.devices import get_memory_bytes
from mlscale.core.errors import UserError
from mlscale.decentral.algorithms.compatibility import check_optimizer_compatible
from mlscale.decentral.algorithms.registry import find_algorithm, make_algorithm
from mlscale.decentral.exchange.flat import get_trainable_parameters
from mlscale.decentral.exchange.simulated import SimulatedMixer

if TYPE_CHECKING:
    from torch import nn

    from mlscale.core.tasks.base import TrainingTask
    from mlscale.decentral.training.config import TrainConfig
    from mlscale.decentral.training.setup import TrainingSetup


def check_optimizer(config: TrainConfig, task: TrainingTask, model: nn.Module) -> None:
    """Raise `UserError` if an algorithm with built-in momentum does not get plain SGD."""
    optimizer = task.make_optimizer([param for _, param in get_trainable_parameters(model)])
    if optimizer is None:
        check_optimizer_compatible(config.algorithm, config.optimizer)
    elif find_algorithm(config.algorithm).has_builtin_momentum:
        is_sgd = isinstance(optimizer, torch.optim.SGD)
        if not is_sgd or any(group["momentum"] for group in optimizer.param_groups):
            name = "SGD with momentum" if is_sgd else type(optimizer).__name__
            raise UserError(
                f"{config.algorithm} has built-in momentum and requires plain SGD, but "
                f"Task.optimizer returns {name}",
                "return torch.optim.SGD without momentum, or use another algorithm such as atc",
            )


def estimate_memory_bytes(setup: TrainingSetup, model: nn.Module, num_replicas: int) -> int:
    """Return a lower bound of the memory for some replicas and the mean model.

    It counts weights, gradients, and the state of the algorithm and of a built-in optimizer, but
    neither activations nor communication buffers.
    """
    config = setup.config
    trainable = sum(param.nbytes for param in model.parameters() if param.requires_grad)
    frozen = sum(param.nbytes for param in model.parameters() if not param.requires_grad)
    algorithm = make_algorithm(config.algorithm, torch.zeros(2), SimulatedMixer(setup.get_mixing))
    num_copies = 2 + sum(len(tensor) == 2 for tensor in algorithm.state_dict().values())
    if setup.task.optimizer is None and config.optimizer != "sgd":
        num_copies += 2
    elif setup.task.optimizer is None and config.momentum and not algorithm.has_builtin_momentum:
        num_copies += 1
    num_frozen_copies = 1 if config.engine == "simulate" else num_replicas
    return (num_replicas * num_copies + 1) * trainable + (num_frozen_copies + 1) * frozen


def check_memory(setup: TrainingSetup, model: nn.Module, device: str, num_local: int) -> None:
    """Raise `UserError` if the replicas cannot fit in memory, even without activations.

    Args:
        setup: The task and configuration.
        model: A model of the task.
        device: The compute device.
        num_local: The number of replicas on this machine.
    """
    is_gpu = device.startswith("cuda")
    num_replicas = 1 if is_gpu and setup.config.engine != "simulate" else num_local
    needed, available = estimate_memory_bytes(setup, model, num_replicas), get_memory_bytes(device)
    if available is None or needed <= available:
        return
    replicas = "a replica" if num_replicas == 1 else f"{num_replicas:,} replicas"
    fewer = "use fewer replicas, " if num_replicas > 1 else ""
    raise UserError(
        f"{replicas} and the mean model need at least {needed / 1e9:,.1f} GB for weights, "
        f"gradients and optimizer state, but {device if is_gpu else 'this machine'} has "
        f"{available / 1e9:,.1f} GB",
        f"{fewer}freeze some parameters, or choose a smaller model",
    )
