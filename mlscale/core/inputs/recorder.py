"""Collecting the fingerprints of the inputs that a process reads."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import (
    ChangedInputError,
    Fingerprint,
    add_whole_digest,
    compute_fingerprint,
    describe_change,
    get_input_name,
)
from mlscale.core.system.private_names import format_host
from mlscale.core.system.script_state import use_command_directory

if TYPE_CHECKING:
    from mlscale.core.inputs.methods import SweepInputs

CHANGED_INPUT_HINT = "restore the original input, or restart with --overwrite or another --out DIR"


class WorkerInputError(UserError):
    """A worker read other input than the driver. The message names the worker's host."""


@dataclass(frozen=True, slots=True)
class WorkerInputReport:
    """The inputs that a worker has read since its last report.

    Attributes:
        host: The worker's host name.
        fingerprints: The new inputs.
        written: Names of files that the user's code wrote, which are therefore not inputs.
        decisions: The worker's new guesses about its data. See `decide`.
        mentioned: Names of inputs that the user's code mentions, but was not seen to open.
    """

    host: str
    fingerprints: tuple[Fingerprint, ...]
    written: tuple[str, ...]
    decisions: dict[str, Any] = field(default_factory=dict)
    mentioned: tuple[str, ...] = ()


class InputRecorder:
    """Records the fingerprints of the input files of one run, or of one job of a run.

    Args:
        run_path: The run directory. Its files are outputs, not inputs.
        stored: Verified fingerprints from the earlier process, if the run is resumed.
        save: Persists the fingerprints.
        user_entries: Top-level entries of the run directory that are not outputs.
        decisions: The guesses of the earlier process, if the run is resumed.

    Attributes:
        decisions: The answer to each question of `decide`, including the stored ones.
        fingerprints: All inputs by name, including the stored ones.
        methods: In a sweep with custom methods, the inputs that each of them has used.
        tracked: The inputs that this process has read.
        watches_user_code: Whether files that the user's code opens are recorded.
    """

    def __init__(
        self,
        run_path: Path | None = None,
        stored: Iterable[Fingerprint] = (),
        save: Callable[[], None] | None = None,
        user_entries: Iterable[str] = (),
        decisions: Mapping[str, Any] | None = None,
    ) -> None:
        self.decisions = dict(decisions or {})
        self._user_entries = frozenset(user_entries)
        self.fingerprints = {fingerprint.name: fingerprint for fingerprint in stored}
        self.methods: SweepInputs | None = None
        self.tracked: dict[str, Fingerprint] = {}
        self.watches_user_code = False
        self._run_path = run_path and run_path.resolve()
        self._save = save
        self._started_ns = time.time_ns()
        self._written: set[str] = set()
        self._mentioned: set[str] = set()
        self._unsaved: set[str] = set()

    def track(self, path: Path, suffixes: Iterable[str] = (), *, recursive: bool = True) -> None:
        """Record a file or directory that mlscale reads."""
        name = get_input_name(path)
        self._confirm_read(name)
        if name in self.tracked or self._is_output(path):
            return
        fingerprint = self.fingerprints.get(name) or self._compute(path, suffixes, recursive)
        if fingerprint is not None:
            self.add(fingerprint)

    def _compute(self, path: Path, suffixes: Iterable[str], recursive: bool) -> Fingerprint | None:
        fingerprint = compute_fingerprint(
            path, suffixes=suffixes, recursive=recursive, exclude=self._run_path
        )
        is_stored = self._save is not None  # Workers only compare theirs with the driver's.
        return add_whole_digest(fingerprint, path) if fingerprint and is_stored else fingerprint

    def add(self, fingerprint: Fingerprint) -> None:
        """Record the fingerprint of an input.

        Raises:
            ChangedInputError: The run has already used other content under the same name.
        """
        earlier = self.fingerprints.get(fingerprint.name)
        if earlier is None:
            self.fingerprints[fingerprint.name] = fingerprint
            self._unsaved.add(fingerprint.name)
        elif change := describe_change(earlier, fingerprint):
            raise ChangedInputError(
                f"cannot reuse the run's earlier results: {change}", CHANGED_INPUT_HINT
            )
        self.tracked[fingerprint.name] = fingerprint

    def add_decision(self, question: str, answer: Any) -> None:
        """Record the first answer to a question."""
        if question not in self.decisions:
            self.decisions[question] = answer
            self._unsaved.add(question)

    def observe_read(self, path: Path) -> None:
        """Record a file that the user's code reads, unless the run itself produced it."""
        name = get_input_name(path)
        self._confirm_read(name)
        if name in self.fingerprints:  # e.g. stored by the process that this one resumes
            self.tracked.setdefault(name, self.fingerprints[name])
            return
        if name in self._written or self._is_produced(path):
            return
        if path.is_file() and (fingerprint := compute_fingerprint(path)):
            self.add(dataclasses.replace(fingerprint, is_observed=True))

    def observe_mention(self, path: Path) -> None:
        """Record a file that a string in the user's code names, since native code may open it."""
        name = get_input_name(path)
        if name not in self.tracked:
            self.observe_read(path)
            if name in self.tracked:
                self._mentioned.add(name)

    def _confirm_read(self, name: str) -> None:
        if name in self._mentioned:
            self._mentioned.remove(name)
            self._unsaved.add(name)

    def observe_write(self, name: str) -> None:
        """Exclude a file that the user's code writes, such as a log or a cache."""
        fingerprint = self.fingerprints.get(name)
        if name in self._written or (fingerprint and not fingerprint.is_observed):
            return
        self._written.add(name)
        self.tracked.pop(name, None)
        for method in self.methods.by_method.values() if self.methods else ():
            method.inputs.pop(name, None)
        if self.fingerprints.pop(name, None) or self._save is None:
            self._unsaved.add(name)

    def assign(self, method: str, names: Iterable[str]) -> None:
        """In a sweep with custom methods, record that a job of one of them has read some inputs."""
        if self.methods is None:
            return
        fingerprints = (self.fingerprints[name] for name in names if name in self.fingerprints)
        added = self.methods.assign(method, fingerprints)
        self._unsaved.update(fingerprint.name for fingerprint in added)
        if any(fingerprint.name.endswith(".py") for fingerprint in added):
            self.update_code(method)

    def update_code(self, method: str) -> None:
        """Record the code that a method can use, including modules that are not imported yet."""
        if self.methods is not None:
            for file in self.methods.by_method[method].update_code(self.fingerprints):
                self.fingerprints.setdefault(file.name, dataclasses.replace(file, is_observed=True))

    def save(self) -> None:
        """Persist the inputs, e.g. after a change to `methods`."""
        if self._save is not None:
            self._unsaved.clear()
            with use_command_directory():  # The user's code may be reading the input.
                self._save()

    def flush(self) -> None:
        """Persist the input fingerprints recorded since the last flush."""
        if self._unsaved:
            self.save()

    def take_report(self) -> WorkerInputReport | None:
        """In a worker, return the inputs that have not yet been reported to the driver."""
        if not self._unsaved:
            return None
        names = sorted(self._unsaved)
        self._unsaved = set()
        return WorkerInputReport(
            socket.gethostname(),
            tuple(self.fingerprints[name] for name in names if name in self.fingerprints),
            tuple(name for name in names if name in self._written),
            {name: self.decisions[name] for name in names if name in self.decisions},
            tuple(name for name in names if name in self._mentioned),
        )

    def merge(self, report: WorkerInputReport, method: str = "") -> None:
        """In the driver, record a worker's inputs as those of a custom method, or else as shared.

        Raises:
            WorkerInputError: The worker read other content than the driver or another worker.
        """
        for name in report.written:
            self.observe_write(name)
        for remote in report.fingerprints:
            local = self.fingerprints.get(remote.name) or self._recompute(remote)
            if local is None:
                continue
            if local.digest != remote.digest:
                raise WorkerInputError(
                    f"the worker {format_host(report.host)} read different input than the "
                    "driver: "
                    f"{describe_change(local, remote)}",
                    "every host needs the same files, they must not change during the run, and "
                    "generated data needs a fixed seed",
                )
            self.add(local)
        names = (remote.name for remote in report.fingerprints)
        self.assign(method, (name for name in names if name not in report.mentioned))
        if self.methods is not None and report.mentioned:
            self.assign(method, self.methods.by_method[method].select_mentioned(report.mentioned))
        for question, answer in report.decisions.items():
            self.add_decision(question, answer)
        self.flush()

    def _recompute(self, remote: Fingerprint) -> Fingerprint | None:
        """Fingerprint a worker's input on the driver, or return None if it is not an input."""
        if remote.kind == "digest":
            return remote
        path = Path(remote.name)
        is_produced = remote.name in self._written or self._is_produced(path)
        if self._is_output(path) or (remote.is_observed and is_produced):
            return None
        local = self._compute(path, remote.suffixes, remote.recursive)
        if local is None:  # The input exists only on the workers, which must agree.
            return Fingerprint(name=remote.name, kind="digest", digest=remote.digest)
        return dataclasses.replace(local, is_observed=remote.is_observed)

    def _is_output(self, path: Path) -> bool:
        resolved = path.resolve()
        if self._run_path is None or not resolved.is_relative_to(self._run_path):
            return False
        return self._user_entries.isdisjoint(resolved.relative_to(self._run_path).parts[:1])

    def _is_produced(self, path: Path) -> bool:
        """Return whether a data file appeared during the run, e.g. a simulator's output."""
        if self._is_output(path):
            return True
        try:
            modified_ns = path.stat().st_mtime_ns
        except OSError:
            return False
        return path.suffix != ".py" and self._started_ns < modified_ns <= time.time_ns()


