"""Tests that `--help` imports no heavy dependencies."""

import functools
import json
import subprocess
import sys
from typing import Any

import pytest
import typer

from mlscale.cli.main import app

HEAVY_MODULES = (
    "torch", "transformers", "tokenizers", "datasets", "gymnasium", "ale_py", "numpy", "pandas",
    "matplotlib", "sklearn", "ray", "pyarrow", "scipy", "jinja2", "safetensors",
)  # fmt: skip
CODE = """
import sys
from mlscale.cli.main import run_command
code = run_command(sys.argv[2:])
sys.stderr.write(",".join(sorted(set(sys.argv[1].split(",")) & sys.modules.keys())))
sys.exit(code)
"""
HELP_CODE = """
import contextlib, functools, io, json, sys
from mlscale.cli import groups
from mlscale.cli.main import run_command
groups._build_group = functools.cache(groups._build_group)
heavy, paths = json.loads(sys.argv[1])
results = []
for path in paths:
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = run_command([*path, "--help"])
    results.append([code, out.getvalue(), err.getvalue(), sorted(heavy & sys.modules.keys())])
print(json.dumps(results))
"""


def list_command_paths(command: Any, path: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    paths = [path]
    for name, child in getattr(command, "commands", {}).items():
        paths += list_command_paths(child, (*path, name))
    return paths


COMMAND_PATHS = list_command_paths(typer.main.get_command(app))


def test_command_paths_include_groups_and_commands() -> None:
    assert {(), ("doctor",), ("atari", "eval"), ("runs", "resume")} <= set(COMMAND_PATHS)


def test_command_groups_are_imported_lazily() -> None:
    groups = ",".join(f"mlscale.commands.{name}" for name in ("atari", "quant", "runs"))
    for arguments, imported in (["--help"], ""), (["quant", "--help"], "mlscale.commands.quant"):
        command = [sys.executable, "-c", CODE, groups, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        assert done.stderr == imported


@functools.cache
def run_all_help() -> dict[tuple[str, ...], list[Any]]:
    """Run `--help` for every command, in one fresh interpreter."""
    command = [sys.executable, "-c", HELP_CODE, json.dumps([HEAVY_MODULES, COMMAND_PATHS])]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return dict(zip(COMMAND_PATHS, json.loads(done.stdout), strict=True))


@pytest.mark.parametrize("path", COMMAND_PATHS, ids=" ".join)
def test_help_imports_nothing_heavy(path: tuple[str, ...]) -> None:
    code, stdout, stderr, heavy_modules = run_all_help()[path]
    assert (code, stderr, heavy_modules) == (0, "", [])
    assert stdout.startswith(f"Usage: {' '.join(('mlscale', *path))} ")
