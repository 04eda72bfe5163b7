"""Detect ranks that make different calls, before one of them receives another call's data.

A call is a step or a meeting. A step starts its exchanges at once, and only notes its position.
Every other call that communicates begins with a meeting, in which all ranks compare their calls
over a separate channel. A meeting therefore never pairs with a step's messages, but the two can
wait for each other. To find that out, a thread publishes each rank's position in the store:

    rank 0: meeting "mean_state()", after 6 steps since the last meeting
    rank 1: step 8 since the last meeting

Rank 1 has passed the meeting, and will never join it. At step 5, it would only be slower.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from mlscale.core.distributed.store import POST_FAILURE_STORE_TIMEOUT_S, TimeoutStore
from mlscale.decentral.exchange.private_groups import (
    close_connections,
    duplicate_group,
    get_timeout,
    uses_gloo,
)
from mlscale.supervised.distributed.tensor_specs import gather_integers

TICK_S = 0.25
STEP_PATIENCE_S = 2.0
"""A step may take this long before its rank asks the store about the others."""
MAX_CHECK_INTERVAL_S = 4.0
ACKNOWLEDGMENT_TIMEOUT_S = 3.0
HEADER_BYTES = 256
NUM_CHANNELS = 62
"""The channels in use are the bits of an int64."""
MISMATCH_KEY = "mismatch"

_ORDERS: weakref.WeakKeyDictionary[dist.ProcessGroup, dict[str, CallOrder]] = (
    weakref.WeakKeyDictionary()
)
"""By process group and device type. They are reused, because process groups are never freed."""


class Call(NamedTuple):
    """A rank's step or meeting.

    Attributes:
        rank: The global rank.
        name: The call as the script makes it.
        step: The number of steps that the replica has completed.
        channel: Identifies the `Gossip` among those of the process group.
        is_meeting: Whether this is a meeting or a step.
        num_meetings: The meetings that the rank had completed before.
        num_steps: The steps that it has begun since then, on all channels.
        value: A small JSON value for the other ranks in the meeting.
    """

    rank: int
    name: str
    step: int
    channel: int
    is_meeting: bool
    num_meetings: int
    num_steps: int
    value: Any = None

    def describe(self) -> str:
        """Return a clause for an error message."""
        return f"rank {self.rank} is in {self.describe_call()}"

    def describe_call(self) -> str:
        """Return the name with the step."""
        if self.is_meeting:
            return f"{self.name} after step {self.step}"
        return f"{self.name} for step {self.step + 1}"

    def blocks(self, other: Call) -> bool:
        """Return whether this call can never complete because another rank has made `other`."""
        if self.num_meetings != other.num_meetings or other.is_meeting:
            return False  # Two meetings compare their calls themselves.
        if self.is_meeting:
            return other.num_steps > self.num_steps
        return other.num_steps == self.num_steps and other.channel != self.channel


class CallOrder:
    """The calls of all `Gossip` objects of a process group on this rank.

    Attributes:
        store: The process group's store, with a prefix of its own.
        timeout_s: The process group's timeout.
        users: The object that uses each channel.
        listeners: Functions that the thread calls at regular intervals.
        pending: The call that this rank is in.
        mismatch: Two calls that block each other, once they are known.
        is_usable: False after an exchange has failed.
    """

    def __init__(self, group: dist.ProcessGroup, device: torch.device, nonce: int) -> None:
        self._rank = dist.get_rank()
        self._ranks = dist.get_process_group_ranks(group)
        default_store = dist.distributed_c10d._get_default_store()
        self.store = dist.PrefixStore(f"mlscale/calls/{nonce}", default_store)  # type: ignore[attr-defined]
        self.timeout_s = get_timeout(group, device).total_seconds()
        self.users: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.listeners: list[Callable[[], None]] = []
        self.pending: Call | None = None
        self.mismatch: tuple[Call, Call] | None = None
        self.is_usable = True
        self._num_meetings = self._num_steps = 0
        self._latest_step: Call | None = None
        self._published: Call | None = None
        self._published_s = self._next_check_s = 0.0
        self._groups: dict[int, dist.ProcessGroup] = {}
        self._meeting_group: dist.ProcessGroup | None = None
        if len(self._ranks) == 1:
            return
        if uses_gloo(group, device):
            self._meeting_group = duplicate_group(group, nonce)
        stop = threading.Event()
        thread = threading.Thread(target=_watch, args=(weakref.ref(self), stop), daemon=True)
        thread.start()
        weakref.finalize(self, _stop_watching, thread, stop)

    @staticmethod
    def open_channel(
        group: dist.ProcessGroup, device: torch.device, user: object
    ) -> tuple[CallOrder, int, int]:
        """Reserve a channel. All ranks must call this.

        Returns:
            The group's order, a channel that was free on all ranks, and a shared random number.
        """
        orders = _ORDERS.setdefault(group, {})
        order = orders.get(device.type)
        is_usable = order is not None and order.is_usable
        used = 0 if order is None else sum(1 << channel for channel in order.users)
        rows = gather_integers([secrets.randbits(62), is_usable, used], group, device)
        nonce = rows[0][0]
        if order is None or not all(row[1] for row in rows):
            order = orders[device.type] = CallOrder(group, device, nonce)
        free = (bit for bit in range(NUM_CHANNELS) if not any(row[2] >> bit & 1 for row in rows))
        channel = next(free, 0)
        if order._meeting_group is not None and channel not in order._groups:
            order._groups[channel] = duplicate_group(group, nonce + 1)
        order.users[channel] = user
        order._end_meeting()  # The ranks have just met in the gather.
        return order, channel, nonce

    def get_group(self, channel: int) -> dist.ProcessGroup | None:
        """Return the private group of a channel, or None if it uses the script's group."""
        return self._groups.get(channel)

    def enter_step(self, name: str, step: int, channel: int, *, is_new: bool) -> None:
        """Note that a step may communicate from now on. `is_new` is false if it did so before."""
        if is_new:
            self._num_steps += 1
        call = Call(self._rank, name, step, channel, False, self._num_meetings, self._num_steps)
        self.pending = self._latest_step = call

    def meet(self, name: str, step: int, channel: int, value: Any) -> list[Call]:
        """Wait until all ranks are in a meeting, and return their calls.

        Raises:
            RuntimeError: A rank has exited, timed out or passed the meeting.
        """
        position = self._num_meetings, self._num_steps
        call = self.pending = Call(self._rank, name, step, channel, True, *position, value)
        if len(self._ranks) == 1:
            calls = [call]
        elif self._meeting_group is None:
            calls = self._gather_in_store(call)
        else:
            content = bytearray(json.dumps(call).encode().ljust(HEADER_BYTES))
            header = torch.frombuffer(content, dtype=torch.uint8)
            headers = [torch.empty_like(header) for _ in self._ranks]
            dist.all_gather(headers, header, group=self._meeting_group)
            calls = [Call(*json.loads(item.numpy().tobytes())) for item in headers]
        self._end_meeting()
        return calls

    def _end_meeting(self) -> None:
        self.pending = self._latest_step = None
        self._num_meetings += 1
        self._num_steps = 0

    def _gather_in_store(self, call: Call) -> list[Call]:
        # No rank is more than one meeting ahead, so two keys per rank suffice.
        prefix = f"meeting/{call.num_meetings % 2}"
        self.store.set(f"{prefix}/{self._rank}", json.dumps(call))
        calls: list[Call] = []

        def have_all_arrived() -> bool:
            if keys := self._find_keys(prefix):
                calls[:] = [Call(*json.loads(text)) for text in self.store.multi_get(keys)]
            return {item.num_meetings for item in calls} == {call.num_meetings}

        self.wait_until(have_all_arrived)
        return calls

    def _find_keys(self, prefix: str) -> list[str] | None:
        """Return a key for each rank, or None unless all exist. Reading any other would block."""
        keys = [f"{prefix}/{rank}" for rank in self._ranks]
        return keys if self.store.check(keys) else None

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Poll a condition that depends on other ranks, and fail as a collective would.

        Raises:
            RuntimeError: The timeout has passed, or the ranks have made different calls.
        """
        start_s = time.monotonic()
        while not condition():
            waited_s = time.monotonic() - start_s
            if self.mismatch is not None or waited_s > self.timeout_s:
                raise RuntimeError("timed out while waiting for the other ranks")
            time.sleep(min(waited_s / 10, TICK_S))

    def tick(self) -> None:
        """In the thread, publish this rank's position, and check a call that keeps waiting."""
        for listener in list(self.listeners):
            listener()
        pending = self.pending
        call = pending or self._latest_step
        if call is None or not self.is_usable:
            return
        now_s = time.monotonic()
        if call is not self._published:
            self.store.set(f"position/{self._rank}", json.dumps(call))
            self._published, self._published_s = call, now_s
            self._next_check_s = now_s + (0 if call.is_meeting else STEP_PATIENCE_S)
        if pending is None or now_s < self._next_check_s:
            return
        self._next_check_s = now_s + min(now_s - self._published_s, MAX_CHECK_INTERVAL_S)
        keys = [key for rank in self._ranks if self.store.check([key := f"position/{rank}"])]
        for text in self.store.multi_get(keys):
            if call.blocks(other := Call(*json.loads(text))):
                self.store.compare_set(MISMATCH_KEY, "", json.dumps([call, other]))
                break
        if self.store.check([MISMATCH_KEY]):
            self._abort(self.store.get(MISMATCH_KEY))

    def _abort(self, mismatch_json: str | bytes) -> None:
        first, second = json.loads(mismatch_json)
        self.mismatch = Call(*first), Call(*second)
        self.is_usable = False
        for group in (self._meeting_group, *self._groups.values()):
            if group is not None:
                close_connections(group)

    def find_mismatch(self) -> Sequence[Call] | None:
        """After a failed exchange, return the calls that have caused it, if that is the reason."""
        self.is_usable = False
        store = TimeoutStore(self.store, POST_FAILURE_STORE_TIMEOUT_S)
        try:
            if self.mismatch is None and (text := store.get(MISMATCH_KEY)):
                self._abort(text)
            if self.mismatch is not None:
                self._wait_for_acknowledgments(store)
        except RuntimeError:  # The store is unreachable.
            pass
        return self.mismatch

    def _wait_for_acknowledgments(self, store: TimeoutStore) -> None:
        """Let the others read the mismatch, because this rank's exit may end them or the store."""
        store.set(f"acknowledged/{self._rank}", "1")
        deadline_s = time.monotonic() + ACKNOWLEDGMENT_TIMEOUT_S
        for rank in self._ranks:
            while not store.get(f"acknowledged/{rank}") and time.monotonic() < deadline_s:
                time.sleep(TICK_S / 10)


def _watch(reference: weakref.ref[CallOrder], stop: threading.Event) -> None:
    while not stop.wait(TICK_S) and (order := reference()) is not None:
        try:
            order.tick()
        except RuntimeError:  # The store is unreachable, which leaves the timeout.
            return
        del order


def _stop_watching(thread: threading.Thread, stop: threading.Event) -> None:
    """End the thread, which must not be inside torch when the interpreter exits."""
    stop.set()
    if thread is not threading.current_thread():
        thread.join(TICK_S)
