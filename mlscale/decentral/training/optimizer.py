"""The optimizer of a replica, and its checkpoint state.

Shape letters: N replicas; P parameters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from mlscale.core.training.modes import BATCH_NORM_TYPES
from mlscale.core.training.optimizers import (
    PARAMETER_KEY_PREFIX,
    collect_training_state,
    load_training_state,
)
from mlscale.core.training.step import ManagedOptimizer, build_optimizer, list_optimized_parameters
from mlscale.decentral.algorithms.registry import find_algorithm
from mlscale.decentral.exchange.flat import ParameterLayout, get_trainable_parameters
from mlscale.decentral.training.config import TrainConfig


def make_optimizer(
    config: TrainConfig, parameters: Sequence[Tensor], model: nn.Module
) -> Optimizer:
    """Build the configured optimizer. SGD has no momentum if the algorithm has its own.

    `parameters` has one tensor, possibly stacked, for each trainable parameter of the model.
    """
    options: dict[str, Any] = {"lr": config.lr, "weight_decay": config.weight_decay}
    momentum = 0.0 if find_algorithm(config.algorithm).has_builtin_momentum else config.momentum
    if config.nesterov and config.optimizer == "sgd" and momentum:
        options["nesterov"] = True
    groups = parameters if config.decay_batch_norm else _exempt_batch_norm(parameters, model)
    return build_optimizer(config.optimizer, groups, momentum=momentum, **options)


def _exempt_batch_norm(parameters: Sequence[Tensor], model: nn.Module) -> list[dict[str, Any]]:
    """Return parameter groups in which batch norm layers have no weight decay."""
    norms = [module for module in model.modules() if isinstance(module, BATCH_NORM_TYPES)]
    exempt = {param for norm in norms for param in norm.parameters()}
    groups: list[dict[str, Any]] = [{"params": []}, {"params": [], "weight_decay": 0.0}]
    for tensor, (_, param) in zip(parameters, get_trainable_parameters(model), strict=True):
        groups[param in exempt]["params"].append(tensor)
    return [group for group in groups if group["params"]]


class ReplicaOptimizer(ManagedOptimizer):
    """The optimizer of parameters whose gradients are views of a flat tensor.

    Args:
        parameters: The trainable parameters.
        optimizer: Updates some or all of them.
        model: The model that uses them.
        dtype: The autocast dtype.

    Attributes:
        parameters: The trainable parameters.
    """

    def __init__(
        self, parameters: Sequence[Tensor], optimizer: Optimizer, model: nn.Module, dtype: str
    ) -> None:
        super().__init__(optimizer, [model], dtype)
        self.parameters = parameters
        optimized = set(list_optimized_parameters(optimizer))
        self._unoptimized = [param for param in parameters if param not in optimized]

    def unscale(self) -> None:
        """Unscale the gradients, and zero those that must not count toward the clipped norm."""
        super().unscale()
        for parameter in self._unoptimized:
            if parameter.grad is not None:
                parameter.grad.zero_()

    def skip(self, indices: Collection[int]) -> None:
        """Exclude parameters from the next step, so that weight decay and momentum do not apply."""
        for index in indices:
            self.parameters[index].grad = None

    def collect_state(self) -> dict[str, Tensor]:
        """Return the optimizer's state as checkpoint tensors, without the parameters."""
        tensors = collect_training_state(self._index_parameters(), self.optimizer)
        prefix = f"{PARAMETER_KEY_PREFIX}/"
        return {name: tensor for name, tensor in tensors.items() if not name.startswith(prefix)}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the result of `collect_state`."""
        parameters = self._index_parameters()
        current = {f"{PARAMETER_KEY_PREFIX}/{key}": value for key, value in parameters.items()}
        load_training_state(parameters, self.optimizer, {**tensors, **current})

    def _index_parameters(self) -> dict[str, Tensor]:
        return {str(index): parameter for index, parameter in enumerate(self.parameters)}


class FlatOptimizer(ReplicaOptimizer):
    """A built-in optimizer that updates all stacked replicas as one tensor, with one fused kernel.

    A parameter's view of all replicas is not dense, so it would take several kernels of its own.
    Checkpoints have the state of each parameter, as those of `ReplicaOptimizer` do.

    Args:
        config: The optimizer's settings. Weight decay must apply to all parameters.
        model: The model of the replicas.
        x_NP: (N, P) parameters.
        g_NP: (N, P) gradients.
    """

    def __init__(self, config: TrainConfig, model: nn.Module, x_NP: Tensor, g_NP: Tensor) -> None:
        self._layout = ParameterLayout.from_model(model)
        x_NP = x_NP.detach().requires_grad_()
        x_NP.grad = g_NP
        super().__init__([x_NP], make_optimizer(config, [x_NP], model), model, config.dtype)

    def collect_state(self) -> dict[str, Tensor]:
        """Return the state of each parameter. They share scalars, such as the step count."""
        tensors: dict[str, Tensor] = {}
        for key, value in super().collect_state().items():
            parts = self._layout.views(value) if value.ndim else [value] * len(self._layout.names)
            name = key.removesuffix("/0")
            tensors |= {f"{name}/{index}": part for index, part in enumerate(parts)}
        return tensors

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the result of `collect_state`."""
        flat = {key: value for key, value in tensors.items() if key.endswith("/0")}
        for key, first in flat.items():
            if first.ndim:
                name = key.removesuffix("/0")
                parts = (tensors[f"{name}/{index}"] for index in range(len(self._layout.names)))
                flat[key] = torch.cat([part.reshape(len(first), -1) for part in parts], dim=1)
        super().load_state(flat)
