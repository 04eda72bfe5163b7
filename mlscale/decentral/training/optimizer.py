"""The optimizer of a replica, with its float16 loss scaler and checkpoint state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.errors import DivergenceError
from mlscale.core.training import eager
from mlscale.core.training.optimizers import (
    PARAMETER_KEY_PREFIX,
    collect_training_state,
    load_training_state,
    set_learning_rate,
)
from mlscale.core.training.precision import make_grad_scaler
from mlscale.decentral.algorithms.registry import find_algorithm

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from torch import Tensor

    from mlscale.decentral.training.config import TrainConfig

MIN_LOSS_SCALE = 2.0**-10
"""A scale this small is reached only if gradients are non-finite regardless of the scale."""


def make_optimizer(config: TrainConfig, parameters: Sequence[Tensor]) -> torch.optim.Optimizer:
    """Build the configured optimizer. SGD has no momentum if the algorithm has built-in momentum.

    The `eager` optimizers start faster because they do not import `torch._dynamo`.
    """
    common: dict[str, Any] = {"lr": config.lr, "weight_decay": config.weight_decay}
    if config.dtype == "float16":  # fused kernels skip an overflowed step without a host sync
        common["fused"] = True
    if config.optimizer != "sgd":
        optimizer_class = eager.Adam if config.optimizer == "adam" else eager.AdamW
        return optimizer_class(parameters, **common)
    momentum = 0.0 if find_algorithm(config.algorithm).has_builtin_momentum else config.momentum
    optimizer = eager.SGD(parameters, momentum=momentum, **common)
    if momentum and "fused" in common:  # a skipped first step would leave these uninitialized
        for parameter in parameters:
            optimizer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
    return optimizer


class ReplicaOptimizer:
    """An optimizer with dynamic loss scaling, which is active only for float16.

    Args:
        parameters: The trainable parameters, whose `.grad` are views of the flat gradient.
        optimizer: Updates some or all of them.
        dtype: The autocast dtype.

    Attributes:
        parameters: The trainable parameters.
        scaler: Scales the loss, and skips the steps whose gradients have overflowed.
    """

    def __init__(
        self, parameters: Sequence[Tensor], optimizer: torch.optim.Optimizer, dtype: str = "float32"
    ) -> None:
        self.parameters, self._optimizer = parameters, optimizer
        self.scaler = make_grad_scaler(dtype, parameters[0].device)
        optimized = {id(param) for group in optimizer.param_groups for param in group["params"]}
        self._unoptimized = [param for param in parameters if id(param) not in optimized]

    def unscale(self) -> None:
        """Divide the gradients by the loss scale, and record whether they have overflowed."""
        self.scaler.unscale_(self._optimizer)
        for parameter in self._unoptimized:  # these must not count toward the clipped norm
            if parameter.grad is not None:
                parameter.grad.zero_()

    def step(self, lr: float, skipped: Collection[int]) -> None:
        """Update the parameters, except those with the `skipped` indices."""
        for index in skipped:  # without a gradient, neither weight decay nor momentum applies
            self.parameters[index].grad = None
        set_learning_rate(self._optimizer, lr)
        self.scaler.step(self._optimizer)
        self.scaler.update()

    def check_loss_scale(self) -> None:
        """Raise `DivergenceError` if steps keep overflowing. This synchronizes the device."""
        if self.scaler.get_scale() < MIN_LOSS_SCALE:
            raise DivergenceError(
                "training diverged: the float16 gradients overflow at any loss scale",
                "try --dtype bfloat16, or a lower --lr",
            )

    def collect_state(self) -> dict[str, Tensor]:
        """Return the optimizer's state as checkpoint tensors, without the parameters."""
        tensors = collect_training_state(self._index_parameters(), self._optimizer)
        prefix = f"{PARAMETER_KEY_PREFIX}/"
        return {name: tensor for name, tensor in tensors.items() if not name.startswith(prefix)}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the result of `collect_state`."""
        parameters = self._index_parameters()
        current = {f"{PARAMETER_KEY_PREFIX}/{key}": value for key, value in parameters.items()}
        load_training_state(parameters, self._optimizer, {**tensors, **current})

    def _index_parameters(self) -> dict[str, Tensor]:
        return {str(index): parameter for index, parameter in enumerate(self.parameters)}
