"""Run directories, which store a run's configuration, logged metrics, artifacts and result."""

from __future__ import annotations

import contextlib
import dataclasses
import time
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import MlscaleError
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.inputs.recorder import InputRecorder
from mlscale.core.resources.graph_outcomes import GraphOutcome
from mlscale.core.runs import environment
from mlscale.core.runs.directory import RunDirectory
from mlscale.core.runs.metrics_log import (
    MetricsLog,
    drop_incomplete_line,
    read_records,
    replace_linked_log,
)
from mlscale.core.runs.migration.result_keys import rename_record
from mlscale.core.runs.migration.resuming import EarlierRules
from mlscale.core.runs.overwriting import has_replaced_run
from mlscale.core.runs.reporter import (
    HangupSafeReporter,
    InfoNote,
    RecordListener,
    Reporter,
    SilentReporter,
)
from mlscale.core.runs.results import Result, build_result_document, to_jsonable
from mlscale.core.runs.schema_ids import CONFIG_SCHEMA_ID
from mlscale.core.runs.stored import get_elapsed_s
from mlscale.core.system.files import from_json, to_json, translate_write_errors, write_atomic

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


class Run:
    """One execution of a study, optionally backed by a run directory.

    Args:
        study: Study name, e.g. "atari.eval".
        config: The study's resolved configuration.
        path: The run directory, or None for a run that writes no files.
        reporter: Receives progress updates and notes.

    Attributes:
        device: Compute device to record in the result. Set by the study; a resumed run starts with
            the one that it recorded.
        records: The records of `metrics.jsonl`, including those from before a resume.
        listeners: Additional consumers of the logged records.
        get_series: Returns the name of the job that a record belongs to, if the run has jobs.
        format_answer: States the outcome of a complete result document in words.
        document: The content of `result.json`, once the run has finished.
        notes: Notes reported so far.
        artifacts: Names of the files written so far.
        cuda_graphs: For each step that was captured on a GPU, whether it is replayed as a graph.
        test_set: Identifies the test examples of a run that trains, for the result.
        higher_is_better: The declared directions of a custom task's metrics, by name.
        directory: Keeps track of the files in `path`, if there is one.
        earlier_config: The stored settings that a resumed run had before, or nothing.
        earlier_metrics: The stored metrics of a resumed run that was complete, or nothing.
        has_restarted: Whether training has discarded its steps and begun again with other settings.
        is_path_typed: Whether `path` is as the user gave it, rather than made absolute.
        earlier_rules: The changed rules that a resumed run may have begun under.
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
        self.reporter: Reporter = HangupSafeReporter(reporter) if reporter else SilentReporter()
        self.notes: list[str] = []
        self.artifacts: list[str] = []
        self.records: list[dict[str, Any]] = []
        self.listeners: list[RecordListener] = []
        self.get_series: Callable[[Mapping[str, Any]], str] | None = None
        self.format_answer: Callable[[dict[str, Any]], str] | None = None
        self.document: dict[str, Any] | None = None
        self._started_s = time.monotonic()
        self._log: MetricsLog | None = None
        self._was_complete = False
        self.directory = None if path is None else RunDirectory(path)
        self.earlier_config: Mapping[str, Any] = {}
        self.earlier_metrics: Mapping[str, Any] = {}
        self.has_restarted = False
        self.is_path_typed = False
        self._previous_elapsed_s = 0.0
        self.device = "cpu"
        self.cuda_graphs: dict[str, bool] = {}
        self.test_set: dict[str, Any] = {}
        self.higher_is_better: dict[str, bool] = {}
        self.earlier_rules = EarlierRules(study)
        self._cleanups: list[Callable[[], None]] | None = None

    @property
    def shared_path(self) -> Path:
        """The run directory as a report names it: never by an absolute path that was not typed."""
        if self.path is not None:
            if self.is_path_typed or not self.path.is_absolute():
                return self.path
            if self.path.is_relative_to(Path.cwd()):
                return self.path.relative_to(Path.cwd())
        return Path("RUN_DIR")

    @property
    def inputs(self) -> InputRecorder | None:
        """Collects the fingerprints of the inputs. None if nothing is reused."""
        return None if self.directory is None else self.directory.inputs

    def clean_up(self, action: Callable[[], None]) -> None:
        """Delete state that resuming needs: now, or at the end of a `defer_cleanup` block."""
        if self._cleanups is None:
            action()
        else:
            self._cleanups.append(action)

    @contextlib.contextmanager
    def defer_cleanup(self) -> Iterator[None]:
        """Run the actions of `clean_up` only once the block, which records the result, succeeds."""
        actions: list[Callable[[], None]] = []
        self._cleanups = actions
        try:
            yield
        finally:
            self._cleanups = None
        for action in actions:
            action()

    def log(self, record: Mapping[str, Any]) -> None:
        """Append a flat record to `metrics.jsonl`, and its JSON-normalized form to `records`."""
        record = to_jsonable(record)
        if self.inputs is not None:
            self.inputs.flush()
        if self._log is not None:
            self._log.append(record)
        self.records.append(dict(record))
        if self.directory is not None:
            self.directory.discard_backup()  # The earlier result no longer describes the log.
        for listener in self.listeners:
            listener.logged(self.records)

    def rewind(self, num_records: int) -> None:
        """Truncate `metrics.jsonl` and `records` to their first `num_records` entries.

        A run that resumes from a checkpoint logs the later records again.
        """
        if num_records >= len(self.records):
            return
        self.records = self.records[:num_records]
        for listener in self.listeners:
            listener.rewound(num_records)
        if self._log is not None:
            self._log.truncate(num_records)
        if self.directory is not None:
            self.directory.discard_backup()

    def remove_records(self, indices: Collection[int]) -> None:
        """Remove some entries of `metrics.jsonl` and `records`, e.g. those of an outdated job."""
        if not indices:
            return
        self.records = [record for index, record in enumerate(self.records) if index not in indices]
        for listener in self.listeners:
            listener.rewound(min(indices))
        if self._log is not None:
            self._log.remove(indices)
        if self.directory is not None:
            self.directory.discard_backup()

    def note(self, text: str) -> None:
        """Add a note, such as a skipped or approximated step, to the result.

        The note is also reported once, unless it is an `InfoNote`.
        """
        if text in self.notes:
            return
        self.notes.append(str(text))
        if not isinstance(text, InfoNote):
            self.reporter.note(text)

    def record_graph_outcome(self, outcome: GraphOutcome) -> None:
        """Record whether a step is replayed as a CUDA graph in all jobs, with a note if not."""
        is_replayed = outcome.failure is None
        self.cuda_graphs[outcome.name] = self.cuda_graphs.get(outcome.name, True) and is_replayed
        if not is_replayed:
            self.note(f"the {outcome.name} runs slower, without a CUDA graph: {outcome.failure}")

    def write(self, name: str, content: bytes | str) -> None:
        """Write an artifact to the run directory atomically. Does nothing without a directory."""
        if self.directory is not None:
            data = content.encode() if isinstance(content, str) else content
            self.directory.reserve({name: data})
            target = self.directory.path / name
            with translate_write_errors(target):
                target.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(target, data)
            self.add_artifacts([name])

    def reserve_artifacts(self, contents: Mapping[str, bytes | Path]) -> None:
        """List files as this run's own. Call this before moving them into place atomically.

        Args:
            contents: The content of each file, or a staged file that has it, by name.

        Raises:
            UserError: One of them would replace a file of the user's.
        """
        if self.directory is not None:
            self.directory.reserve(contents)
        self.add_artifacts(contents)

    def add_artifacts(self, names: Iterable[str]) -> None:
        """List files in the result that the run has written earlier, e.g. before it was resumed.

        Raises:
            UserError: One of them is a file of the user's.
        """
        new_names = [name for name in dict.fromkeys(names) if name not in self.artifacts]
        if self.directory is not None:
            self.directory.adopt(new_names)
        self.artifacts += new_names

    def remove_directory(self, name: str, patterns: Iterable[str]) -> None:
        """Delete the run's own files in a subdirectory, and the directories that this empties.

        Args:
            name: The subdirectory.
            patterns: The patterns of `RunPolicy.state` that match files in it.
        """
        if self.directory is not None:
            self.directory.remove_subdirectory(name, patterns)
        self.artifacts[:] = [file for file in self.artifacts if not file.startswith(f"{name}/")]

    def finish(self, result: Result) -> dict[str, Any]:
        """Close the log, write `result.json` and return its content."""
        self._close_log()
        document = self.document = self._build_document(result)
        if self.directory is not None:
            self.directory.record_files()
            write_atomic(self.directory.path / "result.json", to_json(document) + "\n")
            self.directory.discard_earlier_result()
        return document

    def withdraw(self) -> None:
        """Undo the creation or reopening of a run whose input was rejected before any record.

        A directory that this run created is removed. One that it reopened or overwrote is
        restored.
        """
        if self.directory is not None:
            with contextlib.suppress(MlscaleError):  # Report the error that ends the run instead.
                self._close_log()
            self.directory.withdraw(has_records=bool(self.records))

    def restore_earlier_result(self, *, is_disk_full: bool, has_result: bool = False) -> bool:
        """After a failure, put back the result that the run replaces, unless that would lose work.

        Args:
            is_disk_full: Whether a full disk caused the failure.
            has_result: Whether the failed run has a partial result.

        Returns:
            Whether the directory has the earlier result again. `finish` must then not be called.
        """
        if self.directory is None or not self.directory.can_restore(
            is_disk_full=is_disk_full, was_complete=self._was_complete, has_result=has_result
        ):
            return False
        with contextlib.suppress(MlscaleError):
            self._close_log()
        self.directory.restore()
        return True

    def _close_log(self) -> None:
        log, self._log = self._log, None
        if log is not None:
            log.close()

    def begin(self) -> None:
        """Write the config and an "unfinished" result, so that a killed run can be resumed."""
        if self.directory is None:
            return
        metrics = self.directory.path / "metrics.jsonl"
        if replace_linked_log(metrics):
            self.note("metrics.jsonl was a link and has been replaced with a copy of its target")
        self._log = MetricsLog(metrics)
        try:
            self._load_and_mark_unfinished(self.directory)
        except BaseException:
            with contextlib.suppress(MlscaleError):
                self._close_log()
                if not has_replaced_run(self.directory.path):  # `open_run` restores that.
                    self.withdraw()
            raise

    def _load_and_mark_unfinished(self, directory: RunDirectory) -> None:
        run_dir = directory.path
        metrics = run_dir / "metrics.jsonl"
        self.records = [rename_record(self.study, record) for record in read_records(metrics)]
        if drop_incomplete_line(metrics):
            self.note("dropped the last line of metrics.jsonl, which a crash left incomplete")
        with contextlib.suppress(FileNotFoundError):
            result = from_json((run_dir / "result.json").read_bytes())
            self._previous_elapsed_s = (
                get_elapsed_s(result) if isinstance(result, dict) else None
            ) or 0.0
            with contextlib.suppress(LookupError, TypeError):
                self._was_complete = result["status"] == "complete"
                self.device = str(result["environment"]["device"])
                self.earlier_config = result["config"]
                self.earlier_metrics = result["metrics"] if self._was_complete else {}
        directory.open(has_records=bool(self.records))
        self._write_config(run_dir)
        unfinished = Result(study=self.study, status="unfinished")
        document = to_json(self._build_document(unfinished)) + "\n"
        write_atomic(run_dir / "result.json", document)

    @pause_file_tracking()
    def store_choices(self, **settings: str) -> None:
        """Store `device`, and the settings that were left to the machine, e.g. `dtype="bfloat16"`.

        Call this before any work is saved, so that a killed run also resumes with them.
        """
        self.config = dataclasses.replace(self.config, **settings)
        if self.directory is None or not (file := self.directory.path / "result.json").is_file():
            return
        self._write_config(self.directory.path)
        document = from_json(file.read_bytes())  # It may have pending gates.
        document["config"] = to_dict(self.config)
        document["environment"]["device"] = self.device
        write_atomic(file, to_json(document) + "\n")

    def _write_config(self, run_dir: Path) -> None:
        config = {"schema": CONFIG_SCHEMA_ID, **to_dict(self.config)}
        write_atomic(run_dir / "config.json", to_json(config) + "\n")

    def get_answer(self, result: Result) -> str:
        """Return the sentences that state a result, or "" if it is partial or there are none."""
        return str(self._build_document(result).get("answer", "")) if self.format_answer else ""

    def _build_document(self, result: Result) -> dict[str, Any]:
        config = to_dict(self.config)
        notes = (*self.notes, *(note for note in result.notes if note not in self.notes))
        graphs = {"cuda_graphs": self.cuda_graphs} if self.cuda_graphs else {}
        document = build_result_document(
            dataclasses.replace(result, notes=notes),
            seed=int(config.get("seed", 0)),
            config=config,
            artifacts=self.artifacts,
            elapsed_s=self._previous_elapsed_s + time.monotonic() - self._started_s,
            environment=environment.describe_environment(self.device) | graphs,
        )
        if self.format_answer is not None and document["status"] == "complete":
            try:
                document["answer"] = self.format_answer(document)
            except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
                # The result must still be written.
                warnings.warn(f"cannot state the result in words: {error!r}", stacklevel=2)
        return document
