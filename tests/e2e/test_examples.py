"""Run every command that a script in `examples/` gives in its docstring."""

import ast
import json
import re
import shlex
from pathlib import Path

import pytest
from runner import run_python

pytestmark = pytest.mark.slow

EXAMPLES_DIR = Path(__file__).parents[2] / "examples"
LAUNCHERS = {
    "python": [],
    "mlscale": ["-m", "mlscale"],
    "torchrun": ["-m", "torch.distributed.run", "--standalone"],
}


def read_commands(script):
    docstring = ast.get_docstring(ast.parse(script.read_text("utf-8")))
    pattern = rf"^\s*((?:{'|'.join(LAUNCHERS)}) .*(?:examples|runs)/.*)$"
    return re.findall(pattern, docstring, re.MULTILINE)


@pytest.mark.parametrize("script", sorted(EXAMPLES_DIR.rglob("*.py")), ids=lambda path: path.name)
def test_example_commands_succeed(script, tmp_path):
    (tmp_path / "examples").symlink_to(EXAMPLES_DIR)
    commands = read_commands(script)
    assert commands
    for command in commands:
        program, *arguments = shlex.split(command)
        json_flag = ["--json"] if program == "mlscale" else []
        completed = run_python(*LAUNCHERS[program], *arguments, *json_flag, cwd=tmp_path)
        assert completed.returncode == 0, completed.stderr
        assert completed.stdout
        assert "nan" not in completed.stdout.lower().split()
        if arguments[0] == "rl":  # Each command reaches the goal, which an untrained agent cannot.
            metrics = json.loads(completed.stdout)["metrics"]
            assert (metrics.get("successes") or metrics["mbe/goals"])["value"] > 0, command
        elif arguments[0] == "walk":  # tests/unit/rl/walk/test_run_policy.py checks the results.
            assert json.loads(completed.stdout)["status"] == "complete", command
        elif json_flag:  # An untrained model's loss is about 1.4 on regression and 0.7 on tagging.
            assert json.loads(completed.stdout)["metrics"]["test_loss"]["value"] < 0.4, command
