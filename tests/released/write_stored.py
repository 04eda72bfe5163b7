"""Write COMMIT/runs.tar.xz, the runs and models of a released commit, with that commit's code.

PYTHONPATH=/tmp/released python tests/released/write_stored.py COMMIT /tmp/released /tmp/runs

The last directory may already hold the runs of write_surface.py. COMMIT/expected.json gets the
outputs of the stored models and the results of resuming the interrupted runs.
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

from commands import COMMANDS, INTERRUPTED, Command, get_arguments, read_records, resume, run_all
from stored_models import LOADERS, as_numbers
from write_surface import as_text

import mlscale

if TYPE_CHECKING:
    from collections.abc import Mapping

HERE = Path(__file__).parent
LEFT_OUT = ("report.html", "figures", "advice", "*.gif", "*.svg", "*.png")
UNUSED = {
    "9b14b53": ("encoder/checkpoints", "encoders-study/models", "player/checkpoints/300"),
    "9c5f501": (
        "encoder/checkpoints",
        "encoders-study/models",
        "player/checkpoints",
        "atari-study/breakout-s0/checkpoints",
    ),
}
"""Large directories that no test reads."""
LARGE_BYTES = 100_000
ELSEWHERE = "/data/study"
"""The folder that the runs say they were started in."""


def stop_halfway(command: Command, num_records: int, folder: Path) -> None:
    """Run a command until it has logged half of its records, and interrupt it."""
    from mlscale.cli.main import run_command
    from mlscale.core.runs import Run

    log = Run.log

    def log_and_stop(run: Run, record: Mapping[str, Any]) -> None:
        log(run, record)
        if len(run.records) == max(1, num_records // 2):
            signal.raise_signal(signal.SIGINT)

    Run.log = log_and_stop  # type: ignore[method-assign]
    os.chdir(folder)
    try:
        with contextlib.redirect_stdout(io.StringIO()):
            code = run_command(get_arguments(command._replace(out=f"stopped/{command.out}")))
    finally:
        Run.log = log  # type: ignore[method-assign]
    assert code == 130, f"mlscale {command.arguments}: exit code {code}, not interrupted"


def lighten(file: Path, one_in: int) -> None:
    """Set all but a few numbers of a large file of tensors to zero, so that it can be packed."""
    from safetensors import safe_open
    from safetensors.numpy import load_file, save_file

    with safe_open(file, "numpy") as opened:
        metadata = opened.metadata()
    tensors = load_file(file)
    for tensor in tensors.values():
        if tensor.dtype.kind == "f" and tensor.size > 2_000:
            flat = tensor.reshape(-1)
            few = flat[::one_in].copy()
            flat[:] = 0
            flat[::one_in] = few
    save_file(tensors, file, metadata)


def without_traces(file: Path, folder: Path) -> None:
    """Take out of a file what tells of the machine it was written on."""
    if file.name == "result.json":
        document = json.loads(file.read_text(encoding="utf-8"))
        own = {"folder": ELSEWHERE, "platform": "Linux", "command": "mlscale"}
        document["environment"] |= own
        text = json.dumps(document, indent=2, ensure_ascii=False) + "\n"
        file.write_text(text, encoding="utf-8")
    content = file.read_bytes().replace(str(folder).encode(), ELSEWHERE.encode())
    file.write_bytes(content)
    for trace in (str(Path.home()), "/tmp/", "/work/"):
        assert trace.encode() not in content, f"{file} names {trace}"


def pack(folder: Path, names: list[str], archive: Path) -> None:
    """Write files of a folder as one archive, the same bytes every time."""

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
    shutil.copytree(runs, folder, ignore=shutil.ignore_patterns(*LEFT_OUT))
    lighten_large_files(folder)
    for command in COMMANDS[commit]:
        if command.after and command.has_run_dir:
            shutil.rmtree(folder / command.out)
    run_all(commit, folder)
    lighten_large_files(folder)
    for command in COMMANDS[commit]:
        if command.out in INTERRUPTED[commit]:
            stop_halfway(command, len(read_records(folder / command.out)), folder)
    finish(commit, folder)
    write_expected(commit, folder)


def lighten_large_files(folder: Path) -> None:
    """Make the large tensor files in a folder compressible."""
    for file in folder.rglob("*.safetensors"):
        if file.stat().st_size > LARGE_BYTES:
            lighten(file, one_in=61)


def write_expected(commit: str, folder: Path) -> None:
    """Write what the released code computes from the files as they were packed."""
    os.chdir(folder)
    expected = {
        "outputs": {load.__name__: as_numbers(load(folder)) for load in LOADERS[commit]},
        "resumed": {},
    }
    for name in INTERRUPTED[commit]:
        path = Path("stopped", name)
        metrics = resume(path)["metrics"]
        expected["resumed"][name] = {"metrics": metrics, "records": read_records(path)}
    (HERE / commit / "expected.json").write_text(as_text(expected) + "\n", encoding="utf-8")


def finish(commit: str, folder: Path) -> None:
    """Make the stored runs small, remove details of this machine, and pack them."""
    for name in UNUSED[commit]:
        shutil.rmtree(folder / name)
    for pattern in LEFT_OUT:
        for path in list(folder.rglob(pattern)):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    for file in (folder / "stopped").rglob("*.safetensors"):
        if file.stat().st_size > 10 * LARGE_BYTES:
            lighten(file, one_in=1009)
    for file in folder.rglob("*"):
        if file.is_file():
            without_traces(file, folder)
    (HERE / commit).mkdir(exist_ok=True)
    pack(folder, [path.name for path in folder.iterdir()], HERE / commit / "runs.tar.xz")


if __name__ == "__main__":
    assert Path(mlscale.__file__).is_relative_to(Path(sys.argv[2]).resolve()), mlscale.__file__
    signal.signal(signal.SIGINT, signal.default_int_handler)
    write(sys.argv[1], Path(sys.argv[3]).resolve())
