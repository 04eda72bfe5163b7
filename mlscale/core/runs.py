"""Run directories: what a run was asked, what it measured on the way and what came out."""

from __future__ import annotations

import contextlib
import dataclasses
import re
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from mlscale.core import environment
from mlscale.core.config import to_dict, with_defaults
from mlscale.core.errors import UserError
from mlscale.core.files import from_json, to_json, write_atomic, writing
from mlscale.core.inputs import InputRecorder
from mlscale.core.metrics_log import MetricsLog, drop_torn_line, read_records, unlink_log
from mlscale.core.reporter import Listener, Reporter, Silent
from mlscale.core.results import Result, clean, to_document
from mlscale.core.run_files import (
    REPLACED_FOLDER,
    RunPolicy,
    discard_replaced,
    has_reusable_state,
    list_outputs,
    remove_run_files,
    restore_replaced,
    set_aside_run,
)
from mlscale.core.run_manifest import (
    MANIFEST,
    Manifest,
    read_manifest,
    verify_inputs,
    write_manifest,
)
from mlscale.core.stored_runs import RUNS_FOLDER, elapsed_of, read_run
from mlscale.core.torchrun import launch_id
from mlscale.core.trust import TRUST, resume_command

if TYPE_CHECKING:
    from pathlib import Path

    from _typeshed import DataclassInstance


