"""Agree on the step at which all ranks react to a signal.

Between two exchanges, the ranks are at different steps, and one that is ahead may already wait in
the next exchange, where it cannot handle a signal. So a thread answers for each rank. Once any
rank has a request, each proposes the next point that it has not passed, and stops there until it
knows the latest proposal. No rank can have passed that one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

import torch.distributed as dist

from mlscale.decentral.user_loop.calls import RankCalls


class CommonStep:
    """Turns a request on any rank into an event at the same point on all ranks.

    Args:
        calls: The calls of the replica.
        name: Distinguishes the kinds of request of one replica.
        is_requested: Returns whether this rank has a request. The thread also calls it.
    """

    def __init__(self, calls: RankCalls, name: str, is_requested: Callable[[], bool]) -> None:
        self._calls = calls
        self._store = calls.order.store
        self._prefix = f"{calls.run_id}/{name}"
        self._is_requested = is_requested
        self._lock = threading.Lock()
        self._num_events = self._num_passed = 0
        self._has_proposed = False
        self._target: int | None = None
        calls.order.listeners.append(self._listen)

    def release(self) -> None:
        """Stop answering the other ranks."""
        self._calls.order.listeners.remove(self._listen)

    def _get_key(self, name: str | int) -> str:
        return f"{self._prefix}/{self._num_events}/{name}"

    def _listen(self) -> None:
        key = self._get_key("request")
        if not self._has_proposed and (self._is_requested() or self._store.check([key])):
            with self._lock:
                if key == self._get_key("request"):
                    self._propose()

    def _propose(self) -> None:
        if not self._has_proposed:
            self._store.set(self._get_key("request"), "1")
            self._store.set(self._get_key(dist.get_rank()), str(self._num_passed + 1))
            self._has_proposed = True

    def run_if_due(self, action: Callable[[], None]) -> None:
        """Pass a point that all ranks pass in the same order, and act if it is the agreed one.

        Args:
            action: Handles the request, and must withdraw it.

        Raises:
            MissingRankError: A rank exited or timed out.
        """
        with self._lock:
            if self._is_requested():
                self._propose()
            self._num_passed += 1
            if not self._has_proposed:
                return
        if self._target is None:
            keys = [self._get_key(rank) for rank in range(dist.get_world_size())]
            with self._calls.monitor.watch():
                self._calls.order.wait_until(lambda: self._store.check(keys))
                self._target = max(map(int, self._store.multi_get(keys)))
        if self._num_passed == self._target:
            action()
            with self._lock:
                self._num_events += 1
                self._has_proposed, self._target = False, None
