"""The CLI entry point, which converts exceptions to error messages and exit codes."""

from __future__ import annotations

import atexit
import io
import itertools
import os
import re
import sys
import threading
import time
import traceback
from typing import Annotated, Any, NoReturn, TextIO

import typer
from typer.exceptions import TyperException

from mlscale.cli.groups import RootGroup
from mlscale.cli.streams import ClosedOutputError, detect_closed_output
from mlscale.commands.base import freeze_imports
from mlscale.core.errors import MlscaleError, UserError, find_closest_match
from mlscale.core.system.files import DISK_FULL_ERRNOS
from mlscale.core.system.garbage_collection import freeze_objects
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.core.system.torchrun import NONZERO_RANK_ERROR_DELAY_S, torchrun_world
from mlscale.version import __version__

SIGPIPE_EXIT_CODE = 128 + 13

app = typer.Typer(
    name="mlscale",
    cls=RootGroup,
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _print_version(value: bool) -> None:
    if value:
        sys.stdout.write(f"mlscale {__version__}\n")
        raise typer.Exit


@app.callback()
def handle_global_options(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version and exit."
        ),
    ] = False,
) -> None:
    """Study scale in machine learning, with one command group per study."""


def main() -> None:
    """Run the command line and exit."""
    sys.stdout = sys.stdout or io.StringIO()  # None if the stream was closed, e.g. with >&-.
    sys.stderr = sys.stderr or io.StringIO()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # Do not fail on bar glyphs in an ASCII locale.
    freeze_imports()
    code = run_command(sys.argv[1:])
    for stream in (sys.stdout, sys.stderr):
        _flush_or_discard(stream)
    _exit(code)


def _exit(code: int) -> NoReturn:
    """Exit the process, skipping interpreter shutdown if daemon threads survive a failure.

    A thread that returns from native code during shutdown would abort the process. Freezing
    skips the final garbage collection, which can take up to a second.
    """
    freeze_objects()
    if code and any(thread.daemon for thread in threading.enumerate()):
        atexit._run_exitfuncs()
        os._exit(code)
    sys.exit(code)


def _flush_or_discard(stream: TextIO) -> None:
    """Flush a stream. If that fails, redirect it so that it cannot fail again at exit."""
    try:
        stream.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def run_command(arguments: list[str]) -> int:
    """Run one command line, print any error to stderr, and return the exit code."""
    debug = "--debug" in arguments
    try:
        _discard_junit_report(arguments)
        with detect_closed_output():
            code: Any = app(arguments, prog_name="mlscale", standalone_mode=False)
            sys.stdout.flush()
        return code if isinstance(code, int) else 0
    except MlscaleError as error:
        return _report_error(error.message, error.hint, error.exit_code, debug=debug)
    except TyperException as error:
        if error.format_message().startswith("Usage:"):  # A group was given without a command.
            sys.stderr.write(escape_control_chars(error.format_message(), keep="\n") + "\n")
            return error.exit_code
        return _report_error(*_format_usage_error(error), error.exit_code, debug=debug)
    except SystemExit as exit_:
        if isinstance(exit_.__context__, BrokenPipeError):  # Typer converts it to SystemExit.
            return _report_unexpected_error(exit_.__context__, debug=debug)
        return exit_.code if isinstance(exit_.code, int) else 1
    except (KeyboardInterrupt, typer.Abort):
        return _report_error("interrupted", None, 130, debug=debug)
    except Exception as error:  # noqa: BLE001 - top-level handler
        return _report_unexpected_error(error, debug=debug)


def _discard_junit_report(arguments: list[str]) -> None:
    """Remove the earlier report of `runs check` before parsing, which a mistyped flag would end."""
    if arguments[:2] != ["runs", "check"] or "--help" in arguments:
        return
    from mlscale.core.gates.report import discard_junit_report

    for previous, argument in itertools.pairwise(arguments):
        if previous == "--junit" or argument.startswith("--junit="):
            discard_junit_report(argument.removeprefix("--junit="))


def _report_unexpected_error(error: Exception, *, debug: bool) -> int:
    """Return the exit code for closed output (e.g. `| head`), a full disk, or a bug."""
    if isinstance(error, ClosedOutputError):
        return SIGPIPE_EXIT_CODE
    if isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS:
        return _report_error(
            str(error), "free some disk space and run the command again", 1, debug=debug
        )
    traceback.print_exception(error)
    return 1


def _report_error(message: str, hint: str | None, code: int, *, debug: bool) -> int:
    world = torchrun_world()
    if world and world.local_rank and code == UserError.exit_code:
        time.sleep(NONZERO_RANK_ERROR_DELAY_S)
    if debug:
        traceback.print_exc()
        sys.stderr.write(getattr(sys.exception(), "worker_traceback", ""))
    from mlscale.cli.render import print_error

    print_error(f"rank {world.rank}: {message}" if world and world.rank else message, hint)
    if world and world.rank != world.local_rank and code == UserError.exit_code:
        from mlscale.core.distributed.launch import report_startup_failure

        report_startup_failure(world, UserError(message, hint))
    return code


def _format_usage_error(error: TyperException) -> tuple[str, str | None]:
    """Convert a Typer usage error to a message and a hint."""
    from mlscale.cli.options import suggest_for_unknown_flag

    text = error.format_message().strip()
    match = re.search(r"\s*\(?(Possible options|Did you mean):?\s*(?P<names>[^)?]+)[)?]*\s*$", text)
    context = getattr(error, "ctx", None)
    path = getattr(context, "command_path", "mlscale")
    hint = f"see `{path} --help`"
    callback = getattr(getattr(context, "command", None), "callback", None)
    declaration = getattr(callback, "declaration", None)  # A group has none.
    flag = getattr(error, "option_name", None)
    if match:
        text = text[: match.start()]
        names = re.findall(r"[-\w]+(?:\.[-\w]+)*", match["names"])
        suggestion = find_closest_match(text.rpartition(" ")[2].strip("'"), names) or names[0]
        hint = f"did you mean {suggestion}? {hint}"
    if declaration and flag:
        hint = suggest_for_unknown_flag(declaration, flag) or hint
    return _lowercase_first_letter(text.rstrip(".")), hint


def _lowercase_first_letter(text: str) -> str:
    return text[:1].lower() + text[1:]
