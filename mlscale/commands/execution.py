"""The run lifecycle: open the run directory, run the command, and record its result."""

from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from mlscale.commands.base import Command, Invocation, import_reference
from mlscale.commands.gating import (
    add_outcomes,
    annotate_metrics,
    check_custom_task_names,
    check_declared_names,
    record_pending_gates,
)
from mlscale.commands.memory_hints import get_memory_hint
from mlscale.commands.missing_inputs import check_inputs_exist
from mlscale.commands.run_opening import (
    find_resumed_manifest,
    open_invoked_run,
    restore_stored_values,
)
from mlscale.commands.task_metrics import compute_data_digest, describe_test_set
from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import Interrupted, MlscaleError, UserError, WorkFailed, summarize_error
from mlscale.core.inputs.decisions import reuse_decisions
from mlscale.core.inputs.recorder import record_inputs
from mlscale.core.resources.gpu_support import report_unsupported_gpus
from mlscale.core.resources.graph_outcomes import receive_graph_outcomes
from mlscale.core.resources.out_of_memory import translate_out_of_memory
from mlscale.core.runs.files import has_reusable_state, has_saved_progress
from mlscale.core.runs.manifest import RUN_MANIFEST_FILE
from mlscale.core.runs.overwriting import PROGRESS_DIR
from mlscale.core.runs.reporter import Reporter, WarningNote, use_reporter
from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.system.encodings import use_encoding
from mlscale.core.system.files import DISK_FULL_HINT, is_disk_full_error
from mlscale.core.system.interrupts import defer_interrupts, exit_on_interrupt, raise_on_interrupt
from mlscale.core.system.torchrun import AlreadyReportedError, get_torchrun_rank, torchrun_world
from mlscale.core.trackers.tracking import check_trackers, track_run
from mlscale.core.user_code.modules import user_code_scope
from mlscale.core.user_code.protection.guard import protect_user_files
from mlscale.core.user_code.protection.policy import ProtectionScope
from mlscale.core.user_code.trust import format_resume_command


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """A run whose result has been recorded.

    Args:
        command: The command that ran, which may be a variant of the requested one.
        document: The content of `result.json`.
        path: The run directory, if there is one.
        is_worker_rank: Whether this process is a torchrun rank other than 0, which writes no files.
    """

    command: Command[Any]
    document: dict[str, Any]
    path: Path | None
    is_worker_rank: bool = False


def execute(
    invocation: Invocation[Any],
    reporter: Reporter,
    on_partial_result: Callable[[FinishedRun], None] = lambda finished: None,
) -> FinishedRun:
    """Run a command and record its result, even if the command fails or is interrupted.

    The result records the outcome of each gate. Callers pass it to `enforce_gates`.

    Args:
        invocation: The command and its options.
        reporter: Receives progress updates and notes.
        on_partial_result: Called once with the result of a run that failed or was interrupted,
            before the error propagates, even if the result could not be written.

    Raises:
        Interrupted: On Ctrl-C or a termination signal. The run directory can be resumed.
        MlscaleError: If the command rejects its input or fails.
    """
    label = invocation.command.label(invocation.config)
    if invocation.command.rewrite is not None:
        invocation = invocation.command.rewrite(invocation)
    for note in invocation.notes:
        reporter.note(note)
    check_declared_names(invocation.command, invocation.config, invocation.gates)
    with _working_directory(invocation.working_dir), user_code_scope():
        if invocation.command.distributed and get_torchrun_rank():
            return _run_worker_rank(invocation)
        check_trackers(invocation.config)
        invocation.command.check_outputs(invocation)
        recorder = _ResultRecorder(invocation)
        try:
            run = open_invoked_run(invocation, label, reporter)
            run.is_path_typed = invocation.working_dir is None
            run.notes += [str(note) for note in invocation.notes if isinstance(note, WarningNote)]
            with raise_on_interrupt(), track_run(run), run.defer_cleanup():
                _run_and_record(invocation, run, recorder)
        except BaseException as error:
            if recorder.finished is not None or not isinstance(error, UserError):
                with contextlib.suppress(KeyboardInterrupt), defer_interrupts():
                    on_partial_result(recorder.finished or recorder.record_in_memory(error))
            raise
    if sys.platform == "win32":
        gc.collect()  # A loaded model maps its checkpoint, which the caller could not replace.
    assert recorder.finished is not None  # noqa: S101
    return recorder.finished