class Run:
    """One run of one study, with a directory to write to or without one.

    Args:
        study: The study's name, as in "atari.eval".
        config: The study's resolved configuration.
        path: The run directory, or None for a run that leaves nothing behind.
        reporter: Who is told of progress and notes.

    Attributes:
        device: What the study computes on, for the result; the study sets it.
        records: The records of `metrics.jsonl`, those of before first.
        listeners: Who else takes in the records.
        notes: What was said so far.
        artifacts: Names of the files written so far.
        inputs: Collects input fingerprints; see `keep_manifest`. None if nothing is reused.
    """

    def __init__(
        self,
        study: str,
        config: DataclassInstance,
        path: Path | None = None,
        reporter: Reporter | None = None,
    ) -> None:
        self.study = study
        self.config = config
        self.path = path
        self.reporter = reporter or Silent()
        self.notes: list[str] = []
        self.artifacts: list[str] = []
        self.records: list[dict[str, Any]] = []
        self.listeners: list[Listener] = []
        self._started_s = time.monotonic()
        self._log: MetricsLog | None = None
        self._is_new = False
        self._earlier: dict[str, bytes] = {}  # files of a reopened run, as they were
        self._earlier_s = 0.0
        self.device = "cpu"
        self.inputs: InputRecorder | None = None
        self._policy: RunPolicy | None = None
        self._manifest = Manifest()

    def keep_manifest(self, policy: RunPolicy, stored: Manifest) -> None:
        """Maintain `run_manifest.json` from now on, starting from the stored content."""
        self._policy, self._manifest = policy, dataclasses.replace(stored, launch_id=launch_id())
        if not policy.recomputes:
            self.inputs = InputRecorder(self.path, stored.inputs, self._save_manifest)
        self._save_manifest()

    def _save_manifest(self) -> None:
        if self.path is not None and self._policy is not None:
            self._manifest = dataclasses.replace(
                self._manifest,
                inputs=tuple(self.inputs.fingerprints.values()) if self.inputs else (),
                outputs=tuple(sorted({*self._manifest.outputs, *self.artifacts})),
            )
            write_manifest(self.path, self._manifest)

    def log(self, record: Mapping[str, Any]) -> None:
        """Append a flat record to `metrics.jsonl` and keep it in `records`, as it reads back."""
        record = clean(record)
        if self.inputs is not None:
            self.inputs.flush()
        if not self.records and self.path is not None:
            discard_replaced(self.path)
        if self._log is not None:
            self._log.append(record)
        self.records.append(dict(record))
        self._earlier.clear()
        for listener in self.listeners:
            listener.logged(self.records)

    def rewind(self, num_records: int) -> None:
        """Cut `metrics.jsonl` and `records` back to their first `num_records`.

        A run that goes on from a checkpoint logs again what came after it.
        """
        if num_records >= len(self.records):
            return
        self.records = self.records[:num_records]
        for listener in self.listeners:
            listener.close()
        if self._log is not None:
            self._log.keep(num_records)
        self._earlier.clear()

    def note(self, text: str) -> None:
        """Say once what was skipped, defaulted or approximated; it goes into the result too."""
        if text not in self.notes:
            self.notes.append(text)
            self.reporter.note(text)

    def write(self, name: str, content: bytes | str) -> None:
        """Write an artifact of the run whole; without a directory, do nothing."""
        if self.path is not None:
            target = self.path / name
            with writing(target):
                target.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(target, content)
            if name not in self.artifacts:
                self.artifacts.append(name)
            if name not in self._manifest.outputs:
                self._save_manifest()

    def finish(self, result: Result) -> dict[str, Any]:
        """Write `result.json` and return the document it holds."""
        self._close_log()
        document = self._document(result)
        if self.path is not None:
            discard_replaced(self.path)
            write_atomic(self.path / "result.json", to_json(document) + "\n")
            self._save_manifest()
        return document

    def withdraw(self) -> None:
        """Undo `begin` when the work was refused: nothing was measured or written since.

        A directory that this run created is removed. One that it reopened or overwrote is
        restored.
        """
        if self.path is None:
            return
        if self._policy is not None and (self.path / REPLACED_FOLDER).is_dir():
            self._close_log()
            self._save_manifest()
            remove_run_files(self.path, self._policy)
            restore_replaced(self.path)
            return
        if self.artifacts:
            return
        self._close_log()
        if self._earlier and MANIFEST not in self._earlier:
            (self.path / MANIFEST).unlink(missing_ok=True)
        for name, content in self._earlier.items():
            write_atomic(self.path / name, content)
        if not self._earlier and self._is_new and not self.records:
            for name in ("metrics.jsonl", "config.json", "result.json", MANIFEST):
                (self.path / name).unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # the user's own files are in it
                self.path.rmdir()

    def _close_log(self) -> None:
        log, self._log = self._log, None
        if log is not None:
            log.close()
        for listener in self.listeners:
            listener.close()

    def begin(self) -> None:
        """Write what is known before the work, so that a killed run can be told and resumed."""
        if self.path is None:
            return
        metrics = self.path / "metrics.jsonl"
        self._is_new = not metrics.exists()
        if unlink_log(metrics):
            self.note("metrics.jsonl was a link: the run continues in a copy of what it led to")
        self._log = MetricsLog(metrics)
        try:
            self._take_up(metrics)
        except BaseException:
            self._close_log()
            raise

    def _take_up(self, metrics: Path) -> None:
        folder = metrics.parent
        self.records = read_records(metrics)
        if drop_torn_line(metrics):
            self.note("the last line of metrics.jsonl was cut short by a crash and is dropped")
        with contextlib.suppress(FileNotFoundError):
            for name in ("config.json", "result.json"):
                self._earlier[name] = (folder / name).read_bytes()
            result = from_json(self._earlier["result.json"])
            self._earlier_s = (elapsed_of(result) if isinstance(result, dict) else None) or 0.0
            self._earlier[MANIFEST] = (folder / MANIFEST).read_bytes()
        write_atomic(folder / "config.json", to_json(to_dict(self.config)) + "\n")
        unfinished = Result(study=self.study, status="unfinished")
        document = to_json(self._document(unfinished)) + "\n"
        write_atomic(folder / "result.json", document)

    def _document(self, result: Result) -> dict[str, Any]:
        config = to_dict(self.config)
        notes = (*self.notes, *(note for note in result.notes if note not in self.notes))
        return to_document(
            dataclasses.replace(result, notes=notes),
            seed=int(config.get("seed", 0)),
            config=config,
            artifacts=self.artifacts,
            elapsed_s=self._earlier_s + time.monotonic() - self._started_s,
            environment=environment.describe(self.device),
        )


