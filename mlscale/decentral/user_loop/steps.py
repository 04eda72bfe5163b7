"""The steps of a custom training loop: their checks, their start and the optimizers' updates."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from mlscale.core.errors import UserError
from mlscale.decentral.algorithms.base import Algorithm, overrides_hook
from mlscale.decentral.algorithms.registry import is_custom_algorithm
from mlscale.decentral.user_loop.checks import check_optimizer_covered
from mlscale.decentral.user_loop.ddp_guard import DdpGuard
from mlscale.decentral.user_loop.gradient_trackers import GradientModificationTracker
from mlscale.decentral.user_loop.join import UnevenInputs
from mlscale.decentral.user_loop.optimizers import OptimizerTurns, warn_if_resumed_alone
from mlscale.decentral.user_loop.parts import ReplicaParts
from mlscale.decentral.user_loop.step_guard import StepGuard


class LoopSteps:
    """Checks each step, counts it across ranks, and runs the algorithm around the update.

    Args:
        parts: This rank's replica.
        optimizers: Its optimizers. The list may grow before the first step.
        uneven: Announces the steps to ranks without data.

    Attributes:
        guard: Rejects the optimizer steps that are taken elsewhere.
        turns: Follows a trainer that steps each optimizer.
        hooks: The hooks on the model, which `release` removes.
        may_be_resumed_alone: Whether the next step checks for an optimizer that was resumed
            without DiLoCo's state.
        is_released: Whether `release` was called.
    """

    def __init__(
        self, parts: ReplicaParts, optimizers: list[Optimizer], uneven: UnevenInputs
    ) -> None:
        self._parts = parts
        self._uneven = uneven
        self.optimizers = optimizers
        self.guard = StepGuard(optimizers, parts.flat.parameters)
        self.turns = OptimizerTurns(optimizers)
        self.hooks: list[RemovableHandle] = []
        self.may_be_resumed_alone = parts.name == "diloco"
        self.is_released = False
        self._sends_early = is_custom_algorithm(parts.algorithm_class) or overrides_hook(
            parts.algorithm_class, "before_forward"
        )
        self._modification_tracker: GradientModificationTracker | None = None
        self._ddp_guard = DdpGuard(parts.model, parts.flat.parameters, parts.group)
        self.guard.enable()

    def register_hooks(self) -> None:
        """Register the forward and backward hooks of the algorithm."""
        parts = self._parts
        if parts.algorithm_class.averages_gradients and dist.get_world_size(parts.group) > 1:
            self._modification_tracker = GradientModificationTracker(parts.flat.parameters)
            self.hooks += self._modification_tracker.hooks
        if overrides_hook(parts.algorithm_class, "before_forward"):
            self.hooks.append(self._register_begin_hook())

    def _register_begin_hook(self) -> RemovableHandle:
        """Begin each step in a forward pre-hook, so that early sends overlap with the computation.

        The hook uses weak references, so the model can still be copied and garbage-collected. It
        communicates, so `torch.compile` must not trace it.
        """
        steps_ref = weakref.ref(self)
        model = weakref.ref(self._parts.model)

        def begin(module: nn.Module, inputs: Any) -> None:
            steps = steps_ref()
            is_training = module is model() and module.training and torch.is_grad_enabled()
            if steps and is_training and not steps._parts.mean.is_swapped_in:
                with torch.no_grad():
                    steps.begin()

        hook = torch.compiler.disable(begin)  # type: ignore[no-untyped-call]
        return self._parts.model.register_forward_pre_hook(hook)

    def begin(self) -> Algorithm:
        """Begin a step before its forward pass. One that sends nothing yet need not be taken."""
        if self._sends_early:
            self.enter()
        return self._parts.stepper.begin_step()

    def enter(self) -> None:
        """Count the step before its first exchange, and announce it to ranks without data."""
        parts, uneven = self._parts, self._uneven
        parts.stepper.buffers.is_source = not uneven.is_shadow if uneven.is_joining else None
        if parts.sync.round_seconds is not None:  # Only the ends of rounds are counted.
            return
        if parts.calls.enter_step() and not uneven.is_shadow:
            uneven.announce()

    def check_can_step(self, closure: Any = None) -> None:
        """Raise `UserError` if the model was released or moved, or if a closure was passed."""
        parts = self._parts
        if self.is_released:
            raise UserError(
                "cannot step a Gossip whose model was released",
                "call step() on the Gossip that now wraps the model",
            )
        self.guard.check_not_stepping()
        if parts.mean.is_swapped_in:
            raise UserError("cannot step inside use_mean()", "leave the block before training")
        if closure is not None:
            raise UserError(
                "Gossip.step() does not support a closure",
                "call loss.backward() and then gossip.step()",
            )
        if parts.sync.round_seconds is not None and self._uneven.is_joining:
            raise UserError(
                "join() does not support round_seconds", "call finish() after the last step instead"
            )
        if parts.stepper.algorithm is None:
            parts.stepper.check_sharding_unchanged()
        self._ddp_guard.check_replicated_modules()
        parts.flat.check_unchanged()
        for optimizer in self.optimizers:
            check_optimizer_covered(optimizer, parts.flat.parameters)

    def prepare(self, closure: Any, *, is_scaled: bool, method: str) -> None:
        """Check that the algorithm can step on the current gradients.

        `method` is the method of `Gossip` to which the script would pass `max_grad_norm`.
        """
        self.check_can_step(closure)
        self._parts.mean.statistics.record_step()
        if self.may_be_resumed_alone:
            self.may_be_resumed_alone = False
            warn_if_resumed_alone(self.optimizers)
        if is_scaled and overrides_hook(self._parts.algorithm_class, "transform_gradient"):
            raise UserError(
                f"{self._parts.name} modifies gradients and does not support GradScaler",
                "train in bfloat16, which needs no scaler, or use atc, awc, sgp or choco",
            )
        if self._modification_tracker and self._modification_tracker.check_and_reset():
            warnings.warn(
                "gradients were modified locally after backward(); to clip the averaged "
                f"gradient, as with DistributedDataParallel, call gossip.{method}"
                "(max_grad_norm=...)",
                stacklevel=3,
            )

    def accept_modified_gradients(self) -> None:
        """Do not warn that the current gradients differ from those of the backward pass."""
        if self._modification_tracker:
            self._modification_tracker.check_and_reset()

    def take(
        self,
        update: Callable[[], object],
        max_grad_norm: float | None = None,
        samples: float | None = None,
    ) -> None:
        """Take a whole step, in which `update` changes the parameters."""
        with torch.no_grad(), self.guard.allow_step():
            self.before_update(max_grad_norm)
            update()
            self.after_update(samples)

    def before_update(self, max_grad_norm: float | None) -> None:
        """Count the step, clip the gradients, and run the hooks that precede the update."""
        self.enter()
        self._parts.stepper.prepare_update(max_grad_norm)

    def update(self, scaler: torch.amp.GradScaler | None = None) -> None:
        """Step each optimizer."""
        for optimizer in self.optimizers:
            if scaler is None:
                optimizer.step()
            else:
                scaler.step(optimizer)

    def after_update(self, samples: float | None = None) -> None:
        """Mix the updated parameters, and end the step."""
        self._parts.stepper.after_optimizer_step(self.optimizers[0], samples)

    def release(self) -> None:
        """Remove the hooks and guards, and reject further steps."""
        for hook in self.hooks:
            hook.remove()
        self._ddp_guard.release()
        self.guard.release()
        self.is_released = True
