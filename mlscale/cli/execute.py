"""Run a command from parsed flags and print its result."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from mlscale.cli.markdown import to_markdown
from mlscale.cli.render import TerminalReporter, make_console, print_document, print_prose
from mlscale.cli.summary import print_summary
from mlscale.commands.base import Command, Invocation, import_reference
from mlscale.commands.execution import FinishedRun, execute
from mlscale.commands.gating import check_declared_names, enforce_gates
from mlscale.commands.registry import get_command
from mlscale.commands.resolution import resolve_config
from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.gates.report import summarize_gates
from mlscale.core.gates.thresholds import parse_gates
from mlscale.core.report.summary import StyledText, SummaryBlock
from mlscale.core.resources.float32_kernels import use_float32_kernels
from mlscale.core.resources.library_settings import use_library_settings
from mlscale.core.runs.manifest import RUN_MANIFEST_FILE
from mlscale.core.runs.shared_result import to_shared_result
from mlscale.core.runs.stored import read_run
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.core.system.shell import format_shell_command
from mlscale.core.system.torchrun import AlreadyReportedError, get_torchrun_rank
from mlscale.core.user_code.trust import format_resume_command

COMMON_FLAGS = (
    "preset",
    "config",
    "out",
    "overwrite",
    "require",
    "json",
    "markdown",
    "details",
    "quiet",
    "debug",
)
VIEWABLE_ARTIFACTS = {"report.html": "report", "episode.mp4": "video", "episode.gif": "video"}


def run_from_flags(command: Command[Any], flags: Mapping[str, Any]) -> None:
    """Resolve the configuration from Typer's parameter values and run the command."""
    options = {
        name.replace("__", "."): value
        for name, value in flags.items()
        if name not in COMMON_FLAGS and value is not None and value != []
    }
    as_markdown = flags.get("markdown", False)
    if as_markdown and flags["json"]:
        raise UserError("--json and --markdown cannot be used together")
    run_options: dict[str, Any] = {}
    config = resolve_config(
        command,
        options,
        preset=flags.get("preset"),
        config_file=flags["config"],
        run_options=run_options,
    )
    command.discard_outputs(to_dict(config))
    file_gates, flag_gates = (parse_gates(source.get("require")) for source in (run_options, flags))
    gates = tuple(dict.fromkeys(file_gates + flag_gates))
    if command.name == "runs.show":
        check_declared_names(command, config, gates)
        _print_stored_run(config.run, as_json=flags["json"], as_markdown=as_markdown)
        return
    invocation = Invocation(
        command=command,
        config=config,
        out=flags["out"],
        overwrite=flags["overwrite"],
        gates=gates,
        config_file=flags["config"],
    )
    run_and_print(
        invocation,
        as_json=flags["json"],
        quiet=flags["quiet"],
        as_markdown=as_markdown,
        details=flags.get("details", True),
    )


def run_and_print(
    invocation: Invocation[Any],
    *,
    as_json: bool,
    quiet: bool,
    as_markdown: bool = False,
    details: bool = True,
) -> None:
    """Run a command with progress on stderr, and print its result on stdout.

    Raises:
        MlscaleError: If the command or a gate fails. The result is printed first.
        SystemExit: If the result is incomplete, or another rank has already reported the error.
    """
    reporter = TerminalReporter(quiet=quiet, plain=as_json, details=details)
    stdout = sys.stdout

    def print_partial_result(finished: FinishedRun) -> None:
        reporter.close()
        if as_json or finished.document["tables"]:
            with contextlib.redirect_stdout(stdout):
                _print_result(finished, as_json=as_json, quiet=quiet)

    try:
        # Stdout is reserved for the result, so what a user's model or agent prints goes to stderr.
        with (
            contextlib.redirect_stdout(sys.stderr),
            reporter,
            use_library_settings(),
            use_float32_kernels(),
        ):
            finished = execute(invocation, reporter, print_partial_result)
    except AlreadyReportedError as error:
        if get_torchrun_rank():
            raise SystemExit(error.exit_code) from None
        raise
    if finished.is_worker_rank:
        return
    if as_markdown:
        _print_markdown(finished.command, finished.command.name, finished.document)
    else:
        _print_result(finished, as_json=as_json, quiet=quiet, details=details)
    if finished.document["status"] != "complete":
        raise SystemExit(1)
    enforce_gates(finished.command, finished.document)