class _ResultRecorder:
    """Writes a run's result, with its gates, and its training report.

    Attributes:
        finished: The result that was written last, if any.
    """

    def __init__(self, invocation: Invocation[Any]) -> None:
        self._invocation = invocation
        self.finished: FinishedRun | None = None

    def record(self, run: Run, result: Result) -> None:
        """Write `result.json` and then the report, so that a plotting error cannot lose results."""
        command = self._invocation.command
        result = add_outcomes(annotate_metrics(result, command, run), self._invocation.gates)
        result = replace(
            result, data_digest=compute_data_digest(run), test_set=describe_test_set(run)
        )
        self.finished = FinishedRun(command, run.finish(result), run.path)
        report = command.report
        if report is None or run.path is None:
            return
        from mlscale.core.report.training import write_training_report

        build_sections = import_reference(report.extra_sections) if report.extra_sections else None
        write_training_report(
            run,
            result,
            label="" if self._invocation.out else command.label(run.config),
            panels=report.panels,
            next_commands=report.next_commands,
            extra_sections=build_sections(run.config, run, result) if build_sections else (),
            lower_is_better=command.metrics.lower if command.metrics else (),
        )
        # The artifact list now includes the report.
        self.finished = FinishedRun(command, run.finish(result), run.path)

    def record_failure(self, run: Run, error: BaseException) -> bool:
        """Write a partial result, unless that fails too or an earlier result can be kept instead.

        Returns:
            Whether the run directory has the earlier result.
        """
        is_disk_full = is_disk_full_error(error)
        has_result = isinstance(error, MlscaleError) and error.partial is not None
        with contextlib.suppress(MlscaleError):
            if run.restore_earlier_result(is_disk_full=is_disk_full, has_result=has_result):
                if is_disk_full and isinstance(error, MlscaleError):
                    error.hint = (
                        f"{DISK_FULL_HINT}; {run.path} still has the earlier result, which is "
                        "deleted only when the new one is complete"
                    )
                return True
            self.record(run, self._make_partial_result(error))
        return False

    def record_in_memory(self, error: BaseException) -> FinishedRun:
        """Return the partial result of a run whose `result.json` could not be written."""
        command = self._invocation.command
        result = add_outcomes(self._make_partial_result(error), self._invocation.gates)
        return FinishedRun(command, Run(command.name, self._invocation.config).finish(result), None)

    def _make_partial_result(self, error: BaseException) -> Result:
        study = self._invocation.command.name
        if isinstance(error, KeyboardInterrupt):
            return Result(study=study, status="interrupted")
        if not isinstance(error, MlscaleError):
            return Result(study=study, status="failed", error=summarize_error(error))
        status: RunStatus = "interrupted" if isinstance(error, Interrupted) else "failed"
        return replace(error.partial or Result(study=study, status=status), error=error.message)


class _LoaderReporter:
    """Reports each note once, although a model or a tokenizer may be loaded several times."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._notes: set[str] = set()

    def note(self, text: str) -> None:
        """Forward a new note."""
        if text not in self._notes:
            self._notes.add(text)
            self._reporter.note(text)

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Forward the progress update."""
        self._reporter.progress(done, total, text)


def _run_and_record(invocation: Invocation[Any], run: Run, recorder: _ResultRecorder) -> None:
    command = invocation.command
    input_recording = record_inputs(run.inputs) if run.inputs else contextlib.nullcontext()
    has_decisions = run.inputs is not None and bool(run.inputs.decisions)
    loader_reporter = _LoaderReporter(run.reporter)
    try:
        with (
            input_recording,
            reuse_decisions(run.path / RUN_MANIFEST_FILE if run.path and has_decisions else None),
            run.earlier_rules.explain_changed_data(),
            use_encoding(getattr(run.config, "encoding", None)),
            use_reporter(loader_reporter),
            report_unsupported_gpus(loader_reporter.note),
            receive_graph_outcomes(run.record_graph_outcome),
            _explain_out_of_memory(command, run.config),
            _unmask_keyboard_interrupt(),
            _reject_early_exit(),
            protect_user_files(ProtectionScope.for_config(run.config), run.note),
        ):
            if invocation.gates and run.path is not None:
                record_pending_gates(run.path, invocation.gates)
            _prepare(command, run)
            check_custom_task_names(command, run.config, invocation.gates)
            run_study = import_reference(command.run)
            if command.answer:
                run.format_answer = import_reference(command.answer)
            result: Result = run_study(run.config, run)
    except KeyboardInterrupt as interrupt:
        has_earlier_result = recorder.record_failure(run, interrupt)
        raise _describe_interrupt(command, run, has_earlier_result=has_earlier_result) from None
    except MlscaleError as error:
        is_rejection = isinstance(error, UserError) and error.partial is None
        if is_rejection and not is_disk_full_error(error):
            run.withdraw()
            raise
        # torchrun signals all ranks as soon as one fails, which must not interrupt this write.
        with contextlib.suppress(KeyboardInterrupt), defer_interrupts():
            recorder.record_failure(run, error)
        raise
    except Exception as error:
        recorder.record_failure(run, error)
        raise
    try:
        recorder.record(run, result)
    except MlscaleError as error:
        if recorder.finished is None:  # Otherwise, only the report is missing.
            recorder.record_failure(run, error)
        raise


