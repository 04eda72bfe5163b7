"""Console output. Results go to stdout; progress, notes and errors go to stderr."""

from __future__ import annotations

import codecs
import contextlib
import math
import re
import sys
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from numbers import Integral
from typing import TYPE_CHECKING, Any, Self

from rich.console import Console, ConsoleOptions, RenderableType
from rich.progress import BarColumn, Progress, TextColumn
from rich.table import Column
from rich.text import Text

from mlscale.cli.wrapping import PIPE_WIDTH, wrap_text
from mlscale.core.errors import CodeHint
from mlscale.core.report.numbers import format_compact
from mlscale.core.resources.devices import DeviceNote
from mlscale.core.runs.reporter import WARNING_PREFIX, DetailNote
from mlscale.core.system.files import to_json
from mlscale.core.system.interrupts import STDERR_DESCRIPTOR, discard_disconnected_output
from mlscale.core.system.safe_text import escape_control_chars

if TYPE_CHECKING:
    from rich.segment import Segment

PROGRESS_LINE_INTERVAL_S = 15.0
MIN_ABBREVIATED_COUNT = 1_000_000  # Larger counts are printed as e.g. 20.5M.


class PlainConsole(Console):
    """A console that escapes control characters instead of sending them to the terminal."""

    def render_str(self, text: str, **options: Any) -> Text:
        """Convert a string to `Text`, with control characters escaped."""
        return super().render_str(escape_control_chars(text, keep="\n\t"), **options)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Render an object, also escaping `Text` instances, which bypass `render_str`."""
        if isinstance(renderable, Text) and not renderable.plain.isprintable():
            escaped = escape_control_chars(renderable.plain, keep="\n\t")
            if escaped != renderable.plain:
                renderable = Text(
                    escaped,
                    style=renderable.style,
                    justify=renderable.justify,
                    overflow=renderable.overflow,
                    no_wrap=renderable.no_wrap,
                    end=renderable.end,
                )
        return super().render(renderable, options)


def make_console(*, stderr: bool = False) -> Console:
    """Create a console that wraps at the terminal width, but does not wrap piped output.

    Markup and emoji codes are disabled, so brackets and colons in names are printed literally.
    """
    stream = sys.stderr if stderr else sys.stdout
    width = None if stream.isatty() else PIPE_WIDTH
    return PlainConsole(stderr=stderr, width=width, highlight=False, markup=False, emoji=False)


def print_prose(console: Console, text: str, style: str = "") -> None:
    """Print text that is wrapped at the width of a terminal, and not wrapped if it is piped."""
    wrapped = wrap_text(escape_control_chars(text, keep="\n\t"), console.width)
    console.print(wrapped, style=style or None, soft_wrap=True)


def print_document(document: Mapping[str, Any]) -> None:
    """Print a result as JSON on stdout, in bytes that are valid UTF-8."""
    # On Windows, redirected output has a legacy encoding such as Windows-1252.
    is_utf8 = codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"
    sys.stdout.write(to_json(document, encoding="utf-8" if is_utf8 else "ascii") + "\n")
    sys.stdout.flush()


def print_error(message: str, hint: str | None) -> None:
    """Print an error and its hint to stderr, ignoring write failures."""
    text = f"error: {to_single_line(message)}"
    code = ""
    if isinstance(hint, CodeHint):
        hint, _, code = hint.partition("\n")
        code = escape_control_chars(code, keep="\n") + "\n"
    if hint:
        text += f"\nhint: {to_single_line(hint)}"
    with contextlib.suppress(OSError):  # Bypass Rich, which exits on a broken pipe.
        sys.stderr.write(wrap_text(text, make_console(stderr=True).width) + "\n" + code)


def to_single_line(text: str) -> str:
    """Collapse line breaks and escape control characters."""
    return escape_control_chars(re.sub(r"\s*\n\s*", " ", text.strip()))


@dataclass(slots=True)
class _Phase:
    """A stretch of progress toward one total, from which the remaining time is estimated."""

    total: float | None
    started_s: float
    initial_done: float
    done: float
    advanced_s: float

    def estimate_remaining_s(self, now_s: float) -> float | None:
        """Extrapolate the mean rate, or return None if there is no estimate."""
        if not self.total or not self.initial_done < self.done < self.total:
            return None
        remaining_ratio = (self.total - self.done) / (self.done - self.initial_done)
        expected_end_s = self.advanced_s + (self.advanced_s - self.started_s) * remaining_ratio
        if now_s > expected_end_s:  # e.g. the last Atari episode takes hours instead of seconds
            return None
        return (now_s - self.started_s) * remaining_ratio


def _describe_remaining_time(seconds: float | None) -> str:
    """Return e.g. ", about 12 min left", or "" if there is no estimate."""
    if seconds is None:
        return ""
    if seconds < 90:
        return f", about {max(seconds, 1):.0f} s left"
    if seconds < 90 * 60:
        return f", about {seconds / 60:.0f} min left"
    return f", about {seconds / 3600:.1f} h left"


def _format_countdown(seconds: float | None) -> str:
    """Format a remaining time as e.g. 0:12:05."""
    if seconds is None:
        return "-:--:--"
    minutes, whole_seconds = divmod(math.ceil(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{whole_seconds:02}"


class TerminalReporter:
    """Prints notes and progress: a progress bar on a terminal, and periodic lines otherwise.

    Args:
        quiet: Print nothing.
        plain: Print lines instead of a progress bar, even on a terminal.
        details: Print every `DetailNote`, even on a terminal.
    """

    def __init__(self, *, quiet: bool, plain: bool, details: bool = True) -> None:
        self._printed_notes: set[str] = set()
        self._is_brief = sys.stderr.isatty() and not details
        self._quiet = quiet
        self._console = make_console(stderr=True)
        self._bar: Progress | None = None
        self._use_bar = sys.stderr.isatty() and not plain and not quiet
        self._last_line_s = time.monotonic()
        self._phase: _Phase | None = None
        self._device_note = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self._print_device_note()
        self.close()

    def close(self) -> None:
        """Remove the progress bar. A closed terminal does not change the command's outcome."""
        bar, self._bar = self._bar, None
        if bar is not None:
            with contextlib.suppress(OSError):
                bar.stop()
        discard_disconnected_output(descriptors=(STDERR_DESCRIPTOR,))

    def note(self, text: str) -> None:
        """Print a note, e.g. about a skipped input or a chosen default."""
        if self._quiet:
            return
        if isinstance(text, DeviceNote):
            self._device_note = str(text)
            return
        self._print_device_note()
        if self._is_brief:
            if isinstance(text, DetailNote) or text in self._printed_notes:
                return
            self._printed_notes.add(text)
        prefix = "" if text.startswith(WARNING_PREFIX) else "note: "
        print_prose(self._console, prefix + to_single_line(text))

    def _print_device_note(self) -> None:
        text, self._device_note = self._device_note, ""
        if text:
            self.note(text)

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Show e.g. "40% done (8 of 20), about 17 s left: TEXT". See `Reporter.progress`."""
        if self._quiet:
            return
        self._print_device_note()
        text = to_single_line(text)
        now_s = time.monotonic()
        remaining_s = self._update_phase(done, total, now_s).estimate_remaining_s(now_s)
        if self._use_bar:
            self._update_bar(done, total, text, _format_countdown(remaining_s) if total else "")
        elif now_s - self._last_line_s >= PROGRESS_LINE_INTERVAL_S:
            self._last_line_s = now_s
            if total:
                remaining = _describe_remaining_time(remaining_s)
                text = f"{_describe_done(done, total)}{remaining}: {text}"
            print_prose(self._console, text)

    def _update_phase(self, done: float, total: float | None, now_s: float) -> _Phase:
        if self._phase is None or total != self._phase.total or done < self._phase.done:
            self._phase = _Phase(total, now_s, initial_done=done, done=done, advanced_s=now_s)
        elif done > self._phase.done:
            self._phase.done = done
            self._phase.advanced_s = now_s
        return self._phase

    def _update_bar(self, done: float, total: float | None, text: str, countdown: str) -> None:
        count = ""
        if total:
            is_count = isinstance(done, Integral)
            count = _format_count(done, total, "/") if is_count else _format_percent(done, total)
        if self._bar is None:
            # If a hangup or Ctrl-C interrupts the start, Rich can neither stop nor restart the bar.
            self._use_bar = False
            self._bar = self._start_bar(total, text, count)
            self._use_bar = True
        self._bar.update(
            self._bar.task_ids[0],
            completed=done,
            total=total,
            description=text,
            count=count,
            countdown=countdown,
        )

    def _start_bar(self, total: float | None, text: str, count: str) -> Progress:
        bar = Progress(
            BarColumn(bar_width=min(20, self._console.width // 8)),
            TextColumn("{task.fields[count]}"),
            # In a narrow terminal, only this column is shortened.
            TextColumn(
                "{task.description}", markup=False, table_column=Column(ratio=1, no_wrap=True)
            ),
            # Rich estimates from the last 30 s, in which no Atari episode may have ended.
            TextColumn("{task.fields[countdown]}", style="progress.remaining"),
            console=self._console,
            transient=True,
            expand=True,
        )
        bar.add_task(text, total=total, count=count, countdown="")
        bar.start()
        return bar


def _describe_done(done: float, total: float) -> str:
    """Return e.g. "40% done (8 of 20)", without the count if units are completed gradually."""
    count = f" ({_format_count(done, total, ' of ')})" if isinstance(done, Integral) else ""
    return f"{_format_percent(done, total)} done{count}"


def _format_count(done: float, total: float, separator: str) -> str:
    """Format progress as e.g. 3/7 or 100M/737M."""
    if total < MIN_ABBREVIATED_COUNT:
        return f"{done:,.0f}{separator}{total:,.0f}"
    return f"{format_compact(done)}{separator}{format_compact(total)}"


def _format_percent(done: float, total: float) -> str:
    """Format progress in whole percent, which is 100% only at the end."""
    return f"{math.floor(100 * done / total)}%"
