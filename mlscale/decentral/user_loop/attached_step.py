"""The replacement of `optimizer.step` with which a trainer takes the steps of a `Gossip`.

A `GradScaler` normally skips `optimizer.step()` after an overflow, and the neighbors of that rank
would then miss an exchange. It always calls the step of an optimizer that handles the scaling
itself, as the fused ones do, and passes it the attributes `grad_scale` and `found_inf`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import MethodType
from typing import Any, Protocol

import torch
from torch.optim import Optimizer

from mlscale.core.errors import UserError
from mlscale.core.system.overrides import add_attribute, override_attribute
from mlscale.decentral.user_loop.hints import show_hints


class StepAndMix(Protocol):
    """Runs a decentralized algorithm around a function that updates the parameters."""

    def __call__(self, update: Callable[[], object], *, is_scaled: bool) -> None:
        """Take one step. `is_scaled` is whether the trainer uses a gradient scaler."""


@contextmanager
def replace_step(
    optimizer: Optimizer, step_and_mix: StepAndMix, *, accepts_closure: bool
) -> Iterator[None]:
    """Make `optimizer.step` go through `step_and_mix` inside the block."""
    update = optimizer.step

    # Schedulers need a method, and look for an attribute that they have set on the original.
    @functools.wraps(update)
    @show_hints()
    def step(_optimizer: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
        if closure is not None and not accepts_closure:
            raise UserError(
                "Gossip does not support a closure with several optimizers",
                "call loss.backward(), and then step() of each optimizer",
            )
        with torch.enable_grad():
            loss = None if closure is None else closure()
        found_inf = vars(optimizer).get("found_inf")
        if found_inf is None:
            step_and_mix(update, is_scaled=False)
            return loss
        _unscale_gradients(optimizer)
        with (
            override_attribute(optimizer, "grad_scale", None),
            override_attribute(optimizer, "found_inf", None),
        ):
            step_and_mix(_skip_update if found_inf else update, is_scaled=True)
        return loss

    with ExitStack() as stack:
        stack.enter_context(override_attribute(optimizer, "step", MethodType(step, optimizer)))
        stack.enter_context(add_attribute(optimizer, "_step_supports_amp_scaling", True))
        yield


def _skip_update() -> None:
    """Leave the parameters unchanged."""


@torch.no_grad()
def _unscale_gradients(optimizer: Optimizer) -> None:
    scale = vars(optimizer).get("grad_scale")
    if scale is None:  # the trainer has called `scaler.unscale_`
        return
    factor = 1 / float(scale)
    for group in optimizer.param_groups:
        for param in group["params"]:
            if param.grad is not None:
                param.grad.mul_(factor)
