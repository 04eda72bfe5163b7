"""Callback interfaces through which a run reports notes, progress and logged records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class Reporter(Protocol):
    """Receives the notes and progress updates of a run. A reporter never affects the result."""

    def note(self, text: str) -> None:
        """Report a one-sentence note about something that was skipped, defaulted or lost."""

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Report progress: `done` of `total` units (None if unknown), with a status text."""


class RecordListener(Protocol):
    """Receives a run's records as they are logged. A listener never affects the result."""

    def logged(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Handle the newest record, `records[-1]`. Earlier ones may predate a resume."""

    def close(self) -> None:
        """Flush and release resources, because the run has ended or is rolling back its log."""


class SilentReporter:
    """A reporter that discards all notes and progress, for tests and library use."""

    def note(self, text: str) -> None:
        """Discard the note."""

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Discard the progress update."""
