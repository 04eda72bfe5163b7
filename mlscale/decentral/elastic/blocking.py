"""Network calls that stay interruptible, and that cannot block beyond a deadline."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING, TypeVar

from mlscale.core.errors import summarize_error

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

POLL_INTERVAL_S = 0.05


class ConnectionLostError(Exception):
    """A peer or the coordinator has failed or has not responded in time."""


def call_with_timeout(
    function: Callable[[], T], timeout_s: float, check_interrupt: Callable[[], None]
) -> T:
    """Call a native network function in a thread, which is abandoned after a timeout.

    Such functions ignore signals, and some block indefinitely if their peer is frozen.

    Args:
        function: It must not modify any state that outlives a failed call.
        timeout_s: The time limit.
        check_interrupt: Called regularly. It may raise `KeyboardInterrupt`.

    Raises:
        ConnectionLostError: The function has failed or timed out.
    """
    outcome: Future[tuple[T] | str] = Future()

    def call() -> None:
        try:
            outcome.set_result((function(),))
        except Exception as error:  # noqa: BLE001 - its traceback would keep sockets open
            outcome.set_result(summarize_error(error))

    threading.Thread(target=call, daemon=True).start()
    deadline_s = time.monotonic() + timeout_s
    while not wait([outcome], POLL_INTERVAL_S).done:
        check_interrupt()
        if time.monotonic() >= deadline_s:
            raise ConnectionLostError("timed out")
    if isinstance(result := outcome.result(), str):
        raise ConnectionLostError(result)
    return result[0]
