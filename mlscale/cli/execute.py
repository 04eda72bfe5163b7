"""From a configuration to a drawn result: the one path every command takes."""

from __future__ import annotations

import signal
import sys
from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

from mlscale.cli.follow import follow
from mlscale.cli.render import TerminalReporter, make_console, print_document
from mlscale.cli.run_policies import get_run_policy
from mlscale.cli.studies import find_study, load
from mlscale.core.config import to_dict
from mlscale.core.errors import Interrupted, MlscaleError, UserError
from mlscale.core.inputs import recording
from mlscale.core.interrupts import deferred_interrupts
from mlscale.core.results import Result
from mlscale.core.run_manifest import read_manifest
from mlscale.core.runs import Run, open_run
from mlscale.core.safe_text import visible
from mlscale.core.stored_runs import read_run
from mlscale.core.tensorboard import TensorBoard, check_tensorboard
from mlscale.core.torchrun import follows, is_restart
from mlscale.core.trust import resume_command

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.cli.options import Common
    from mlscale.cli.studies import Study
    from mlscale.core.run_files import RunPolicy

TO_LOOK_AT = {"report": ("report.html",), "film": ("episode.mp4", "episode.gif")}


def execute(study_name: str, config: Any, common: Common, *, name: str = "run") -> None:
    """Run a study and show its result.

    Args:
        study_name: As in "atari.eval".
        config: The study's configuration.
        common: Output options.
        name: What a default run directory is called after.

    Raises:
        Interrupted: Ctrl-C; the run directory holds what was done.
        MlscaleError: The study's own failure, after its result was written.
    """
    study = find_study(study_name)
    if study.leads and follows():
        follow(study, config)
        return
    reporter = TerminalReporter(quiet=common.quiet, plain=common.json)
    run = _open(study, config, common, name, reporter)
    inputs = recording(run.inputs) if run.inputs else nullcontext()
    try:
        with reporter, inputs, _terminated_like_interrupted(), _interrupts_let_through():
            if study.prepare:
                load(study.prepare)(config)
            result: Result = load(study.run)(config, run)
    except KeyboardInterrupt:
        _record_failure(study, run, Result(study=study.name, status="interrupted"))
        kept = "; what was done is kept" if run.path else ""
        raise Interrupted(f"interrupted{kept}", _resume_hint(run)) from None
    except MlscaleError as error:
        if isinstance(error, UserError) and error.partial is None:
            run.withdraw()
            raise
        partial = error.partial or Result(study=study.name, status="failed")
        # torchrun ends all processes as soon as one has failed, often of the same.
        with suppress(KeyboardInterrupt), deferred_interrupts():
            document = _record_failure(study, run, partial)
            if document is not None and (partial.tables or common.json):
                _show(study, document, run, common)
        raise
    except Exception:
        _record_failure(study, run, Result(study=study.name, status="failed"))
        raise
    document = _finish(study, run, result)
    _show(study, document, run, common)
    if document["status"] != "complete":
        raise SystemExit(1)


def _open(study: Study, config: Any, common: Common, name: str, reporter: TerminalReporter) -> Run:
    """Return the run, with a directory where the study or the user wants one."""
    if not study.keeps_run and common.out is None:
        return Run(study.name, config, reporter=reporter)
    wants_tensorboard = getattr(config, "tensorboard", False)
    if wants_tensorboard:
        check_tensorboard()
    run = open_run(
        study.name,
        config,
        out=common.out,
        name=name,
        reporter=reporter,
        policy=get_run_policy(study.name),
        replace=_policy_to_replace(study, common),
    )
    if wants_tensorboard and run.path is not None:
        run.listeners.append(TensorBoard(run.path))
    return run


def _policy_to_replace(study: Study, common: Common) -> RunPolicy | None:
    """Return the policy of the run that --overwrite replaces, or None to resume."""
    if not common.overwrite or common.out is None:
        return None
    manifest = None
    with suppress(UserError):
        manifest = read_manifest(common.out)
    if is_restart(manifest.launch_id if manifest else ""):  # it must keep its checkpoints
        return None
    try:
        return get_run_policy(read_run(common.out).study)
    except UserError:
        return get_run_policy(study.name)


def _show(study: Study, document: dict[str, Any], run: Run, common: Common) -> None:
    if common.json:
        print_document(document)
        return
    load(study.render)(document, make_console())
    _say_where(run, common)


@contextmanager
def _terminated_like_interrupted() -> Iterator[None]:
    """Let SIGTERM, as schedulers send it, end a run as Ctrl-C does."""

    def interrupt(number: int, frame: Any) -> None:
        raise KeyboardInterrupt

    try:
        before = signal.signal(signal.SIGTERM, interrupt)
    except ValueError:  # not in the main thread
        yield
        return
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _interrupts_let_through() -> Iterator[None]:
    """Interrupt also where the clean-up of a library fails on Ctrl-C, as that of torch's vmap."""
    try:
        yield
    except RuntimeError as error:
        behind: BaseException | None = error
        while behind is not None:
            if isinstance(behind, KeyboardInterrupt):
                raise behind from None
            behind = behind.__context__
        raise


def _finish(study: Study, run: Run, result: Result) -> dict[str, Any]:
    """Write the result, and the page of a training run after it: drawing must cost no result."""
    document = run.finish(result)
    if study.curves and run.path is not None:
        from mlscale.core.report.training import write_training_page

        write_training_page(run, result, first=study.curves, then=study.then)
        document = run.finish(result)  # it lists the page
    return document


def _record_failure(study: Study, run: Run, partial: Result) -> dict[str, Any] | None:
    """Write the result of work cut short; if even that fails (a full disk), the error stands."""
    try:
        return _finish(study, run, partial)
    except MlscaleError:
        return None


def _resume_hint(run: Run) -> str | None:
    return f"resume with: {resume_command(run.path, to_dict(run.config))}" if run.path else None


def _say_where(run: Run, common: Common) -> None:
    if run.path is None or common.quiet:
        return
    sys.stderr.write(f"run directory: {visible(str(run.path))}\n")
    for kind, names in TO_LOOK_AT.items():
        for name in names:
            if (run.path / name).exists():
                sys.stderr.write(f"{kind}: {visible(str(run.path / name))}\n")
