"""torch's optimizers for steps that are never compiled, without importing the compiler.

Their methods are wrapped in hints for `torch.compile`, and the first call of one imports
`torch._dynamo`, which takes about as long as importing torch. These classes call what is inside the
wrappers: the same arithmetic and the same state.
"""

from __future__ import annotations

import inspect
from typing import TypeVar

import torch

Kind = TypeVar("Kind", bound=type[torch.optim.Optimizer])


def _unwrapped(kind: Kind) -> Kind:
    """Give a class the methods that it inherits, without their wrappers."""
    for name in ("add_param_group", "zero_grad", "state_dict", "load_state_dict", "step"):
        method = inspect.unwrap(getattr(kind, name))
        # The wrapper of a step also turns gradients off
        setattr(kind, name, torch.no_grad()(method) if name == "step" else method)
    return kind


@_unwrapped
class SGD(torch.optim.SGD):
    """`torch.optim.SGD`, not `differentiable`."""


@_unwrapped
class Adam(torch.optim.Adam):
    """`torch.optim.Adam`, not `differentiable`."""


@_unwrapped
class AdamW(torch.optim.AdamW):
    """`torch.optim.AdamW`, not `differentiable`."""
