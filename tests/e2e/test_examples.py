"""Run every command that a script in `examples/` gives in its docstring."""

import ast
import json
import re
import shlex
from pathlib import Path

import pytest
from matrix import nightly
from runner import run_mlscale, run_python

pytestmark = pytest.mark.slow

EXAMPLES_DIR = Path(__file__).parents[2] / "examples"
LAUNCHERS = {
    "python": [],
    "torchrun": ["-m", "torch.distributed.run", "--standalone"],
}
SCRIPTS = sorted(EXAMPLES_DIR.rglob("*.py"))
LONG_EXAMPLES = ("four_rooms.py", "run_policy.py", "tagging.py")
"""CI runs the first with a small budget, the second in test_run_policy.py, and a simpler task."""
SMALL_BUDGETS = {
    "explore": "--episodes 1 --seeds 1",
    "train": "--steps 200 --explore.only-steps 100",
    "eval": "--episodes 1",
}


def read_commands(script):
    docstring = ast.get_docstring(ast.parse(script.read_text("utf-8")))
    pattern = rf"^\s*((?:mlscale|{'|'.join(LAUNCHERS)}) .*(?:examples|runs)/.*)$"
    return re.findall(pattern, docstring, re.MULTILINE)


def run_example_command(command, directory, extra_flags=""):
    """Run a command, and return its result if it is an mlscale command."""
    program, *arguments = shlex.split(command)
    if program == "mlscale":
        completed = run_mlscale(*arguments, *extra_flags.split(), "--json", cwd=directory)
    else:
        completed = run_python(*LAUNCHERS[program], *arguments, cwd=directory)
    assert completed.returncode == 0, completed.stderr
    assert completed.stdout
    assert "nan" not in completed.stdout.lower().split()
    return json.loads(completed.stdout) if program == "mlscale" else None


@pytest.fixture(autouse=True)
def link_examples(tmp_path):
    (tmp_path / "examples").symlink_to(EXAMPLES_DIR)


@pytest.mark.parametrize(
    "script",
    [nightly(path) if path.name in LONG_EXAMPLES else path for path in SCRIPTS],
    ids=lambda path: path.name,
)
def test_example_commands_succeed(script, tmp_path):
    commands = read_commands(script)
    assert commands
    for command in commands:
        result = run_example_command(command, tmp_path)
        if result is None:
            continue
        metrics = result["metrics"]
        if result["study"].startswith("rl."):  # An untrained agent cannot reach the goal.
            assert (metrics.get("successes") or metrics["mbe/goals"])["value"] > 0, command
        elif result["study"].startswith("walk."):  # test_run_policy.py checks the results.
            assert result["status"] == "complete", command
        else:  # An untrained model's loss is about 1.4 on regression and 0.7 on tagging.
            assert metrics["test_loss"]["value"] < 0.4, command


def test_four_rooms_commands_succeed_with_small_budget(tmp_path):
    for command in read_commands(EXAMPLES_DIR / "rl" / "four_rooms.py"):
        result = run_example_command(command, tmp_path, SMALL_BUDGETS[command.split()[2]])
        assert result["status"] == "complete"
