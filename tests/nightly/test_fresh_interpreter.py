"""The tiny presets run in a new interpreter, where no module has been imported yet.

CI does this only for the three quick-start commands, and forks the others. See `runner`.
"""

import json

import pytest
from runner import run_mlscale

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(
    "command",
    [
        "atari train",
        "batch train",
        "interlock train",
        "pretrain run",
        "qd run",
        "rl train",
        "tokenize compare",
        "walk train",
    ],
)
def test_tiny_preset_completes_in_fresh_interpreter(command, tmp_path):
    arguments = [*command.split(), "--preset", "tiny", "--json", "--out", "run"]
    completed = run_mlscale(*arguments, cwd=tmp_path, fresh=True)
    assert completed.returncode == 0, completed.stderr
    assert json.loads(completed.stdout)["status"] == "complete"
    has_figure = "image/svg+xml" in (tmp_path / "run" / "report.html").read_text(encoding="utf-8")
    assert has_figure or command == "atari train"  # no episode ends in that short run
