"""Returning to the inputs of a stored run, which must be the same and may have moved with it.

A run names its inputs relative to the directory in which it was started. If that project has been
moved, the directory is now the current one, or one of those above the run:

    old/project/runs/tuned  ->  new/project/runs/tuned, whose input `base` is new/project/base
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.inputs.fingerprints import Fingerprint, describe_change, recompute_fingerprint
from mlscale.core.runs.manifest import MAX_LISTED_INPUT_CHANGES, read_manifest
from mlscale.core.runs.stored import StoredRun


@pause_file_tracking()
def read_stored_inputs(run_path: Path) -> tuple[Fingerprint, ...]:
    """Return the fingerprints of a run's inputs, or none if it has no manifest."""
    manifest = read_manifest(run_path)
    return manifest.inputs if manifest else ()


def get_origin(stored: StoredRun) -> Path | None:
    """Return the directory in which a run was last started, which may no longer exist."""
    environment = stored.result.get("environment")
    directory = environment.get("folder") if isinstance(environment, dict) else None
    is_valid = isinstance(directory, str) and directory and "\0" not in directory
    return Path(str(directory)) if is_valid else None


def list_project_directories(stored: StoredRun) -> list[Path]:
    """Return the directories that a run's inputs may be relative to, most likely first."""
    directories = [get_origin(stored), Path.cwd(), *stored.path.resolve().parents]
    return [path for path in dict.fromkeys(directories) if path is not None and path.is_dir()]


@pause_file_tracking()
def check_unchanged(inputs: Iterable[tuple[Fingerprint, Path]], action: str, hint: str) -> None:
    """Check that some inputs of a run still have the content that it read.

    Args:
        inputs: Each stored fingerprint, with the path that would be read in its place.
        action: Completes the error message "cannot ...".
        hint: How to proceed with a changed input.

    Raises:
        UserError: An input has changed or is missing.
    """
    changes = [
        change
        for stored, path in inputs
        if (change := describe_change(stored, recompute_fingerprint(stored, path)))
    ]
    if changes:
        named = format_truncated_list(changes, MAX_LISTED_INPUT_CHANGES, "; ")
        raise UserError(f"cannot {action}: {named}", hint)
