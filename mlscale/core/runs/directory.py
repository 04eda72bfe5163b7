"""An open run directory: which files are the run's, and how to undo opening it."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterable, Mapping
from pathlib import Path

from mlscale.core.errors import MlscaleError
from mlscale.core.inputs.fingerprints import RUN_METADATA_FILES
from mlscale.core.inputs.recorder import InputRecorder
from mlscale.core.runs.files import (
    RunPolicy,
    compute_digest,
    compute_digests,
    find_listed_files,
    find_matching_files,
    find_nested_artifacts,
    find_state_files,
    has_saved_progress,
    remove_files,
    to_names,
)
from mlscale.core.runs.manifest import RUN_MANIFEST_FILE, RunManifest, write_manifest
from mlscale.core.runs.overwriting import (
    discard_replaced_run,
    has_replaced_result,
    has_replaced_run,
    restore_replaced_run,
)
from mlscale.core.runs.ownership import check_replaceable
from mlscale.core.system.files import link_or_copy, rename_path, translate_write_errors
from mlscale.core.system.torchrun import get_launch_id

REWRITTEN_FILES = ("config.json", "result.json", RUN_MANIFEST_FILE)
"""Reopening a run rewrites these. Their backups are hard links, so a full disk can restore them."""


class RunDirectory:
    """Keeps a run's manifest, and what it takes to return to the directory's earlier content.

    Without `keep_manifest`, no manifest is written and no file is checked.

    Args:
        path: The run directory.

    Attributes:
        inputs: Collects input fingerprints. None if nothing is reused.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.inputs: InputRecorder | None = None
        self._policy = RunPolicy()
        self._has_policy = False
        self._manifest = RunManifest()
        self._keeps_manifest = False
        self._is_new = False
        self._has_backup = False
        self._has_artifacts = False
        self._state_times: dict[Path, int] = {}

    @property
    def has_replaced_result(self) -> bool:
        """Whether an earlier result returns after any failure. See `has_replaced_result`."""
        return has_replaced_result(self.path, self._policy)

    def keep_manifest(self, policy: RunPolicy | None, stored: RunManifest) -> None:
        """Maintain `run_manifest.json` from `open` on, starting from the stored content.

        Without a policy, the run's state files and inputs are unknown, so only artifacts are added.
        """
        self._policy = policy or RunPolicy()
        self._has_policy = policy is not None
        self._keeps_manifest = True
        self._manifest = dataclasses.replace(
            stored, launch_id=get_launch_id(), state=None, has_only_failed_jobs=False
        )
        self._hash_remaining(find_listed_files(self.path, stored.outputs))
        if policy is not None and not policy.recomputes:
            self.inputs = InputRecorder(
                self.path, stored.inputs, self._save_manifest, stored.user_entries, stored.decisions
            )
            self.inputs.methods = stored.methods

    def open(self, *, has_records: bool) -> None:
        """Back up the metadata of an existing run, and write the manifest. Lock the run first."""
        if (self.path / "result.json").exists():
            with translate_write_errors(self.path):
                for name in REWRITTEN_FILES:
                    self._get_backup_path(name).unlink(missing_ok=True)  # left by a kill
                    if (self.path / name).exists():
                        link_or_copy(self.path / name, self._get_backup_path(name))
            self._has_backup = True
            self._state_times = self._get_state_times()
        else:
            self._is_new = not has_records
        self._save_manifest()  # first, since it shows that the other files are mlscale's

    def check_writable(self, names: Iterable[str]) -> dict[str, str]:
        """Raise `UserError` if writing some files would replace one of the user's.

        Returns:
            The current digests of those that are artifacts already.
        """
        if not self._keeps_manifest:
            return {}
        manifest = self._manifest
        written = set(names)
        paths = []
        for name in sorted(written.difference(manifest.outputs)):
            entry = name.partition("/")[0]
            paths.append(self.path / (entry if entry in manifest.user_entries else name))
        if any(path.exists() or path.is_symlink() for path in paths):
            owned = find_matching_files(self.path, self._policy.state)
            check_replaceable(paths, owned=owned, destination=self.path)
        digests = compute_digests(self.path, find_listed_files(self.path, written))
        changed = [name for name, digest in digests.items() if manifest.is_changed(name, digest)]
        check_replaceable((self.path / name for name in changed), owned=(), destination=self.path)
        return digests

    def reserve(self, contents: Mapping[str, bytes | Path]) -> None:
        """Record the artifacts that the run is about to move into place, with their digests.

        After a kill, each has either this content or its earlier one, unless the user changed it.

        Args:
            contents: The content of each artifact, or a file that has it, by name.

        Raises:
            UserError: One of them would replace a file of the user's.
        """
        self._has_artifacts = self._has_artifacts or bool(contents)
        if not self._keeps_manifest:
            return
        manifest = self._manifest
        replaced = self.check_writable(contents)
        digests = {name: compute_digest(content) for name, content in contents.items()}
        self._manifest = dataclasses.replace(
            manifest,
            outputs=tuple(sorted({*manifest.outputs, *contents})),
            digests={
                name: digest
                for name, digest in (manifest.digests | digests).items()
                if digest is not None
            },
            replaced_digests=manifest.replaced_digests | replaced,
        )
        self._save_manifest()

    def mark_jobs_failed(self) -> None:
        """Record that no job of a sweep has finished, so that corrected code can start again."""
        self._manifest = dataclasses.replace(self._manifest, has_only_failed_jobs=True)
        self._save_manifest()

    def adopt(self, names: Iterable[str]) -> None:
        """Make existing files artifacts of the run, unless they are already.

        Raises:
            UserError: One of them is a file of the user's.
        """
        new_names = set(names).difference(self._manifest.outputs)
        if new_names:
            self.reserve({name: self.path / name for name in new_names})

    def remove_subdirectory(self, name: str, patterns: Iterable[str]) -> None:
        """Delete the artifacts in a subdirectory, and the state files that match some patterns."""
        subdirectory = self.path / name
        files = find_listed_files(self.path, self._manifest.outputs)
        files |= find_matching_files(self.path, patterns)
        with translate_write_errors(subdirectory):
            remove_files(self.path, [file for file in files if file.is_relative_to(subdirectory)])
        for directory in sorted(subdirectory.glob("**/"), reverse=True):
            with contextlib.suppress(OSError):  # It contains other files.
                directory.rmdir()

    def record_files(self) -> None:
        """List exactly what the run leaves, so that later additions and changes are the user's."""
        if not self._keeps_manifest:
            return
        artifacts = find_listed_files(self.path, self._manifest.outputs)
        nested_artifacts = find_nested_artifacts(self.path, self._policy)
        state = find_state_files(self.path, self._policy) | nested_artifacts
        manifest = self._manifest
        existing = to_names(self.path, find_listed_files(self.path, manifest.digests))
        digests = {name: digest for name, digest in manifest.digests.items() if name in existing}
        # A write that has failed leaves the earlier content.
        rewritten = find_listed_files(self.path, manifest.replaced_digests)
        digests |= {
            name: digest
            for name, digest in compute_digests(self.path, rewritten).items()
            if not manifest.is_changed(name, digest)
        }
        self._manifest = dataclasses.replace(
            manifest,
            outputs=tuple(sorted(to_names(self.path, artifacts))),
            state=tuple(sorted(to_names(self.path, state))) if self._has_policy else None,
            digests=digests,
            replaced_digests={},
        )
        self._hash_remaining(artifacts | nested_artifacts)
        self._save_manifest()

    def _hash_remaining(self, files: set[Path]) -> None:
        """Record the digests of those among some files that were written without one."""
        digests = self._manifest.digests
        added = compute_digests(self.path, files.difference(self.path / name for name in digests))
        self._manifest = dataclasses.replace(self._manifest, digests=digests | added)

    def discard_earlier_result(self) -> None:
        """Delete what was kept of the earlier result, once the new one is written."""
        discard_replaced_run(self.path)
        self.discard_backup()

    def withdraw(self, *, has_records: bool) -> None:
        """After a rejection, restore the earlier result, or remove a new run that did nothing."""
        if has_replaced_run(self.path):
            self._restore_replaced_run(keep_progress=has_records or self.has_replaced_result)
        elif self._has_backup:
            self._restore_backup()
        elif self._is_new and not self._has_artifacts and not has_records:
            if find_state_files(self.path, self._policy):
                return  # Without the metadata, the next run would take these files for the user's.
            remove_files(self.path, [self.path / name for name in RUN_METADATA_FILES])
            with contextlib.suppress(OSError):  # It contains user files.
                self.path.rmdir()

    def can_restore(self, *, is_disk_full: bool, was_complete: bool, has_result: bool) -> bool:
        """Return whether the earlier result should stand after a failure.

        An overwritten run does if the new one has neither saved work nor a partial result, or if
        the disk is full. A finished run that was repeated does if the disk is full and nothing was
        added to it.
        """
        if self.has_replaced_result:
            return True
        if has_replaced_run(self.path):
            return is_disk_full or not (has_result or has_saved_progress(self.path, self._policy))
        return is_disk_full and was_complete and self._has_backup

    def restore(self) -> None:
        """Put back the earlier result. A new run's work is kept for a repetition of its command."""
        if has_replaced_run(self.path):
            self._restore_replaced_run(keep_progress=True)
        elif self._has_backup:
            self._restore_backup()

    def _restore_replaced_run(self, *, keep_progress: bool) -> None:
        self.discard_backup()
        self._keeps_manifest = False
        restore_replaced_run(self.path, self._policy, keep_progress=keep_progress)

    def _restore_backup(self) -> None:
        # The earlier manifest would take files that were written since for the user's.
        has_written = self._has_artifacts or self._get_state_times() != self._state_times
        with translate_write_errors(self.path):
            for name in REWRITTEN_FILES:
                if name == RUN_MANIFEST_FILE and has_written:
                    with contextlib.suppress(MlscaleError):
                        self.record_files()
                elif self._get_backup_path(name).exists():
                    rename_path(self._get_backup_path(name), self.path / name)
                else:
                    (self.path / name).unlink(missing_ok=True)
        self._keeps_manifest = False
        self.discard_backup()  # Renaming a link to the same file leaves both names.

    def discard_backup(self) -> None:
        """Delete the backup of a reopened run's metadata."""
        if self._has_backup:
            self._has_backup = False
            for name in REWRITTEN_FILES:
                with contextlib.suppress(OSError):
                    self._get_backup_path(name).unlink()

    def _get_backup_path(self, name: str) -> Path:
        return self.path / f".{name}.0.tmp"  # named like the temporary files of atomic writes

    def _get_state_times(self) -> dict[Path, int]:
        return {
            file: file.lstat().st_mtime_ns for file in find_state_files(self.path, self._policy)
        }

    def _save_manifest(self) -> None:
        if self._keeps_manifest:
            if self.inputs is not None:
                self._manifest = dataclasses.replace(
                    self._manifest,
                    inputs=tuple(self.inputs.fingerprints.values()),
                    decisions=dict(self.inputs.decisions),
                )
            write_manifest(self.path, self._manifest)
