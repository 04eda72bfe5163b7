"""Run commands in one process on an emulated GPU, and count what each of them does there."""

from __future__ import annotations

import contextlib
import io
import json
import pickle
import sys
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import strict_device
from runner import run_python


class Command(NamedTuple):
    """A command line. Its run directory has the command's name, unless it has an `--out`.

    Args:
        arguments: The arguments after `mlscale`.
        is_eager: Whether each `GraphedStep` calls its function instead of replaying it.
        patches: Replacements by dotted name, for `mock.patch`.
    """

    arguments: str
    is_eager: bool = False
    patches: dict[str, Any] | None = None


class Outcome(NamedTuple):
    exit_code: int
    stderr: str
    result: dict[str, Any]
    counts: dict[str, int]
    """The total of each field of `strict_device.Usage`."""
    path: Path

    def count_beyond(self, shorter: Outcome) -> Counter[str]:
        return Counter(self.counts) - Counter(shorter.counts)

    def load_last_checkpoint(self, directory: str = "checkpoints") -> tuple[dict, dict]:
        from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint

        checkpoints = self.path / directory
        return load_checkpoint(checkpoints, list_checkpoint_steps(checkpoints)[-1])


def make_small_resnet(num_classes: int, **options: Any) -> Any:
    """Stand in for ResNet-50. A patch cannot refer to a function of a test file."""
    from mlscale.supervised.tasks.image_models import make_cifar_resnet

    return make_cifar_resnet(1, 3, num_classes)


def run_on_emulated_gpu(commands: dict[str, Command], folder: Path) -> dict[str, Outcome]:
    exchange = folder / "commands.pickle"
    exchange.write_bytes(pickle.dumps(commands))
    process = run_python(__file__, exchange, cwd=folder, env=strict_device.make_env("cuda:1"))
    assert process.returncode == 0, process.stderr
    return {name: Outcome(*fields) for name, fields in pickle.loads(exchange.read_bytes()).items()}


def _run(name: str, command: Command) -> tuple[Any, ...]:
    from mlscale.cli.main import run_command
    from mlscale.core.training.graphs import GraphedStep

    arguments = command.arguments.split()
    if "--out" not in arguments:
        arguments += ["--out", name]
    strict_device.reset_usage()
    with contextlib.ExitStack() as stack:
        for target, value in (command.patches or {}).items():
            stack.enter_context(mock.patch(target, value))
        if command.is_eager:
            stack.enter_context(mock.patch.object(GraphedStep, "__call__", lambda x: x._function()))
        stdout = stack.enter_context(contextlib.redirect_stdout(io.StringIO()))
        stderr = stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
        exit_code = run_command([*arguments, "--json"])
    counts = {key: counter.total() for key, counter in vars(strict_device.usage).items()}
    path = Path.cwd() / arguments[arguments.index("--out") + 1]
    assert exit_code != 2, stderr.getvalue()
    return exit_code, stderr.getvalue(), json.loads(stdout.getvalue() or "{}"), counts, path


if __name__ == "__main__":
    import shortcuts

    shortcuts.cache_command_setup()
    shortcuts.set_figure_rendering(False)
    file = Path(sys.argv[1])
    commands = pickle.loads(file.read_bytes())
    file.write_bytes(pickle.dumps({name: _run(name, item) for name, item in commands.items()}))
