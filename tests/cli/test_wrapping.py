"""Tests for wrapping prose at the terminal width."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.cli import render
from mlscale.cli.wrapping import PIPE_WIDTH, wrap_text
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import describe_device
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.user_code.trust import format_resume_command

WIDTHS = st.integers(1, 120)
WORDS = st.text("ab-/._=,'模型🙂", min_size=1, max_size=30)


@given(words=st.lists(WORDS, min_size=1, max_size=30), width=WIDTHS, depth=st.integers(0, 4))
def test_wrap_text_fills_lines_without_splitting_words(
    words: list[str], width: int, depth: int
) -> None:
    lines = wrap_text(" " * depth + " ".join(words), width).split("\n")
    line_words = [line.lstrip(" ").split(" ") for line in lines]
    assert [word for row in line_words for word in row] == words
    indents = [len(line) - len(line.lstrip(" ")) for line in lines]
    assert indents == [depth] + [depth + 2] * (len(lines) - 1)
    for line, row in zip(lines, line_words, strict=True):
        assert len(line) <= width or len(row) == 1
    for line, next_row in zip(lines, line_words[1:], strict=False):
        assert len(f"{line} {next_row[0]}") > width


@given(name=st.text("a ,;'\"`$模\x1b", min_size=1, max_size=30), width=WIDTHS)
def test_wrap_text_keeps_resume_command_on_one_line(name: str, width: int) -> None:
    command = format_resume_command(Path("runs", name, "x"), {"trust": True})
    assert wrap_text(f"hint: resume with: {command}", width).endswith(command)


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("see (`a b c d e f`) or not", ["see", "  (`a b c d e f`)", "  or not"]),
        ("pip install 'a[b]', or use gif", ["pip install 'a[b]',", "  or use gif"]),
        ("mlscale does not wrap", ["mlscale does", "  not wrap"]),
        ("\na  b\n\nc", ["", "a  b", "", "c"]),
    ],
)
def test_wrap_text_breaks_only_outside_commands(text: str, lines: list[str]) -> None:
    assert wrap_text(text, 12).split("\n") == lines


@pytest.mark.parametrize("is_terminal", [True, False])
def test_notes_errors_and_hints_wrap_only_in_a_terminal(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setenv("TERM", "xterm")
    text = " ".join(["all-reduce"] * PIPE_WIDTH)
    render.TerminalReporter(quiet=False, plain=True).note(text)
    render.print_error(text, text)
    expected = text.replace(" ", "\n  ") if is_terminal else text
    assert capsys.readouterr().err == f"note: {expected}\nerror: {expected}\nhint: {expected}\n"


def test_warning_is_not_printed_as_a_note(capsys) -> None:
    render.TerminalReporter(quiet=False, plain=True).note(WarningNote("the Q-values diverged"))
    assert capsys.readouterr().err == "WARNING: the Q-values diverged\n"


@pytest.mark.parametrize("action", ["note", "progress", "finish", "reject"])
def test_device_note_is_printed_first_unless_the_input_is_rejected(action, capsys) -> None:
    with (
        contextlib.suppress(UserError),
        render.TerminalReporter(quiet=False, plain=True) as reporter,
    ):
        reporter.note(describe_device("bfloat16", "cuda"))
        if action == "note":
            reporter.note("resuming")
        if action == "progress":
            reporter.progress(0, 2, "step 1")
        if action != "finish":
            raise UserError("invalid input")
    lines = ["note: using bfloat16 on cuda", "note: resuming"]
    num_lines = {"note": 2, "progress": 1, "finish": 1, "reject": 0}[action]
    assert capsys.readouterr().err.splitlines() == lines[:num_lines]
