"""Detection of optimizer steps that bypass `Gossip`, after which the replicas are not averaged.

The hook is global, because a trainer may wrap the optimizer or build another for the same
parameters.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from mlscale.core.errors import UserError
from mlscale.decentral.user_loop.hints import show_hints

ATTACH_HINT = (
    "call gossip.step() instead; if a trainer calls optimizer.step(), call gossip.attach() once "
    "before training; to train without gossip, call gossip.release() first"
)

_GUARDS: weakref.WeakSet[StepGuard] = weakref.WeakSet()


class StepGuard:
    """Rejects steps of the averaged parameters outside `allow_step`.

    Args:
        optimizers: The optimizers that `Gossip` was given. The list may grow.
        parameters: The averaged parameters.

    Attributes:
        hint: The hint of the error for a given optimizer. If None, a framework steps those.
        other_hint: The hint for any other optimizer.
    """

    def __init__(self, optimizers: Sequence[Optimizer], parameters: Iterable[Tensor]) -> None:
        self._optimizers = optimizers
        self._parameters = set(parameters)
        self._is_stepping = False
        self.hint: str | None = ATTACH_HINT
        self.other_hint = "pass both optimizers, as in Gossip(model, [first, second])"

    def enable(self) -> None:
        """Start checking the steps of all optimizers."""
        _GUARDS.add(self)
        _watch_optimizers()

    def release(self) -> None:
        """Allow all steps again."""
        _GUARDS.discard(self)

    def check_not_stepping(self) -> None:
        """Raise `UserError` inside `allow_step`, i.e. if the optimizer's step calls `Gossip`'s."""
        if self._is_stepping:
            with show_hints():
                raise UserError(
                    "optimizer.step() calls gossip.step(), which steps the optimizer itself",
                    "remove that assignment or hook, and call gossip.attach() once instead",
                )

    @contextmanager
    def allow_step(self) -> Iterator[None]:
        """Permit optimizer steps within the block."""
        self._is_stepping = True
        try:
            yield
        finally:
            self._is_stepping = False

    def check_step(self, optimizer: Optimizer) -> None:
        """Raise `UserError` if an optimizer may not step now."""
        if self._is_stepping or (self.hint is None and optimizer in self._optimizers):
            return
        stepped = _get_params(optimizer) & self._parameters
        # A wrapper, such as Lookahead or SAM, is checked when it steps the optimizer inside it.
        if not stepped or any(map(self._is_given, vars(optimizer).values())):
            return
        name = type(optimizer).__name__
        with show_hints():
            if stepped.difference(*map(_get_params, self._optimizers)):
                raise UserError(
                    f"{name} steps parameters of the model, but gossip was given only another "
                    "optimizer, so the replicas would not be averaged correctly",
                    self.other_hint,
                )
            if self.hint is not None:
                raise UserError(
                    f"{name}.step() was called outside Gossip, so the replicas would not be "
                    "averaged",
                    self.hint,
                )

    def _is_given(self, value: object) -> bool:
        return any(value is optimizer for optimizer in self._optimizers)


def _get_params(optimizer: Optimizer) -> set[Tensor]:
    return {param for group in optimizer.param_groups for param in group["params"]}


@functools.cache
def _watch_optimizers() -> None:
    """Register the hook, for the rest of the process."""
    register_optimizer_step_pre_hook(_check_step)


def _check_step(optimizer: Optimizer, *_: object) -> None:
    if not torch.compiler.is_compiling():
        for guard in _GUARDS:
            guard.check_step(optimizer)
