"""Uneven inputs: ranks without data keep taking part in the exchanges of the others."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join, Joinable, JoinHook

from mlscale.core.system.overrides import override_attribute
from mlscale.decentral.exchange.group import broadcast_from_source_rank
from mlscale.decentral.user_loop.parts import ReplicaParts


class UnevenInputs:
    """Tells the ranks that have run out of data whether another step follows.

    Args:
        joinable: The object that a script may pass to PyTorch's `Join`.
        parts: Its replica.

    Attributes:
        is_shadow: Whether this rank is in a step for which it has no data.
        has_samples: Whether the script passes `samples`, so that a rank without data has none.
    """

    def __init__(self, joinable: Joinable, parts: ReplicaParts) -> None:
        self._joinable = weakref.ref(joinable)  # A cycle would keep a deleted `Gossip` active.
        self._parts = parts
        self._is_in_block = False
        self.is_shadow = False
        self.has_samples = False

    @property
    def is_joining(self) -> bool:
        """Whether this is inside `join`, or inside PyTorch's `Join` if torch exposes that."""
        config = getattr(self._joinable(), "_join_config", None)
        return self._is_in_block or getattr(config, "enable", False)

    def as_shadow(self) -> AbstractContextManager[object]:
        """Mark the step in a block as one without data, which is not announced."""
        return override_attribute(self, "is_shadow", True)

    @contextmanager
    def join(self, hook: JoinHook) -> Iterator[None]:
        """Run a hook after the block as PyTorch's `Join` does, but detect a missing rank."""
        self._is_in_block = True
        try:
            yield
            if self._parts.calls.is_in_step:  # A forward pass announced a step, but none followed.
                hook.main_hook()
            is_last = True
            while self._is_any_rank_active():
                hook.main_hook()
                is_last = False
            with self._parts.mixer.monitor.watch():
                hook.post_hook(is_last)
        finally:
            self._is_in_block = False

    def _is_any_rank_active(self) -> bool:
        calls = self._parts.calls
        calls.enter_step("the end of join()")
        counts = torch.zeros(2, device=self._parts.flat.x.device)
        with self._parts.mixer.monitor.watch():
            dist.all_reduce(counts, group=calls.group)
        num_active, num_with_samples = counts.tolist()
        self.has_samples |= bool(num_with_samples)
        if not num_active:
            calls.leave_step()
        return bool(num_active)

    def announce(self) -> None:
        """Notify ranks without data that a step starts. This does nothing outside a join."""
        if self._is_in_block:
            counts = torch.ones(2, device=self._parts.flat.x.device)
            counts[1:].fill_(self.has_samples)
            with self._parts.mixer.monitor.watch():
                dist.all_reduce(counts, group=self._parts.calls.group, async_op=True)
        elif (joinable := self._joinable()) is not None:
            Join.notify_join_context(joinable)

    def settle(self, *, is_last: bool) -> None:
        """With allreduce, broadcast the model of the last active rank."""
        parts = self._parts
        if parts.algorithm_class.averages_gradients:  # The learning rate may have changed.
            parts.flat.read_parameters()
            broadcast_from_source_rank(parts.flat.x, parts.mixer.group, is_source=is_last)
            parts.flat.write_parameters()


class ShadowJoinHook(JoinHook):
    """Join hook for a rank whose inputs are exhausted. See `Gossip.shadow` and `Gossip.settle`."""

    def __init__(self, shadow: Callable[[], None], settle: Callable[..., None]) -> None:
        self._shadow = shadow
        self._settle = settle

    def main_hook(self) -> None:
        """Take part in one step of the other ranks."""
        self._shadow()

    def post_hook(self, is_last_joiner: bool) -> None:
        """End the block, once all ranks have run out of data."""
        self._settle(is_last=is_last_joiner)
