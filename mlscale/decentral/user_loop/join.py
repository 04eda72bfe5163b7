"""Uneven inputs: ranks without data keep taking part in the exchanges of the others."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join, Joinable, JoinHook

from mlscale.core.distributed.monitor import RankMonitor
from mlscale.decentral.user_loop.calls import RankCalls


class UnevenInputsJoinable(Joinable):
    """Adds support for uneven inputs through PyTorch's `Join`, like DistributedDataParallel.

    Attributes:
        monitor: Identifies the missing rank when an exchange fails.
    """

    monitor: RankMonitor
    _calls: RankCalls
    _is_in_join_block = False
    _has_samples = False
    """Whether the script passes `samples`, so that a rank without data has none."""

    @property
    def is_joining(self) -> bool:
        """Whether this is inside `join`, or inside PyTorch's `Join` if torch exposes that."""
        return self._is_in_join_block or getattr(
            getattr(self, "_join_config", None), "enable", False
        )

    def shadow(self) -> None:
        """Take part in the other ranks' step after this rank has run out of data."""
        raise NotImplementedError

    def settle(self, *, is_last: bool) -> None:
        """Finalize a `join` block. All ranks call this together.

        Args:
            is_last: Whether this rank was among the last to run out of data.
        """
        raise NotImplementedError

    @contextmanager
    def join(self) -> Iterator[None]:
        """Allow ranks to take different numbers of steps in the block (uneven inputs).

        A rank that leaves the block keeps taking part in the other ranks' exchanges until all have
        left. To combine this with other joinables, use PyTorch's `Join([gossip, ...])`.

        Raises:
            MissingRankError: A rank exited or timed out.
        """
        self._is_in_join_block = True
        try:
            yield
            if self._calls.is_in_step:  # A forward pass has announced a step, but none followed.
                self.shadow()
            is_last = True
            while self._is_any_rank_active():
                self.shadow()
                is_last = False
            with self.monitor.watch():
                self.settle(is_last=is_last)
        finally:
            self._is_in_join_block = False

    def _is_any_rank_active(self) -> bool:
        self._calls.enter_step("the end of join()")
        counts = torch.zeros(2, device=self.join_device)
        with self.monitor.watch():
            dist.all_reduce(counts, group=self._calls.group)
        num_active, num_with_samples = counts.tolist()
        self._has_samples |= bool(num_with_samples)
        if not num_active:
            self._calls.leave_step()
        return bool(num_active)

    def announce(self) -> None:
        """Notify ranks without data that a step starts. This does nothing outside a join."""
        if not self._is_in_join_block:
            Join.notify_join_context(self)
            return
        counts = torch.ones(2, device=self.join_device)
        counts[1:].fill_(self._has_samples)
        with self.monitor.watch():
            dist.all_reduce(counts, group=self._calls.group, async_op=True)

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Return the hook that PyTorch's `Join` runs on a rank that is out of data."""
        return _ShadowJoinHook(self)

    @property
    def join_device(self) -> torch.device:
        """The device on which PyTorch's `Join` counts the active ranks."""
        raise NotImplementedError

    @property
    def join_process_group(self) -> Any:
        """The process group that PyTorch's `Join` uses."""
        raise NotImplementedError


class _ShadowJoinHook(JoinHook):
    def __init__(self, joinable: UnevenInputsJoinable) -> None:
        self._joinable = joinable

    def main_hook(self) -> None:
        self._joinable.shadow()

    def post_hook(self, is_last_joiner: bool) -> None:
        self._joinable.settle(is_last=is_last_joiner)
