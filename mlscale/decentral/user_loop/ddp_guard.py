"""Detection of a `DistributedDataParallel` (DDP) wrapper that would keep the replicas identical.

A module has no reference to its wrapper, and frameworks wrap it after `Gossip` was created. The
guard therefore searches the live objects once, and watches for later wrappers. A wrapper is an
error only when it runs a forward pass whose gradients it will reduce, so one that is left over from
a warm-up with DDP is harmless.
"""

from __future__ import annotations

import functools
import weakref
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from mlscale.core.errors import UserError
from mlscale.core.training.ddp_wrappers import is_replicated, list_live_ddp_wrappers
from mlscale.decentral.user_loop.checks import REMOVE_DDP_HINT
from mlscale.decentral.user_loop.hints import show_hints

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor, nn

_GUARDS: weakref.WeakSet[DdpGuard] = weakref.WeakSet()


class DdpGuard:
    """Rejects DDP wrappers that reduce a model's gradients with another rank of a gossip group.

    Args:
        model: The model of this replica.
        parameters: Its trainable parameters.
        group: The gossip group, or None for the default group.
    """

    def __init__(
        self, model: nn.Module, parameters: Sequence[Tensor], group: dist.ProcessGroup | None
    ) -> None:
        self._model = model
        self._parameters = set(parameters)
        self._peers = _get_ranks(group) - {dist.get_rank()}
        self._has_checked_modules = False
        if self._peers:
            _GUARDS.add(self)
            _watch_new_wrappers()
            for ddp in list_live_ddp_wrappers():
                _watch_wrapper(ddp)

    def release(self) -> None:
        """Allow DDP again."""
        _GUARDS.discard(self)

    def check_wrapper(self, ddp: DistributedDataParallel) -> None:
        """Raise `UserError` if a wrapper reduces gradients of the model with a gossip peer."""
        shared_ranks = self._peers & _get_ranks(ddp.process_group)
        if shared_ranks and not self._parameters.isdisjoint(ddp.parameters()):
            with show_hints():
                raise UserError(
                    f"DistributedDataParallel all-reduces the gradients with rank "
                    f"{min(shared_ranks)}, which is also in the Gossip group, so the replicas "
                    "would never differ",
                    REMOVE_DDP_HINT,
                )

    def check_replicated_modules(self) -> None:
        """Check the modules of `replicate()`, which never calls its wrapper, at the first step."""
        if self._has_checked_modules:
            return
        for module in self._model.modules():
            if is_replicated(module):
                from torch.distributed._composable.replicate import replicate

                ddp = getattr(replicate.state(module), "_ddp", None)
                if ddp is not None:
                    self.check_wrapper(ddp)
        self._has_checked_modules = True


def _get_ranks(group: Any) -> set[int]:
    return set(dist.get_process_group_ranks(group or dist.group.WORLD))


@functools.cache
def _watch_new_wrappers() -> None:
    """Watch for `self.module = ...` in DDP's constructor, for the rest of the process."""
    register_module_module_registration_hook(_watch_wrapper)


def _watch_wrapper(module: nn.Module, *_: object) -> None:
    is_wrapper = isinstance(module, DistributedDataParallel)
    if _GUARDS and is_wrapper and _check_forward not in module._forward_pre_hooks.values():
        module.register_forward_pre_hook(_check_forward)


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _check_forward(ddp: DistributedDataParallel, _inputs: object) -> None:
    """A module-level hook, so that the wrapper can still be pickled."""
    if torch.is_grad_enabled() and ddp.require_backward_grad_sync:
        for guard in _GUARDS:
            guard.check_wrapper(ddp)
