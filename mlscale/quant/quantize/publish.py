"""Replace a run's `model` directory with a verified export, in one step.

The new directory also gets the files that the user added to the earlier one, such as a model card.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import sys
from pathlib import Path

from mlscale.core.data.model_files import find_files
from mlscale.core.runs.files import find_listed_files, list_outputs
from mlscale.core.runs.overwriting import back_up_kept_files
from mlscale.core.runs.run import Run
from mlscale.core.system.files import link_or_copy, rename_path, translate_write_errors
from mlscale.quant.loading.checkpoint import UNUSED_TENSORS_SUBDIR
from mlscale.quant.runtime.restore import MODEL_SUBDIR

EXPORT_STAGING_DIR = ".unverified"
"""Holds an export until it has passed verification."""
PREVIOUS_MODEL_DIR = ".previous"
"""Holds the earlier model between two renames, if the system cannot exchange two directories."""
UNUSED_TENSORS_DIR = f"{MODEL_SUBDIR}/{UNUSED_TENSORS_SUBDIR}"
"""Holds the tensors that the model does not load. vLLM reportedly rejects them among its own."""
# Arguments of Linux's `renameat2`.
AT_FDCWD = -100
RENAME_EXCHANGE = 2


def list_export_files(run_path: Path) -> set[Path]:
    """Return the files in `model` that an export wrote, unlike those that the user added."""
    files = find_listed_files(run_path, list_outputs(run_path))
    return {file for file in files if file.is_relative_to(run_path / MODEL_SUBDIR)}


def publish_export(run: Run, run_path: Path) -> None:
    """Make the staged export the run's model, and list its files as the run's artifacts.

    Raises:
        UserError: The export would replace a file that the user added.
        WorkFailed: The disk is full. The earlier model is unchanged.
    """
    staging = run_path / EXPORT_STAGING_DIR
    directory = run_path / MODEL_SUBDIR
    files = {f"{MODEL_SUBDIR}/{name}": staging / name for name in find_files(staging, ("**/*",))}
    with translate_write_errors(directory):
        for path in _list_files(staging):
            _flush(path)
        run.reserve_artifacts(files)
        _add_user_files(run_path, staging)
        back_up_kept_files(run_path, MODEL_SUBDIR)  # in case the new result cannot be written
        if not directory.exists():
            rename_path(staging, directory)
        elif not _exchange(staging, directory):
            try:
                rename_path(directory, run_path / PREVIOUS_MODEL_DIR)
                rename_path(staging, directory)
            finally:
                recover_model(run_path)
        remove_directory(staging)


def recover_model(run_path: Path) -> None:
    """Put the earlier model back if a process was killed between the renames, or else delete it."""
    previous = run_path / PREVIOUS_MODEL_DIR
    directory = run_path / MODEL_SUBDIR
    with translate_write_errors(directory):
        if previous.exists() and not directory.exists():
            rename_path(previous, directory)
        remove_directory(previous)


def remove_directory(path: Path) -> None:
    """Delete a directory if it exists. If it is a symbolic link, delete only the link."""
    if path.is_symlink():
        path.unlink()
    shutil.rmtree(path, ignore_errors=True)


def _list_files(directory: Path) -> list[Path]:
    """Return the files and symbolic links below a directory."""
    return [path for path in directory.rglob("*") if path.is_symlink() or not path.is_dir()]


def _flush(path: Path) -> None:
    """Write a file to the disk. Network file systems may report a full disk only then."""
    with path.open("r+b") as file:
        os.fsync(file.fileno())


def _add_user_files(run_path: Path, staging: Path) -> None:
    directory = run_path / MODEL_SUBDIR
    for path in set(_list_files(directory)) - list_export_files(run_path):
        target = staging / path.relative_to(directory)
        if not os.path.lexists(target):
            target.parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(path, target)
    for path in directory.rglob("*"):  # a Git repository needs its empty directories
        if path.is_dir() and not path.is_symlink() and not any(path.iterdir()):
            (staging / path.relative_to(directory)).mkdir(parents=True, exist_ok=True)


def _exchange(first: Path, second: Path) -> bool:
    """Swap two directories atomically, and return whether the file system supports that."""
    rename = getattr(ctypes.CDLL(None), "renameat2", None) if sys.platform == "linux" else None
    if rename is None:
        return False
    return bool(rename(AT_FDCWD, bytes(first), AT_FDCWD, bytes(second), RENAME_EXCHANGE) == 0)
