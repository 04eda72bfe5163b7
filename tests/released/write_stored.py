"""Write COMMIT/runs.tar.xz, the runs and models of a released commit, with that commit's code.

git worktree add /tmp/released COMMIT
export ORT_DISABLE_TELEMETRY=1 PYTHONPATH=/tmp/released:$PWD/tests/support
python tests/released/write_stored.py COMMIT /tmp/released /tmp/runs

The last directory keeps the runs of all commands, so that a second attempt can reuse them.
COMMIT/expected.json gets the outputs of the stored models, the results of resuming the interrupted
runs, and the names that its manual makes public. Keep llama.cpp off PATH, because the tests also
run without it.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import shutil
import signal
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

from commands import (
    COMMANDS,
    GROWN,
    INTERRUPTED,
    STOPPED_AFTER_BLOCKS,
    Command,
    get_arguments,
    read_records,
    resume,
    run_all,
    start_grown_sweep,
)
from names import find_documented_imports
from stored_models import LOADERS, PLACEHOLDER_DIR, WRITERS, to_lists

import mlscale

if TYPE_CHECKING:
    from collections.abc import Mapping

HERE = Path(__file__).parent
EXCLUDED_PATTERNS = ("report.html", "figures", "advice", "*.gif", "*.svg", "*.png", "__pycache__")
UNUSED = {
    "9b14b53": ("encoder/checkpoints", "encoders-study/models", "player/checkpoints/300"),
    "9c5f501": (
        "encoder/checkpoints",
        "encoders-study/models",
        "player/checkpoints",
        "atari-study/breakout-s0/checkpoints",
    ),
    "6b53bf4d": ("encoders-study/models", "player/checkpoints"),
    "6fd205aa": ("encoders-study/models", "player/checkpoints"),
    "8b5d5ca3": (
        "encoders-study/models",
        "player/checkpoints",
        "imagenet/checkpoints",
        "imagenet/model.safetensors",
    ),
}
"""Large files and directories that no test reads."""
UNUSED["0a5c0ae1"] = UNUSED["8b5d5ca3"]
UNUSED["afd388e5"] = UNUSED["8b5d5ca3"]
UNUSED["18552b64"] = UNUSED["8b5d5ca3"]
UNUSED["37b53ea4"] = UNUSED["8b5d5ca3"]
LARGE_BYTES = 100_000


def stop_halfway(command: Command, num_records: int, folder: Path) -> None:
    """Run a command until it has logged half of the records that it adds, and interrupt it."""
    from mlscale.cli.main import run_command
    from mlscale.core.runs import Run

    stopped = command._replace(out=f"stopped/{command.out}")
    if command.out in GROWN:
        start_grown_sweep(stopped, folder)
    num_earlier_records = len(read_records(folder / stopped.out))
    log = Run.log

    def log_and_stop(run: Run, record: Mapping[str, Any]) -> None:
        log(run, record)
        if len(run.records) == max(1, (num_earlier_records + num_records) // 2):
            signal.raise_signal(signal.SIGINT)

    patch = mock.patch.object(Run, "log", log_and_stop)
    if command.out in STOPPED_AFTER_BLOCKS:
        patch = stop_after_blocks(STOPPED_AFTER_BLOCKS[command.out])
    os.chdir(folder)
    with patch, contextlib.redirect_stdout(io.StringIO()):
        code = run_command(get_arguments(stopped))
    assert code == 130, f"mlscale {command.arguments}: exit code {code}, not interrupted"


def stop_after_blocks(count: int) -> Any:
    """Return a patch that interrupts a quantization once it has stored `count` files."""
    from mlscale.quant.quantize.blocks import BlockStore

    save = BlockStore.save_tensors

    def save_and_stop(store: BlockStore, *args: Any) -> None:
        save(store, *args)
        if len(list(store.directory.iterdir())) == count:
            signal.raise_signal(signal.SIGINT)

    return mock.patch.object(BlockStore, "save_tensors", save_and_stop)


def sparsify_tensors(file: Path, stride: int) -> None:
    """Zero all but every `stride`-th value of the large tensors in a file, to shrink it."""
    from safetensors import safe_open
    from safetensors.numpy import load_file, save_file

    with safe_open(file, "numpy") as opened:
        metadata = opened.metadata()
    tensors = load_file(file)
    for tensor in tensors.values():
        if tensor.dtype.kind == "f" and tensor.size > 2_000:
            flat = tensor.reshape(-1)
            kept_values = flat[::stride].copy()
            flat[:] = 0
            flat[::stride] = kept_values
    save_file(tensors, file, metadata)


def remove_machine_details(file: Path, folders: tuple[Path, ...]) -> None:
    """Remove paths and platform details of this machine from a file."""
    if file.name == "result.json":
        document = json.loads(file.read_text(encoding="utf-8"))
        replacements = {"folder": PLACEHOLDER_DIR, "platform": "Linux", "command": "mlscale"}
        document["environment"] |= replacements
        text = json.dumps(document, indent=2, ensure_ascii=False) + "\n"
        file.write_text(text, encoding="utf-8")
    content = file.read_bytes()
    for folder in folders:
        content = content.replace(str(folder).encode(), PLACEHOLDER_DIR.encode())
    file.write_bytes(content)
    for trace in (str(Path.home()), "/tmp/", "/work/"):
        assert trace.encode() not in content, f"{file} names {trace}"


def pack(folder: Path, names: list[str], archive: Path) -> None:
    """Write a reproducible archive of the given entries of a directory."""

    def plain(item: tarfile.TarInfo) -> tarfile.TarInfo:
        item.mtime = item.uid = item.gid = 0
        item.uname = item.gname = ""
        item.mode = 0o755 if item.isdir() else 0o644
        return item

    with tarfile.open(archive, "w:xz", preset=9) as opened:
        for name in sorted(names):
            opened.add(folder / name, name, filter=plain)
    print(f"{archive.name}: {archive.stat().st_size:,} bytes")  # noqa: T201


def write(commit: str, runs: Path) -> None:
    """Store the runs of all commands. Commands that read runs are repeated on the stored ones."""
    run_all(commit, runs)
    folder = Path(tempfile.mkdtemp()) / "runs"
    shutil.copytree(runs, folder, ignore=shutil.ignore_patterns(*EXCLUDED_PATTERNS))
    sparsify_large_files(folder)
    for command in COMMANDS[commit]:
        if command.after and command.has_run_dir:
            shutil.rmtree(folder / command.out)
    run_all(commit, folder)
    sparsify_large_files(folder)
    for file in folder.glob("*/result.json"):  # A continued run records the hash of this file.
        remove_machine_details(file, (folder, runs))
    for command in COMMANDS[commit]:
        if command.out in INTERRUPTED[commit]:
            stop_halfway(command, len(read_records(folder / command.out)), folder)
    for load, write_files in WRITERS.items():
        if load in LOADERS[commit]:
            write_files(folder)
    finish(commit, folder, runs)
    write_expected(commit, folder)


def sparsify_large_files(folder: Path) -> None:
    """Make the large tensor files in a folder compressible."""
    for file in folder.rglob("*.safetensors"):
        if file.stat().st_size > LARGE_BYTES:
            sparsify_tensors(file, stride=61)


def write_expected(commit: str, folder: Path) -> None:
    """Write the outputs that the released code computes from the archived files."""
    os.chdir(folder)
    expected = {
        "outputs": {load.__name__: to_lists(load(folder)) for load in LOADERS[commit]},
        "resumed": {},
        "imports": list_public_names(),
    }
    for name in INTERRUPTED[commit]:
        path = Path("stopped", name)
        metrics = resume(path)["metrics"]
        expected["resumed"][name] = {"metrics": metrics, "records": read_records(path)}
    (HERE / commit / "expected.json").write_text(format_json(expected) + "\n", encoding="utf-8")


def list_public_names() -> list[str]:
    """Return the manual's imports, and the config class and `run` function of each command."""
    from mlscale.commands.registry import get_all_commands

    names = set(find_documented_imports(Path(mlscale.__file__).parents[1]))
    for command in get_all_commands():
        if not command.hidden:
            names.add(f"{command.config_type.__module__}.{command.config_type.__name__}")
            if command.run:
                names.add(command.run.replace(":", "."))
    return sorted(names)


