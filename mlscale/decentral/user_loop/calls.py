"""The calls of one `Gossip`, and the errors for ranks that do not make them together."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from mlscale.core.distributed.monitor import LateRankError, MissingRankError, RankMonitor
from mlscale.core.errors import UserError
from mlscale.decentral.exchange.call_order import Call, CallOrder
from mlscale.decentral.exchange.group import check_backend
from mlscale.decentral.user_loop.hints import show_hints

MISMATCH_HINT = (
    "all ranks must make this call at the same step, so move it out of `if rank == 0`; if ranks "
    "have unequal numbers of batches, train inside `with gossip.join():`"
)


class RankCalls:
    """Keeps the calls of a `Gossip` equal on all ranks. All of them must construct it.

    Args:
        group: The gossip group, or None for the default group.
        device: The device of the parameters.

    Attributes:
        order: The calls of all `Gossip` objects of the group.
        run_id: A random number that is equal on all ranks.
        group: The group for this object's exchanges, or None for the default group.
        monitor: Identifies a missing rank. It must be set with `connect`.
        step_name: How the script takes a step.
        hint: How to fix calls that differ.
        is_in_step: Whether a step has been counted, and has not ended.
        num_steps: The number of completed steps, for messages.
    """

    monitor: RankMonitor

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        check_backend(device, group)
        parent: Any = group or dist.group.WORLD
        self.order, self._channel, self.run_id = CallOrder.open_channel(parent, device, self)
        self.group = self.order.get_group(self._channel) or group
        self.step_name = "gossip.step()"
        self.hint = MISMATCH_HINT
        self.num_steps = 0
        self.is_in_step = False

    def connect(self, monitor: RankMonitor) -> None:
        """Explain the failed exchanges that a monitor reports."""
        self.monitor = monitor
        monitor.check_cause = self._raise_if_mismatched
        monitor.add_context = self._name_pending_call

    def release(self) -> None:
        """Let another `Gossip` use the channel."""
        self.leave_step()
        if self.order.users.get(self._channel) is self:
            del self.order.users[self._channel]

    def enter_step(self, name: str | None = None) -> bool:
        """Note that the current step may communicate, and return whether that is new.

        Raises:
            UserError: The ranks have made different calls.
        """
        if self.order.mismatch is not None:
            self._raise_if_mismatched()
        is_new, self.is_in_step = not self.is_in_step, True
        self.order.enter_step(name or self.step_name, self.num_steps, self._channel, is_new=is_new)
        return is_new

    def leave_step(self) -> None:
        """Note that the step has ended."""
        self.is_in_step = False
        self.order.pending = None

    @contextmanager
    def count_as_step(self, name: str) -> Iterator[None]:
        """Treat the exchanges of a block as one step."""
        self.enter_step(name)
        yield
        self.leave_step()

    def meet(self, name: str, value: Any = None) -> list[Any]:
        """Wait until all ranks make this call, and return the small JSON value of each.

        Raises:
            UserError: Another rank has made a different call.
            MissingRankError: A rank exited or timed out.
        """
        calls = self.gather_calls(name, value)
        self.check_equal(calls)
        return [call.value for call in calls]

    def gather_calls(self, name: str, value: Any) -> list[Call]:
        """Like `meet`, but return the calls, which are only known to follow the same step."""
        with self.monitor.watch():
            calls = self.order.meet(name, self.num_steps, self._channel, value)
        for call in calls:
            if (call.num_steps, call.channel) != (calls[0].num_steps, calls[0].channel):
                self.reject((calls[0], call))
        return calls

    def check_equal(self, calls: Sequence[Call]) -> None:
        """Raise `UserError` unless all calls have the same name."""
        for call in calls:
            if call.name != calls[0].name:
                self.reject((calls[0], call))

    @show_hints()
    def reject(self, calls: Sequence[Call]) -> NoReturn:
        """Raise the `UserError` for two calls that differ."""
        first, second = sorted(calls, key=lambda call: call.rank)
        message = f"the ranks disagree: {first.describe()}, but {second.describe()}"
        if first.channel != second.channel:
            message += " of another Gossip"
        raise UserError(message, self.hint) from None

    def _raise_if_mismatched(self) -> None:
        if calls := self.order.find_mismatch():
            self.reject(calls)

    def _name_pending_call(self, error: MissingRankError) -> None:
        if (call := self.order.pending) is not None:
            error.message += f", while this rank waited in {call.describe_call()}"
            error.args = (error.message,)
        if isinstance(error, LateRankError):
            error.hint = f"{self.hint}; for slow ranks, increase the timeout of the process group"
        error.hint = error.hint or f"if that rank has not failed: {self.hint}"
        error.add_note(error.hint)
