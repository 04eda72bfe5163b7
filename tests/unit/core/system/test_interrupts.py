"""Deferred interrupts: when they are raised, repeated signals and handler restoration."""

import contextlib
import functools
import signal
import threading
from collections.abc import Callable, Iterator

import pytest

from mlscale.core.runs.reporter import HangupSafeReporter, SilentReporter
from mlscale.core.system import interrupts
from mlscale.core.system.interrupts import (
    INTERRUPT_SIGNALS,
    SIGNAL_DEBOUNCE_S,
    TERMINATION_SIGNALS,
    defer_interrupts,
    raise_on_interrupt,
)


class Terminated(Exception):
    """Raised by the SIGTERM handler that these tests install."""


@pytest.fixture(autouse=True)
def handlers() -> Iterator[None]:
    """Install signal handlers so that an undeferred signal does not end the test session."""

    def terminate(number: int, frame: object) -> None:
        raise Terminated

    before = {number: signal.getsignal(number) for number in INTERRUPT_SIGNALS}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, terminate)
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Mock `time.monotonic` with a one-element list that tests can modify."""
    now_s = [100.0]
    monkeypatch.setattr(interrupts.time, "monotonic", lambda: now_s[0])
    return now_s


def run_deferred(*steps: Callable[[], object]) -> None:
    """Run the steps in order with interrupts deferred."""
    with defer_interrupts():
        for step in steps:
            step()


def send(number: int) -> Callable[[], None]:
    return lambda: signal.raise_signal(number)


@pytest.mark.parametrize("number", INTERRUPT_SIGNALS)
def test_interrupt_is_deferred_until_end_of_block(number: int) -> None:
    done: list[str] = []
    with pytest.raises(KeyboardInterrupt):
        run_deferred(send(number), lambda: done.append("the rest of the step"))
    assert done == ["the rest of the step"]


def test_interrupt_sets_pending_flag() -> None:
    pending = []
    with contextlib.suppress(KeyboardInterrupt), defer_interrupts() as state:
        pending.append(state.pending)
        signal.raise_signal(signal.SIGINT)
        pending.append(state.pending)
    assert pending == [False, True]


def test_deferred_block_without_signal_exits_normally() -> None:
    run_deferred(lambda: None)


def test_second_ctrl_c_interrupts_immediately(clock: list[float]) -> None:
    done: list[str] = []
    wait = functools.partial(clock.__setitem__, 0, clock[0] + SIGNAL_DEBOUNCE_S)
    with pytest.raises(KeyboardInterrupt):
        run_deferred(send(signal.SIGINT), wait, send(signal.SIGINT), lambda: done.append("never"))
    assert done == []


@pytest.mark.parametrize(
    ("first", "second", "later_s"),
    [
        (signal.SIGINT, signal.SIGINT, 0.9 * SIGNAL_DEBOUNCE_S),  # Forwarded by a wrapper.
        (signal.SIGTERM, signal.SIGTERM, 60),  # schedulers repeat it, and then kill
        (signal.SIGINT, signal.SIGTERM, 60),
    ],
)
def test_duplicate_sigint_and_repeated_sigterm_stay_deferred(
    first: int, second: int, later_s: float, clock: list[float]
) -> None:
    done: list[str] = []
    wait = functools.partial(clock.__setitem__, 0, clock[0] + later_s)
    with pytest.raises(KeyboardInterrupt):
        run_deferred(send(first), wait, send(second), lambda: done.append("the rest of the step"))
    assert done == ["the rest of the step"]


@pytest.mark.parametrize("error", [None, ValueError])
def test_signal_handlers_are_restored_after_block(error: type[Exception] | None) -> None:
    try:
        with defer_interrupts():
            if error is not None:
                raise error
    except ValueError:
        assert error is not None
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)
    with pytest.raises(Terminated):
        signal.raise_signal(signal.SIGTERM)


def test_deferred_interrupt_does_not_mask_exception() -> None:
    with pytest.raises(ZeroDivisionError):
        run_deferred(send(signal.SIGINT), lambda: 1 / 0)


def test_ignored_signal_stays_ignored_in_deferred_block() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with defer_interrupts() as held:
        signal.raise_signal(signal.SIGINT)
        assert not held.pending
    assert signal.getsignal(signal.SIGINT) == signal.SIG_IGN


def test_interrupts_are_not_deferred_outside_main_thread() -> None:
    seen = []

    def work() -> None:
        with defer_interrupts() as held:
            seen.append((held.pending, signal.getsignal(signal.SIGINT)))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert seen == [(False, signal.default_int_handler)]


@pytest.mark.parametrize("signum", TERMINATION_SIGNALS)
def test_raise_on_interrupt_raises_once_and_spares_cleanup(signum: int) -> None:
    before, is_cleaned_up = signal.getsignal(signum), False
    with raise_on_interrupt():
        try:
            signal.raise_signal(signum)
        except KeyboardInterrupt:
            signal.raise_signal(signum)
            is_cleaned_up = True
    assert is_cleaned_up
    assert signal.getsignal(signum) == before


@pytest.mark.parametrize("signum", TERMINATION_SIGNALS)
def test_ignored_signal_stays_ignored_as_under_nohup(signum: int) -> None:
    signal.signal(signum, signal.SIG_IGN)
    with raise_on_interrupt(), defer_interrupts() as state:
        assert signal.getsignal(signum) == signal.SIG_IGN
        signal.raise_signal(signum)
    assert not state.pending


def test_hangup_safe_reporter_ignores_broken_pipe_only_while_stopping() -> None:
    class PipedReporter(SilentReporter):
        def note(self, text: str) -> None:
            raise BrokenPipeError

    reporter = HangupSafeReporter(PipedReporter())
    with defer_interrupts() as state:
        state.pending = True
        reporter.note("saving")
        state.pending = False
        with pytest.raises(BrokenPipeError):
            reporter.note("training")
