"""The optimizer step that all trainers share: construction, schedule, scaling, clipping and modes.

optimizer = ManagedOptimizer(build_optimizer("adamw", parameters, lr=lr), [model])
optimizer.train()
optimizer.scaler.scale(loss).backward()
optimizer.unscale_and_clip(max_norm)
optimizer.step(lr)
optimizer.zero_grad()
with optimizer.evaluation():
...
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from mlscale.core.errors import DivergenceError
from mlscale.core.training.modes import TrainingModes
from mlscale.core.training.optimizers import set_learning_rate
from mlscale.core.training.precision import make_grad_scaler, suggest_wider_dtype

MIN_LOSS_SCALE = 2.0**-10
"""A scale this small is reached only if gradients are non-finite regardless of the scale."""


def build_optimizer(
    name: str, params: Iterable[Any], *, momentum: float = 0.0, **options: Any
) -> Optimizer:
    """Build a built-in optimizer. By default, it is fused if the parameters are dense and on CUDA.

    A fused optimizer takes one pass over the parameters, and skips an overflowed float16 step
    without synchronizing with the host.

    Args:
        name: "sgd", "adam" or "adamw".
        params: Parameters or parameter groups.
        momentum: Applies only to SGD.
        **options: Other arguments of the optimizer, such as `lr`.
    """
    params = list(params)
    if "fused" not in options and _can_fuse_on_cuda(params):
        options["fused"] = True
    if name != "sgd":
        classes: dict[str, type[Optimizer]] = {"adam": torch.optim.Adam, "adamw": torch.optim.AdamW}
        return classes[name](params, **options)
    optimizer = torch.optim.SGD(params, momentum=momentum, **options)
    if momentum and options.get("fused"):  # a skipped first step would leave these uninitialized
        for param in list_optimized_parameters(optimizer):
            optimizer.state[param]["momentum_buffer"] = torch.zeros_like(param)
    return optimizer


def _can_fuse_on_cuda(params: list[Any]) -> bool:
    """Fused kernels read each tensor as one block, which a view of stacked replicas is not."""
    groups = (item["params"] if isinstance(item, dict) else [item] for item in params)
    return all(
        param.is_cuda and param.is_floating_point() and _is_dense(param)
        for group in groups
        for param in group
    )


def _is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor fills a block of memory, with its dimensions in any order."""
    order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    return tensor.detach().permute(order).is_contiguous()


def list_optimized_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [param for group in optimizer.param_groups for param in group["params"]]


class ManagedOptimizer:
    """An optimizer together with its loss scaler and the modes of the modules that it trains.

    An optimizer that has `train()` and `eval()` methods, as schedule-free optimizers do, follows
    the modules' mode.

    Args:
        optimizer: The optimizer.
        modules: The trained modules. Submodules that are in eval mode now stay there.
        dtype: The autocast dtype. Loss scaling is enabled only for float16.

    Attributes:
        optimizer: The optimizer.
        scaler: Scales the loss, and skips the steps whose gradients have overflowed.
        has_modes: Whether the optimizer evaluates other weights than those that it trains.
    """

    def __init__(
        self, optimizer: Optimizer, modules: Iterable[nn.Module] = (), dtype: str = "float32"
    ) -> None:
        self.optimizer = optimizer
        self._modes = TrainingModes(modules)
        self._params = list_optimized_parameters(optimizer)
        self.scaler = make_grad_scaler(dtype, self._params[0].device)
        self.has_modes = all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))
        self._is_training = False
        self._switch_optimizer(training=True)

    def train(self) -> None:
        """Switch the modules and the optimizer to training."""
        self._modes.train()
        self._switch_optimizer(training=True)

    def eval(self) -> None:
        """Switch the modules and the optimizer to evaluation, e.g. to export the final model."""
        self._modes.eval()
        self._switch_optimizer(training=False)

    @contextlib.contextmanager
    def evaluation(self) -> Iterator[None]:
        """Call `eval`, and afterward `train`. The training weights are restored bit for bit."""
        saved = [(param, param.detach().clone()) for param in self._params if self.has_modes]
        self.eval()
        try:
            yield
        finally:
            self.train()
            for param, values in saved:
                param.detach().copy_(values)

    def _switch_optimizer(self, *, training: bool) -> None:
        if self.has_modes and training != self._is_training:
            getattr(self.optimizer, "train" if training else "eval")()
        self._is_training = training

    def unscale(self) -> None:
        """Divide the gradients by the loss scale, and record whether they have overflowed."""
        self.scaler.unscale_(self.optimizer)

    def unscale_and_clip(self, max_norm: float, params: Iterable[Tensor] | None = None) -> Tensor:
        """Unscale the gradients, clip their global L2 norm, and return it as it was before.

        Args:
            max_norm: The clipping threshold.
            params: The parameters in the order in which their norms are summed. Default: the
                optimizer's order.
        """
        self.unscale()
        return torch.nn.utils.clip_grad_norm_(self._params if params is None else params, max_norm)

    def set_lr(self, lr: float) -> None:
        """Set the learning rate, preserving the ratios between a user's parameter groups."""
        set_learning_rate(self.optimizer, lr)

    def step(self, lr: float) -> None:
        """Update the parameters at a learning rate, unless their gradients have overflowed."""
        self.set_lr(lr)
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def zero_grad(self) -> None:
        """Set the gradients to None."""
        self.optimizer.zero_grad(set_to_none=True)

    def check_loss_scale(self, scale: float | None = None) -> None:
        """Raise `DivergenceError` if steps keep overflowing. Without `scale`, it synchronizes."""
        if (self.scaler.get_scale() if scale is None else scale) < MIN_LOSS_SCALE:
            raise DivergenceError(
                "training diverged: the float16 gradients overflow at every loss scale",
                f"try {suggest_wider_dtype(self._params[0].device)}, or a lower --lr",
            )
