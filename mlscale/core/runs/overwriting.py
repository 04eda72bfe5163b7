"""Replacement of a run by another, which can be undone until the new run has a result.

The earlier run's files wait in a hidden subdirectory. Each step ends with one rename, so the names
that exist tell how far a killed process got:

| Subdirectories | State |
| --- | --- |
| `.replacing` | The earlier run is being moved away or back. No other run has files here |
| `.replaced` | The earlier run is there, and the other files of a run are the new one's |
| `.progress` | The earlier run is back, because the new one has stopped. This has its work |
| `.replaced` and `.progress` | That work is being moved, so it is incomplete |
| `.replaced.tmp` | The earlier run is being deleted |
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

from mlscale.core.errors import UserError
from mlscale.core.runs.files import (
    RunPolicy,
    contains_run,
    find_changed_files,
    find_listed_files,
    find_run_files,
    has_saved_progress,
    list_outputs,
    remove_empty_parents,
    remove_files,
    sort_metadata_last,
)
from mlscale.core.runs.metrics_log import check_not_active
from mlscale.core.runs.ownership import check_replaceable
from mlscale.core.runs.stored import read_run
from mlscale.core.system.files import link_or_copy, rename_path, translate_write_errors

MOVING_RUN_DIR = ".replacing"
REPLACED_RUN_DIR = ".replaced"
DISCARDED_RUN_DIR = ".replaced.tmp"
PROGRESS_DIR = ".progress"
OVERWRITE_DIRS = (MOVING_RUN_DIR, REPLACED_RUN_DIR, DISCARDED_RUN_DIR, PROGRESS_DIR)


def has_replaced_run(run_path: Path) -> bool:
    """Return whether an earlier run is set aside in a run directory."""
    return contains_run(run_path / REPLACED_RUN_DIR)


def has_replaced_result(run_path: Path, policy: RunPolicy) -> bool:
    """Return whether a complete run is set aside, whose `RunPolicy.replaces` stay in place.

    Its result and report describe those files, so it returns unless the new run is complete.
    """
    with contextlib.suppress(UserError):
        return bool(policy.replaces) and read_run(run_path / REPLACED_RUN_DIR).status == "complete"
    return False


def set_aside_run(run_path: Path, files: Iterable[Path]) -> None:
    """Move a run's files to a hidden subdirectory, so that a new run can take its place."""
    moving = run_path / MOVING_RUN_DIR
    ordered = sort_metadata_last(run_path, files)
    with translate_write_errors(run_path):
        try:
            moving.mkdir()
            if contains_run(run_path / PROGRESS_DIR):
                rename_path(run_path / PROGRESS_DIR, moving / PROGRESS_DIR)
            _move_files(ordered, run_path, moving)
            rename_path(moving, run_path / REPLACED_RUN_DIR)
        except BaseException:
            if moving.is_dir():
                _move_contents(moving, run_path)
            raise
    remove_empty_parents(run_path, ordered)


def back_up_kept_files(run_path: Path, name: str) -> None:
    """Link the earlier run's files in a directory of `RunPolicy.replaces`, before they go."""
    replaced = run_path / REPLACED_RUN_DIR
    if not has_replaced_run(run_path) or (replaced / name).exists():
        return
    staging = replaced / DISCARDED_RUN_DIR
    shutil.rmtree(staging, ignore_errors=True)
    for file in find_listed_files(run_path, list_outputs(replaced)):
        if file.is_relative_to(run_path / name):
            target = staging / file.relative_to(run_path / name)
            target.parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(file, target)
    if staging.exists():
        rename_path(staging, replaced / name)


