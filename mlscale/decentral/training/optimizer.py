"""The optimizer of a replica, and its checkpoint state."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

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
from mlscale.decentral.exchange.flat import get_trainable_parameters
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
