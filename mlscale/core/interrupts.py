"""Deferral of Ctrl-C and SIGTERM until the work in progress can be saved."""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from contextlib import AbstractContextManager

TERMINATION_SIGNALS: tuple[signal.Signals, ...] = tuple(
    getattr(signal, name) for name in ("SIGTERM", "SIGHUP", "SIGUSR1") if hasattr(signal, name)
)
INTERRUPT_SIGNALS = (signal.SIGINT, *TERMINATION_SIGNALS)
# Wrappers such as `timeout` forward a signal that the whole process group already received.
SIGNAL_DEBOUNCE_S = 0.5


class InterruptState:
    """State of the interrupt signals received while they are deferred.

    Attributes:
        pending: Whether a stop was requested. The work should stop at its next safe point.
    """

    def __init__(self) -> None:
        self.pending = False
        self._received_s = 0.0

    def handle_signal(self, signum: int, frame: Any) -> None:
        """Handle a signal: defer the first one, but stop immediately on a second Ctrl-C.

        Raises:
            KeyboardInterrupt: Ctrl-C was pressed a second time.
        """
        now_s = time.monotonic()
        if not self.pending:
            self.pending, self._received_s = True, now_s
        elif signum == signal.SIGINT and now_s - self._received_s >= SIGNAL_DEBOUNCE_S:
            raise KeyboardInterrupt


@contextmanager
def defer_interrupts() -> Iterator[InterruptState]:
    """Defer Ctrl-C and SIGTERM until the end of the block.

    The block should check `pending` between steps, and save and exit when it is set. Outside the
    main thread, where Python does not deliver signals, nothing is deferred.

    Raises:
        KeyboardInterrupt: At the end of the block if a signal arrived, or immediately on a second
            Ctrl-C.
    """
    interrupts = InterruptState()
    with _handle_signals(INTERRUPT_SIGNALS, interrupts.handle_signal):
        yield interrupts
    if interrupts.pending:
        raise KeyboardInterrupt


def raise_on_interrupt() -> AbstractContextManager[None]:
    """Raise `KeyboardInterrupt` on a termination signal, as Python does on Ctrl-C."""
    return _handle_signals(TERMINATION_SIGNALS, signal.default_int_handler)


def exit_on_interrupt() -> AbstractContextManager[None]:
    """Let an interrupt end the process at once, which is safe because checkpoints are atomic."""
    return _handle_signals(INTERRUPT_SIGNALS, signal.SIG_DFL)


@contextmanager
def _handle_signals(signums: Iterable[int], handler: Any) -> Iterator[None]:
    """Temporarily install a signal handler. Outside the main thread, do nothing."""
    with ExitStack() as handlers:
        for signum in signums:
            previous = signal.getsignal(signum)
            if previous in (None, signal.SIG_IGN):  # Keep it ignored, e.g. under nohup.
                continue
            try:
                signal.signal(signum, handler)
            except ValueError:  # not in the main thread
                break
            handlers.callback(signal.signal, signum, previous)
        yield