_recorders: list[InputRecorder] = []


def get_active_recorder() -> InputRecorder | None:
    """Return the recorder of the innermost `record_inputs` block, if any."""
    return _recorders[-1] if _recorders else None


@contextlib.contextmanager
def record_inputs(recorder: InputRecorder | None = None) -> Iterator[InputRecorder]:
    """Record the inputs that are read in this block, in any thread."""
    recorder = recorder or InputRecorder()
    _recorders.append(recorder)
    try:
        yield recorder
    finally:
        _recorders.remove(recorder)


def track_inputs(
    paths: Iterable[Path | str | None], suffixes: Iterable[str] = (), *, recursive: bool = True
) -> None:
    """Record files or directories as inputs of the current run. Call this before reading them.

    Args:
        paths: Entries that are None or do not exist are skipped, so optional settings and
            settings that may also be names can be passed as they are.
        suffixes: In directories, count only files with one of these suffixes. Default: all files.
        recursive: Whether subdirectories count.
    """
    if recorder := get_active_recorder():
        for path in paths:
            if path:
                recorder.track(Path(path), suffixes, recursive=recursive)
        recorder.flush()


def track_input(
    path: Path | str | None, suffixes: Iterable[str] = (), *, recursive: bool = True
) -> None:
    """Record one file or directory as an input of the current run. See `track_inputs`."""
    track_inputs([path], suffixes, recursive=recursive)


def track_digest(label: str, digest: str) -> None:
    """Record an input that is not a local path, such as a Hub revision or a loaded dataset.

    Raises:
        UserError: The resumed run recorded another digest under this label.
    """
    if recorder := get_active_recorder():
        recorder.add(Fingerprint(name=label, kind="digest", digest=digest))
        recorder.flush()


def get_current_fingerprints() -> list[Fingerprint]:
    """Return the inputs that this process has read so far, in the order of reading."""
    recorder = get_active_recorder()
    return list(recorder.tracked.values()) if recorder else []
