"""Transfer of a job's output files to the driver, which needs no shared file system."""

from __future__ import annotations

import glob
from dataclasses import dataclass
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import TYPE_CHECKING

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.inputs.fingerprints import RUN_METADATA_FILES

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from mlscale.core.engine.jobs import JobFiles
    from mlscale.core.runs import Run

CHUNK_BYTES = 8 << 20
"""Files are sent in chunks, so that heartbeats continue and each message fits Ray's store."""


@dataclass(frozen=True, slots=True)
class FileChunk:
    """A worker's message with the next part of a file.

    Attributes:
        name: Path of the file, relative to the run directory.
        content: The bytes that follow those of the previous chunk.
        is_last: Whether the file is complete.
    """

    name: str
    content: bytes
    is_last: bool


def split_into_chunks(files: JobFiles) -> Iterator[FileChunk]:
    """Yield the messages that transfer a job's files, one file after the other."""
    for name, content in files.contents.items():
        path = str(PurePosixPath(files.directory, name))
        for start in range(0, max(len(content), 1), CHUNK_BYTES):
            end = start + CHUNK_BYTES
            yield FileChunk(path, content[start:end], end >= len(content))


def read_directory(directory: Path) -> Mapping[str, bytes]:
    """Read all files below a directory for `JobFiles`, skipping symbolic links."""
    return {
        file.relative_to(directory).as_posix(): file.read_bytes()
        for file in sorted(directory.rglob("*"))
        if file.is_file() and not file.is_symlink()
    }


def check_file_name(name: str) -> None:
    """Raise `WorkFailed` if a path leaves the run directory or names one of the run's own files."""
    path = PureWindowsPath(name)  # Splits at both kinds of separator, and recognizes drives.
    is_outside = not path.parts or path.anchor or ".." in path.parts or "\0" in name
    if is_outside or path.as_posix().casefold() in RUN_METADATA_FILES:
        raise WorkFailed(f"the job returned a file with an invalid path: {name!r}")


def check_inside_run(run_path: Path, directory: str) -> None:
    """Raise `UserError` if a symbolic link leads a subdirectory out of the run directory."""
    resolved = (run_path / directory).resolve()
    if not resolved.is_relative_to(run_path.resolve()):
        raise UserError(
            f"{run_path / directory} leads out of the run directory, to {resolved}",
            "replace the symbolic link with a directory, or choose another directory with --out",
        )


def write_job_file(run: Run, name: str, content: bytes) -> None:
    """Write a file that a job returned to the run directory, atomically."""
    if run.path is None:
        return
    check_inside_run(run.path, str(PurePosixPath(name).parent))
    target = run.path / name
    for leftover in target.parent.glob(f".{glob.escape(target.name)}.*.tmp"):  # of a killed driver
        leftover.unlink(missing_ok=True)
    run.write(name, content)