def format_json(value: Any, depth: int = 3, indent: str = "") -> str:
    """Format JSON with one line per value of the outer objects, for readable diffs."""
    if not depth or not isinstance(value, dict) or not value:
        return json.dumps(value, ensure_ascii=False)
    lines = [
        f"{indent} {json.dumps(key)}: {format_json(item, depth - 1, indent + ' ')}"
        for key, item in value.items()
    ]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


def remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()


def finish(commit: str, folder: Path, runs: Path) -> None:
    """Make the stored runs small, remove details of this machine, and pack them."""
    for name in UNUSED[commit]:
        remove(folder / name)
    for pattern in EXCLUDED_PATTERNS:
        for path in list(folder.rglob(pattern)):
            remove(path)
    # Only checkpoints, because a resumed run refuses to replace a model file that has changed.
    for file in (folder / "stopped").glob("**/checkpoints/**/*.safetensors"):
        if file.stat().st_size > 10 * LARGE_BYTES:
            sparsify_tensors(file, stride=1009)
    for file in folder.rglob("*"):
        if file.is_file():
            remove_machine_details(file, (folder, runs))
    (HERE / commit).mkdir(exist_ok=True)
    pack(folder, [path.name for path in folder.iterdir()], HERE / commit / "runs.tar.xz")


if __name__ == "__main__":
    assert Path(mlscale.__file__).is_relative_to(Path(sys.argv[2]).resolve()), mlscale.__file__
    signal.signal(signal.SIGINT, signal.default_int_handler)
    write(sys.argv[1], Path(sys.argv[3]).resolve())
