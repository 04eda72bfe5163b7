"""PyTorch optimizers for eager-only training that avoid importing `torch._dynamo`.

Optimizer methods are wrapped for `torch.compile`, and the first call imports `torch._dynamo`, which
is about as slow as importing torch. These subclasses call the unwrapped methods, with identical
arithmetic and state. A method with any other wrapper is inherited unchanged.
"""

from __future__ import annotations

import inspect
from typing import Any, TypeVar

import torch

OptimizerClass = TypeVar("OptimizerClass", bound=type[torch.optim.Optimizer])

SKIPPABLE_WRAPPERS = ("_disable_dynamo", "_use_grad_for_differentiable", "profile_hook_step")
"""PyTorch's private decorators that eager training is known not to need."""


def _has_unknown_wrapper(method: Any) -> bool:
    while hasattr(method, "__wrapped__"):
        scopes = getattr(getattr(method, "__code__", None), "co_qualname", "").split(".")
        if set(scopes).isdisjoint(SKIPPABLE_WRAPPERS):
            return True
        method = method.__wrapped__
    return False


def _unwrap_methods(cls: OptimizerClass) -> OptimizerClass:
    """Override an optimizer class's inherited methods with their unwrapped versions."""
    for name in ("add_param_group", "zero_grad", "state_dict", "load_state_dict", "step"):
        if _has_unknown_wrapper(getattr(cls, name)):
            continue
        method = inspect.unwrap(getattr(cls, name))
        # The wrapper of `step` also disables gradient tracking.
        setattr(cls, name, torch.no_grad()(method) if name == "step" else method)
    return cls


@_unwrap_methods
class SGD(torch.optim.SGD):
    """`torch.optim.SGD` without the `torch.compile` wrappers or `differentiable` support."""


@_unwrap_methods
class Adam(torch.optim.Adam):
    """`torch.optim.Adam` without the `torch.compile` wrappers or `differentiable` support."""


@_unwrap_methods
class AdamW(torch.optim.AdamW):
    """`torch.optim.AdamW` without the `torch.compile` wrappers or `differentiable` support."""
