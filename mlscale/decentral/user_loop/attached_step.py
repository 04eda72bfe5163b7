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
from mlscale.decentral.user_loop.checks import unwrap_optimizer
from mlscale.decentral.user_loop.hints import show_hints
from mlscale.decentral.user_loop.steps import LoopSteps


class TrainerAttachment:
    """Lets a trainer take a replica's steps by calling `step` of its optimizers.

    Attributes:
        is_active: Whether the optimizers' `step` is replaced.
    """

    def __init__(self, steps: LoopSteps) -> None:
        self._steps = steps
        self._replacements = ExitStack()
        self.is_active = False

    def attach(self, max_grad_norm: float | None) -> None:
        """Replace `step` of each optimizer, undoing an earlier replacement."""
        self.release()
        is_single = len(self._steps.optimizers) == 1
        # A framework's wrapper may skip the step, e.g. to accumulate gradients.
        for optimizer in map(unwrap_optimizer, self._steps.optimizers):
            step = functools.partial(self._step, optimizer, max_grad_norm=max_grad_norm)
            replacement = _replace_step(optimizer, step, accepts_closure=is_single)
            self._replacements.enter_context(replacement)
        self.is_active = True
        self._steps.guard.hint = "pass Gossip the optimizer whose step() the trainer calls"

    def release(self) -> None:
        """Restore `step` of each optimizer."""
        self._replacements.close()
        self.is_active = False

    def _step(
        self,
        optimizer: Optimizer,
        update: Callable[[], object],
        *,
        is_scaled: bool,
        max_grad_norm: float | None,
    ) -> None:
        steps = self._steps
        if is_scaled and max_grad_norm is not None and len(steps.optimizers) > 1:
            raise UserError(
                "attach(max_grad_norm=...) cannot unscale the gradients of several optimizers",
                "call scaler.unscale_() for each optimizer, and clip the gradients yourself",
            )
        is_first = steps.turns.is_first(optimizer)
        if is_first:
            steps.prepare(None, is_scaled=is_scaled, method="attach")
        with torch.no_grad(), steps.guard.allow_step():
            if is_first:
                steps.before_update(max_grad_norm)
            update()
            if steps.turns.end_turn(optimizer):
                steps.after_update()


class StepAndMix(Protocol):
    """Runs a decentralized algorithm around a function that updates the parameters."""

    def __call__(self, update: Callable[[], object], *, is_scaled: bool) -> None:
        """Take one step. `is_scaled` is whether the trainer uses a gradient scaler."""


@contextmanager
def _replace_step(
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