def _summarize(
    command: Command[Any], document: Mapping[str, Any], *, details: bool = True
) -> Iterator[SummaryBlock]:
    """Yield the answer and the summary. Only a terminal gets the brief summary."""
    answer = document.get("answer")
    if answer:
        yield from (StyledText(answer, "bold"), "")
    if answer and command.summarize_briefly and not details and sys.stdout.isatty():
        yield from import_reference(command.summarize_briefly)(document)
    else:
        yield from import_reference(command.summarize)(document)
    if document.get("gates"):
        yield ""
        yield from summarize_gates(document["gates"])


def _print_markdown(command: Command[Any], study: str, document: Mapping[str, Any]) -> None:
    blocks = import_reference(command.markdown)(document)
    sys.stdout.write(to_markdown(f"mlscale {study.replace('.', ' ')}", blocks))


def _print_result(
    finished: FinishedRun, *, as_json: bool, quiet: bool, details: bool = True
) -> None:
    if as_json:
        print_document(to_shared_result(finished.document))
        return
    print_summary(_summarize(finished.command, finished.document, details=details), make_console())
    if finished.path is None or quiet:
        return
    if sys.stdout.isatty() and sys.stderr.isatty():
        _print_next_commands(finished, finished.path, details=details)
    sys.stderr.write(f"run directory: {escape_control_chars(str(finished.path))}\n")
    main_files = finished.command.list_main_files(finished.document["config"])
    labels = VIEWABLE_ARTIFACTS | {name: label for label, name in main_files.items()}
    for name, label in labels.items():
        if (finished.path / name).exists():
            sys.stderr.write(f"{label}: {escape_control_chars(str(finished.path / name))}\n")


def _print_next_commands(finished: FinishedRun, path: Path, *, details: bool) -> None:
    command = finished.command
    suggestions = []
    if command.suggest_next and finished.document["status"] == "complete":
        suggestions.append(import_reference(command.suggest_next)(finished.document, path))
    if command.summarize_briefly and not details:
        suggestions.append(("all tables", ["runs", "show", path]))
    sys.stderr.write("\n")
    for purpose, arguments in filter(None, suggestions):
        line = format_shell_command(["mlscale", *arguments])
        sys.stderr.write(f"{purpose}: {escape_control_chars(line)}\n")


def _print_stored_run(path: Path, *, as_json: bool, as_markdown: bool) -> None:
    """Implement `mlscale runs show`. Nothing is printed if the stored result is malformed."""
    stored = read_run(path)
    if as_json:
        is_job = any((parent / RUN_MANIFEST_FILE).is_file() for parent in path.resolve().parents)
        print_document(to_shared_result(stored.result, has_typed_settings=not is_job))
        return
    console = make_console()
    try:
        if as_markdown:
            _print_markdown(get_command("runs.show"), stored.study, stored.result)
            return
        if stored.status == "complete" or stored.result.get("tables"):
            with console.capture() as capture:
                print_summary(_summarize(get_command(stored.study), stored.result), console)
            console.file.write(capture.get())
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        json_command = format_shell_command(["mlscale", "runs", "show", stored.path, "--json"])
        raise UserError(
            f"{stored.path / 'result.json'} is not a valid {stored.study} result: "
            f"{summarize_error(error)}",
            f"to print its content: {json_command}",
        ) from error
    if stored.status != "complete":
        print_prose(console, f"{stored.study}: {stored.status}")
        print_prose(console, f"resume with: {format_resume_command(stored.path, stored.config)}")