def restore_replaced_run(run_path: Path, policy: RunPolicy, *, keep_progress: bool = False) -> None:
    """Remove a new run, and put back the one that `set_aside_run` moved.

    Args:
        run_path: The run directory.
        policy: The policy of the new run.
        keep_progress: Whether to keep the new run's work for `continue_from_progress`.
    """
    replaced = run_path / REPLACED_RUN_DIR
    progress = run_path / PROGRESS_DIR
    # Files of the earlier run that were never moved away look like the new run's, but must stay.
    kept = {
        run_path / name
        for name in list_outputs(replaced)
        if name.partition("/")[0] in policy.replaces and not os.path.lexists(replaced / name)
    }
    # An edited file of the new run stays, so it must not be in the way of the earlier run's.
    changed = sorted(find_changed_files(run_path, policy))
    needed = [file for file in changed if os.path.lexists(replaced / file.relative_to(run_path))]
    check_replaceable(needed, owned=(), destination=run_path)
    files = find_run_files(run_path, policy) - kept
    with translate_write_errors(run_path):
        shutil.rmtree(replaced / DISCARDED_RUN_DIR, ignore_errors=True)
        has_moved_progress = False
        if keep_progress and has_saved_progress(run_path, policy):
            shutil.rmtree(replaced / PROGRESS_DIR, ignore_errors=True)
            work = [
                file for file in files if file.relative_to(run_path).parts[0] not in policy.replaces
            ]
            with contextlib.suppress(OSError):  # The disk may have no room for the directories.
                progress.mkdir()
                _move_files(sort_metadata_last(run_path, work), run_path, progress)
                has_moved_progress = True
        remove_files(run_path, files)
        if not has_moved_progress:
            shutil.rmtree(progress, ignore_errors=True)
        rename_path(replaced, run_path / MOVING_RUN_DIR)
        _move_contents(run_path / MOVING_RUN_DIR, run_path)


def get_progress_path(run_path: Path) -> Path:
    """Return where the work of a failed overwrite is, while the earlier run is set aside."""
    return run_path / REPLACED_RUN_DIR / PROGRESS_DIR


def continue_from_progress(run_path: Path) -> None:
    """Make the work that `restore_replaced_run` kept the beginning of the new run."""
    with translate_write_errors(run_path):
        rename_path(get_progress_path(run_path), run_path / PROGRESS_DIR)
        _move_contents(run_path / PROGRESS_DIR, run_path)


def discard_replaced_run(run_path: Path) -> None:
    """Delete the run that `set_aside_run` moved, if there is one."""
    if not has_replaced_run(run_path):
        return
    discarded = run_path / DISCARDED_RUN_DIR
    shutil.rmtree(discarded, ignore_errors=True)
    with contextlib.suppress(OSError):  # The next command tries again.
        rename_path(run_path / REPLACED_RUN_DIR, discarded)  # A part must never be restored.
    shutil.rmtree(discarded, ignore_errors=True)


def recover_overwrite(run_path: Path, policy: RunPolicy, *, is_overwriting: bool) -> None:
    """Finish or undo an overwrite whose process was killed, so that the directory has one run.

    Args:
        run_path: The run directory, which need not exist.
        policy: The policy of the run that is visible in it.
        is_overwriting: Whether that run is about to be replaced too, rather than resumed.

    Raises:
        UserError: The overwrite is still in progress.
    """
    moving = run_path / MOVING_RUN_DIR
    if moving.is_dir() and (contains_run(run_path) or contains_run(moving)):
        check_not_active(run_path)
        with translate_write_errors(run_path):
            _move_contents(moving, run_path)
    if contains_run(run_path):
        shutil.rmtree(run_path / DISCARDED_RUN_DIR, ignore_errors=True)
    if not has_replaced_run(run_path):
        return
    check_not_active(run_path)
    status = None
    with contextlib.suppress(UserError):
        status = read_run(run_path).status
    # The earlier run returns if the new one never started, or its work was only partly moved. It is
    # deleted once the new one has work worth keeping, unless it describes files that are still in
    # place. Otherwise it waits for a resumed run.
    if status is None or (run_path / PROGRESS_DIR).exists():
        restore_replaced_run(run_path, policy)
    elif status != "complete" and has_replaced_result(run_path, policy):
        if is_overwriting:
            restore_replaced_run(run_path, policy, keep_progress=True)
    elif status == "complete" or has_saved_progress(run_path, policy):
        discard_replaced_run(run_path)
    elif is_overwriting:
        restore_replaced_run(run_path, policy)


def _move_files(files: Iterable[Path], source: Path, target: Path) -> None:
    for file in files:
        moved = target / file.relative_to(source)
        moved.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(file, moved)  # `checkpoints` may be a link to another disk.


def _move_contents(source: Path, run_path: Path, name: Path = Path()) -> None:
    """Merge a hidden directory into the run directory, and remove it.

    Whole directories are renamed where possible, because a full disk has no room for new ones.
    """
    for entry in sort_metadata_last(source, (source / name).iterdir()):
        target = run_path / name / entry.name
        if entry.is_dir() and not entry.is_symlink() and target.is_dir():
            _move_contents(source, run_path, name / entry.name)
        else:
            check_replaceable([target], owned=(), destination=run_path)
            shutil.move(entry, target)
    (source / name).rmdir()