def open_run(
    study: str,
    config: DataclassInstance,
    *,
    out: Path | None = None,
    name: str = "run",
    reporter: Reporter | None = None,
    policy: RunPolicy | None = None,
    replace: RunPolicy | None = None,
) -> Run:
    """Create a run directory, or reopen the one at `out` when it holds the same configuration.

    Args:
        study: The study's name.
        config: The resolved configuration.
        out: The directory; by default `runs/<study>/<UTC time>-<name>-s<seed>`.
        name: What the default directory is called after.
        reporter: Who is told of progress and notes.
        policy: What the study reuses. With a policy, the run keeps a manifest, and it is reopened
            only if its inputs are unchanged.
        replace: To overwrite the run at `out`, the policy of that run's study.

    Raises:
        UserError: `out` cannot be written, is not a run directory, or holds a run with other
            settings or inputs.
    """
    path = out or _make_default(study, name, int(getattr(config, "seed", 0)))
    with writing(path):
        if replace is not None and _holds_run(path):
            with MetricsLog(path / "metrics.jsonl"):  # fails if the run is still active
                set_aside_run(path, replace)
        elif path.exists():
            _check_same_run(path, study, config)
            discard_replaced(path)
        path.mkdir(parents=True, exist_ok=True)
    run = Run(study, config, path, reporter)
    stored = _verify_manifest(run, path, policy) if policy else Manifest()
    run.begin()
    if policy is not None:
        run.keep_manifest(policy, stored)
    return run


def _holds_run(path: Path) -> bool:
    """Return whether a directory was written by a run, even if some of its files are corrupt."""
    if (path / MANIFEST).is_file() or (path / REPLACED_FOLDER).is_dir():
        return True
    with contextlib.suppress(UserError):
        read_run(path)
        return True
    return False


def _verify_manifest(run: Run, path: Path, policy: RunPolicy) -> Manifest:
    """Return the manifest to continue from, after checking the inputs of any reused work."""
    outputs = tuple(list_outputs(path))
    if not has_reusable_state(path, policy):
        return Manifest(outputs=outputs)
    manifest = read_manifest(path) or Manifest(has_untracked_work=True)
    if manifest.has_untracked_work:
        run.note(
            "this run began with no input fingerprints, so its inputs are assumed to be "
            "unchanged; if they have changed, start again with --overwrite"
        )
    for name in verify_inputs(path, manifest, allow_missing=policy.copies_inputs):
        run.note(f"{name} no longer exists, so it is not compared with the copy in the run")
    return dataclasses.replace(manifest, outputs=outputs)


def _make_default(study: str, name: str, seed: int) -> Path:
    """Create the default directory, and none that another run created in the same second."""
    stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    label = re.sub(r"[^A-Za-z0-9_.]+", "-", name).strip("-")[:40] or "run"
    base = RUNS_FOLDER / study / f"{stamp}-{label}-s{seed}"
    path, number = base, 1
    with writing(base):
        while True:
            try:
                path.mkdir(parents=True)
            except FileExistsError:
                number += 1
                path = base.with_name(f"{base.name}-{number}")
            else:
                return path


def _check_same_run(path: Path, study: str, config: DataclassInstance) -> None:
    """Refuse to write over anything but a run of the same study and configuration."""
    if not path.is_dir():
        raise UserError(f"{path} is a file", "choose a directory with --out DIR")
    if not any(path.iterdir()):
        return
    or_overwrite = ", or use --overwrite" if _holds_run(path) else ""
    earlier = read_run(
        path,
        none=f"choose an empty or new directory with --out DIR{or_overwrite}",
        damaged=f"start again in another directory with --out DIR{or_overwrite}",
    )
    if earlier.study != study:
        raise UserError(
            f"{path} holds a run of {earlier.study}, not of {study}",
            "choose another directory with --out DIR, or replace it with --overwrite",
        )
    changed = changed_fields(config, earlier.config)
    if changed:
        raise UserError(
            f"{path} holds a run with other settings: {', '.join(changed)}",
            "choose another directory with --out DIR, replace it with --overwrite, or "
            f"`{resume_command(path, earlier.config)}`",
        )


def changed_fields(config: DataclassInstance, earlier: Mapping[str, Any]) -> list[str]:
    """Return the fields that differ and may not: all but trust and those marked `may_change`.

    A field of a nested configuration is named with dots, as its flag is. One that `earlier`
    lacks, since an older version wrote it, had its default.
    """
    now, earlier = to_dict(config), with_defaults(type(config), earlier)
    changed = []
    for field in dataclasses.fields(config):
        value, before = getattr(config, field.name), earlier.get(field.name)
        may_change = field.metadata.get("may_change") or field.name == TRUST
        if now[field.name] == before or may_change:
            continue
        nested = dataclasses.is_dataclass(value) and not isinstance(value, type)
        if nested and isinstance(before, Mapping):
            changed += [f"{field.name}.{name}" for name in changed_fields(value, before)]
        else:
            changed.append(field.name)
    return changed