def _describe_interrupt(
    command: Command[Any], run: Run, *, has_earlier_result: bool
) -> Interrupted:
    if run.path is None:
        return Interrupted("interrupted")
    if has_earlier_result:
        has_progress = (run.path / PROGRESS_DIR).is_dir()
        return Interrupted(
            f"interrupted; {run.path} still has the earlier result",
            "to continue from the saved work, repeat the command" if has_progress else None,
        )
    resume = format_resume_command(run.path, to_dict(run.config))
    if command.saves_progress(run.config) and has_saved_progress(run.path, command.policy):
        return Interrupted("interrupted; progress has been saved", f"resume with: {resume}")
    return Interrupted("interrupted; no progress was saved", f"restart with: {resume}")


def _prepare(command: Command[Any], run: Run) -> None:
    """Do what precedes the slow imports of a command."""
    # A resumed run may have copied its inputs, and ranks must report an error together.
    is_resumed = run.path is not None and has_reusable_state(run.path, command.policy)
    if not is_resumed and torchrun_world() is None:
        check_inputs_exist(command.name, run.config)
    if command.prepare is not None:
        command.prepare(run.config)


def _run_worker_rank(invocation: Invocation[Any]) -> FinishedRun:
    """Take part in a distributed run whose directory, output and gates belong to rank 0."""
    command = invocation.command
    config = restore_stored_values(invocation)
    run = Run(command.name, config)
    with (
        exit_on_interrupt(),
        use_encoding(getattr(config, "encoding", None)),
        record_inputs(),  # The input fingerprints are compared with those of rank 0.
        reuse_decisions(find_resumed_manifest(invocation)),
        _explain_out_of_memory(command, config),
        protect_user_files(ProtectionScope.for_config(config)),
    ):
        check_custom_task_names(command, config, invocation.gates)
        try:
            import_reference(command.run)(config, run)
        except KeyboardInterrupt:  # Rank 0 was interrupted, and has saved a checkpoint.
            raise SystemExit(Interrupted.exit_code) from None
    return FinishedRun(command, run.finish(Result(study=command.name)), None, is_worker_rank=True)


@contextlib.contextmanager
def _reject_early_exit() -> Iterator[None]:
    """Treat `sys.exit(0)` in the user's code as a failure, because no gate has been evaluated."""
    try:
        yield
    except SystemExit as error:
        if error.code:
            raise
        raise WorkFailed("sys.exit() was called before the run finished") from error


@contextlib.contextmanager
def _explain_out_of_memory(command: Command[Any], config: Any) -> Iterator[None]:
    """Convert an out-of-memory error of this process, a job or a rank to the command's advice."""
    try:
        yield
    except AlreadyReportedError:
        raise
    except Exception as error:
        if translated := translate_out_of_memory(error):
            translated.hint = get_memory_hint(command.name, config)
            raise translated from error
        raise


@contextlib.contextmanager
def _working_directory(path: Path | None) -> Iterator[None]:
    """Temporarily change the working directory without making its modules importable."""
    if path is None:
        yield
        return
    original_sys_path = list(sys.path)
    sys.path[:] = [entry or str(Path.cwd()) for entry in sys.path]
    try:
        with contextlib.chdir(path):
            yield
    finally:
        sys.path[:] = original_sys_path


@contextlib.contextmanager
def _unmask_keyboard_interrupt() -> Iterator[None]:
    """Re-raise a KeyboardInterrupt that a library's cleanup masked, as `torch.vmap` can."""
    try:
        yield
    except RuntimeError as error:
        context: BaseException | None = error
        while context is not None:
            if isinstance(context, KeyboardInterrupt):
                raise context from None
            context = context.__context__
        raise
