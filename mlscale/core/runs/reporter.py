"""Callback interfaces through which a run reports notes, progress and logged records."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Protocol, Self

from mlscale.core.system.interrupts import discard_disconnected_output, is_stopping

WARNING_PREFIX = "WARNING: "
"""Starts a `WarningNote`, which is how a stored or cached note shows that it is a warning."""


class WarningNote(str):
    """A note that puts the result in doubt. It reads "WARNING: " followed by its `text`."""

    __slots__ = ()

    def __new__(cls, text: str) -> Self:
        """Create the warning from a text without the prefix."""
        return super().__new__(cls, WARNING_PREFIX + text)

    def __getnewargs__(self) -> tuple[str]:
        """Omit the prefix when pickling or copying, because `__new__` adds it."""
        return (self.text,)

    @property
    def text(self) -> str:
        """The note without its prefix."""
        return self[len(WARNING_PREFIX) :]


def restore_note(text: str) -> str:
    """Return a note that was stored as text, as a `WarningNote` if it was one."""
    is_warning = text.startswith(WARNING_PREFIX)
    return WarningNote(text.removeprefix(WARNING_PREFIX)) if is_warning else text


class InfoNote(str):
    """A note that is recorded in the result and the HTML report, but is not printed.

    Use it for provenance, such as a data hash. A note that a user may need to act on, or that
    changes how a number must be read, is a plain string.
    """

    __slots__ = ()


class DetailNote(str):
    """A note that a terminal shows only with `--details`. Redirected output always has it."""

    __slots__ = ()


class Reporter(Protocol):
    """Receives the notes and progress updates of a run. A reporter never affects the result."""

    def note(self, text: str) -> None:
        """Report a one-sentence note about something that was skipped, defaulted or lost."""

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Report that `done` of `total` units of work are complete.

        Args:
            done: An integer is shown as a count, and a float only as a percentage.
            total: None if it is unknown, in which case only the text is shown.
            text: A phrase that can stand alone, e.g. "reading the test set".
        """


class RecordListener(Protocol):
    """Receives a run's records as they are logged. A listener never affects the result."""

    def logged(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Handle the newest record, `records[-1]`. Earlier ones may predate a resume."""

    def rewound(self, num_records: int) -> None:
        """Handle a rollback of the log to its first `num_records` records."""


class SilentReporter:
    """A reporter that discards all notes and progress, for tests and library use."""

    def note(self, text: str) -> None:
        """Discard the note."""

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Discard the progress update."""


class HangupSafeReporter:
    """Wraps a reporter so that losing its output cannot prevent a checkpoint.

    A terminal disappears before its SIGHUP arrives, and a signal to the process group also ends
    the reader of a pipe, such as `tee`.
    """

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter

    def note(self, text: str) -> None:
        """Forward the note."""
        self._forward(self._reporter.note, text)

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Forward the progress update."""
        self._forward(self._reporter.progress, done, total, text)

    @staticmethod
    def _forward(report: Callable[..., None], *arguments: Any) -> None:
        try:
            report(*arguments)
        except (OSError, SystemExit) as error:  # Rich exits on a broken pipe.
            if not is_stopping() and getattr(error, "errno", None) != errno.EIO:
                raise
            discard_disconnected_output()


_active_reporter: ContextVar[Reporter] = ContextVar("reporter")


@contextlib.contextmanager
def use_reporter(reporter: Reporter) -> Iterator[None]:
    """Make `get_active_reporter` return a reporter inside the block."""
    token = _active_reporter.set(reporter)
    try:
        yield
    finally:
        _active_reporter.reset(token)


def get_active_reporter() -> Reporter:
    """Return the running command's reporter, for loaders that have no `Run`. Workers are silent."""
    return _active_reporter.get(SilentReporter())
