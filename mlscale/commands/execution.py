"""The run lifecycle: open the run directory, run the command, and record its result."""

from __future__ import annotations

import contextlib
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.commands.base import Command, import_reference
from mlscale.commands.memory_hints import get_memory_hint
from mlscale.commands.registry import get_command
from mlscale.core.config import inherit_stored_values, to_dict
from mlscale.core.errors import Interrupted, MlscaleError, UserError
from mlscale.core.inputs import record_inputs
from mlscale.core.interrupts import defer_interrupts, exit_on_interrupt, raise_on_interrupt
from mlscale.core.out_of_memory import translate_out_of_memory
from mlscale.core.results import Result
from mlscale.core.run_manifest import read_manifest
from mlscale.core.runs import Run, open_run
from mlscale.core.stored_runs import read_run
from mlscale.core.torchrun import AlreadyReportedError, get_torchrun_rank, is_torchrun_restart
from mlscale.core.trackers import check_trackers, track_run
from mlscale.core.trust import format_resume_command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mlscale.commands.base import Invocation
    from mlscale.core.reporter import Reporter
    from mlscale.core.run_files import RunPolicy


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

    Args:
        invocation: The command and its options.
        reporter: Receives progress updates and notes.
        on_partial_result: Called with the recorded result before an `MlscaleError` propagates.

    Raises:
        Interrupted: On Ctrl-C or a termination signal. The run directory can be resumed.
        MlscaleError: If the command rejects its input or fails.
    """
    label = invocation.command.label(invocation.config)
    if invocation.command.rewrite is not None:
        invocation = invocation.command.rewrite(invocation)
    for note in invocation.notes:
        reporter.note(note)
    with _working_directory(invocation.working_dir):
        if invocation.command.distributed and get_torchrun_rank():
            return _run_worker_rank(invocation.command, invocation.config)
        check_trackers(invocation.config)
        run = _open_run(invocation, label, reporter)
        with raise_on_interrupt(), track_run(run):
            return _run_and_record(invocation.command, run, on_partial_result)


def _run_and_record(
    command: Command[Any], run: Run, on_partial_result: Callable[[FinishedRun], None]
) -> FinishedRun:
    input_recording = record_inputs(run.inputs) if run.inputs else contextlib.nullcontext()
    try:
        with (
            input_recording,
            _explain_out_of_memory(command, run.config),
            _unmask_keyboard_interrupt(),
        ):
            if command.prepare is not None:
                command.prepare(run.config)
            result: Result = import_reference(command.run)(run.config, run)
    except KeyboardInterrupt:
        _record_failure(command, run, Result(study=command.name, status="interrupted"))
        if run.path is None:
            raise Interrupted("interrupted") from None
        hint = f"resume with: {format_resume_command(run.path, to_dict(run.config))}"
        raise Interrupted("interrupted; progress has been saved", hint) from None
    except MlscaleError as error:
        if isinstance(error, UserError) and error.partial is None:
            run.withdraw()
            raise
        partial = error.partial or Result(study=command.name, status="failed")
        # torchrun signals all ranks as soon as one fails, which must not interrupt this write.
        with contextlib.suppress(KeyboardInterrupt), defer_interrupts():
            document = _record_failure(command, run, partial)
            if document is not None:
                on_partial_result(FinishedRun(command, document, run.path))
        raise
    except Exception:
        _record_failure(command, run, Result(study=command.name, status="failed"))
        raise
    return FinishedRun(command, _record_result(command, run, result), run.path)


def _run_worker_rank(command: Command[Any], config: Any) -> FinishedRun:
    """Take part in a distributed run whose directory and output belong to rank 0."""
    run = Run(command.name, config)
    with (
        exit_on_interrupt(),
        record_inputs(),  # The input fingerprints are compared with those of rank 0.
        _explain_out_of_memory(command, config),
    ):
        try:
            import_reference(command.run)(config, run)
        except KeyboardInterrupt:  # Rank 0 was interrupted, and has saved a checkpoint.
            raise SystemExit(Interrupted.exit_code) from None
    return FinishedRun(command, run.finish(Result(study=command.name)), None, is_worker_rank=True)


def _open_run(invocation: Invocation[Any], label: str, reporter: Reporter) -> Run:
    """Create the `Run`, with a directory if the command or the user asks for one."""
    command, config = invocation.command, invocation.config
    if not command.creates_run_dir and invocation.out is None:
        return Run(command.name, config, reporter=reporter)
    replace = _get_overwritten_policy(invocation)
    if invocation.out is not None and replace is None:
        with contextlib.suppress(UserError):  # a new run, or an error that `open_run` reports
            config = inherit_stored_values(config, read_run(invocation.out).config)
    return open_run(
        command.name,
        config,
        out=invocation.out,
        name=label,
        reporter=reporter,
        policy=command.policy,
        replace=replace,
    )


def _get_overwritten_policy(invocation: Invocation[Any]) -> RunPolicy | None:
    """Return the policy of the run that `--overwrite` replaces, or None to resume it."""
    if not invocation.overwrite or invocation.out is None:
        return None
    manifest = None
    with contextlib.suppress(UserError):
        manifest = read_manifest(invocation.out)
    if is_torchrun_restart(
        manifest.launch_id if manifest else ""
    ):  # A restart keeps its checkpoints.
        return None
    try:
        return get_command(read_run(invocation.out).study).policy
    except UserError:
        return invocation.command.policy


def _record_result(command: Command[Any], run: Run, result: Result) -> dict[str, Any]:
    """Write `result.json` and then the training report, so a plotting error cannot lose results."""
    document = run.finish(result)
    report = command.report
    if report is None or run.path is None:
        return document
    from mlscale.core.report.training import write_training_report

    build_sections = import_reference(report.extra_sections) if report.extra_sections else None
    write_training_report(
        run,
        result,
        panels=report.panels,
        next_commands=report.next_commands,
        extra_sections=build_sections(run.config, run, result) if build_sections else (),
    )
    return run.finish(result)  # The artifact list now includes the report.


def _record_failure(command: Command[Any], run: Run, partial: Result) -> dict[str, Any] | None:
    """Write a partial result, or return None if that fails too (e.g. because the disk is full)."""
    try:
        return _record_result(command, run, partial)
    except MlscaleError:
        return None


@contextlib.contextmanager
def _explain_out_of_memory(command: Command[Any], config: Any) -> Iterator[None]:
    """Convert an out-of-memory error of this process, a job or a rank to the command's advice."""
    try:
        yield
    except AlreadyReportedError:
        raise
    except Exception as error:
        if translated := translate_out_of_memory(error, get_memory_hint(command.name, config)):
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
