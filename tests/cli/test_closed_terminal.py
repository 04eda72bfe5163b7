"""The terminal can close during any write of the progress display."""

import sys

import pytest
from runner import run_python

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="relies on Linux terminals")

CLOSE_AT_EACH_WRITE = """
import io, itertools, os, sys
from mlscale.cli.render import TerminalReporter
from mlscale.core.runs.reporter import HangupSafeReporter

class ClosingTerminal(io.TextIOWrapper):
    def __init__(self, remaining_writes):
        self.controller, terminal = os.openpty()
        os.dup2(terminal, 2)
        super().__init__(open(2, "wb", closefd=False), line_buffering=True)
        self.remaining_writes = remaining_writes

    def write(self, text):
        if self.remaining_writes == 0:
            os.close(self.controller)
        self.remaining_writes -= 1
        return super().write(text)

stdout = sys.stdout
for num_writes in itertools.count():
    sys.stderr = terminal = ClosingTerminal(num_writes)
    try:
        with TerminalReporter(quiet=False, plain=False) as display:
            reporter = HangupSafeReporter(display)
            reporter.progress(1, 3, "first")
            reporter.note("a note")
            reporter.progress(2, 3, "second")
        if terminal.remaining_writes >= 0:
            break
        print("run directory", file=sys.stderr)
        print("ok", file=stdout)
    except Exception as error:
        print(repr(error), file=stdout)
        break
"""


def test_closing_terminal_at_any_write_raises_no_error() -> None:
    completed = run_python("-c", CLOSE_AT_EACH_WRITE, env={"TERM": "xterm"}, fresh=True)
    outcomes = completed.stdout.splitlines()
    assert set(outcomes) == {"ok"}, completed.stderr
    assert len(outcomes) >= 4  # hiding the cursor, drawing the bar, the note, and removing the bar
