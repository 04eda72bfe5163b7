"""`mlscale runs`: list, show, compare and resume runs."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, Invocation
from mlscale.commands.registry import get_command
from mlscale.core.config import SeededConfig, from_dict, opt, validate_fields
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import MISSING_VALUE_TEXT
from mlscale.core.results import Result
from mlscale.core.safe_text import escape_control_chars
from mlscale.core.stored_runs import DEFAULT_RUNS_DIR, list_runs, read_run
from mlscale.core.summary import StyledText, plain_table, short_table
from mlscale.core.trust import TRUST_FIELD, check_run_trust

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.core.runs import Run
    from mlscale.core.stored_runs import StoredRun
    from mlscale.core.summary import Document, SummaryBlock

MAX_SETTING_WIDTH = 20
"""Longer values are truncated at the front in `runs compare`."""
MAX_TABLE_ROWS = 500
"""Longer run lists are printed as plain lines, because laying out a table takes seconds."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ListConfig(SeededConfig):
    """Configuration of `mlscale runs list`."""

    root: Path = opt(
        DEFAULT_RUNS_DIR, help="Directory to search for runs.", argument=True, metavar="DIR"
    )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ShowConfig(SeededConfig):
    """Configuration of `mlscale runs show`."""

    seed: int = opt(0, help="Ignored; the run keeps its own seed.", ge=0)
    run: Path = opt(help="Run directory.", argument=True, metavar="RUN")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ResumeConfig(ShowConfig):
    """Configuration of `mlscale runs resume`."""

    trust: bool = opt(
        False, help="Allow the run to execute the custom code that it references or contains."
    )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CompareConfig(SeededConfig):
    """Configuration of `mlscale runs compare`."""

    seed: int = opt(0, help="Ignored; each run keeps its own seed.", ge=0)
    runs: tuple[Path, ...] = opt(
        help="Run directories to compare.", argument=True, metavar="RUN..."
    )
    over: str | None = opt(
        None,
        help="Logged value to use as the x-axis of the curves, e.g. step or epoch.",
        cli_name="x-axis",
    )

    def __post_init__(self) -> None:
        """Validate the configuration."""
        validate_fields(self)
        if len(set(self.runs)) < max(len(self.runs), 2):
            raise UserError("RUN... must list at least two run directories, without duplicates")


def run_list(config: ListConfig, run: Run) -> Result:
    """Return a table with one row per run under `config.root`.

    Raises:
        UserError: If the directory does not exist, unless it is the default `runs/` directory.
    """
    if not config.root.is_dir() and config.root != DEFAULT_RUNS_DIR:
        raise UserError(f"{config.root}: no such directory")
    rows = [
        {
            "run": str(entry.path),
            "study": entry.study,
            "status": entry.status,
            "seed": entry.seed,
            "elapsed_s": entry.elapsed_s,
        }
        for entry in list_runs(config.root)
    ]
    return Result(study=run.study, tables={"runs": rows})


def summarize_list(document: Document) -> Iterator[SummaryBlock]:
    """Yield the table of runs."""
    if not document["tables"]["runs"]:
        yield "no runs found"
        return
    headers = ("study", "status", "seconds", "run")
    rows = []
    for row in document["tables"]["runs"]:
        elapsed = "" if row["elapsed_s"] is None else f"{row['elapsed_s']:.1f}"
        rows.append(
            (
                escape_control_chars(row["study"]),
                escape_control_chars(row["status"]),
                elapsed,
                escape_control_chars(row["run"]),
            )
        )
    if len(rows) <= MAX_TABLE_ROWS:
        table = plain_table(*headers, right=["seconds"])
        table.rows += rows
        yield table
        return
    widths = [max(map(len, column)) for column in zip(headers, *rows, strict=True)]
    lines = [
        f"{study:<{widths[0]}}  {status:<{widths[1]}}  {elapsed:>{widths[2]}}  {path}"
        for study, status, elapsed, path in (headers, *rows)
    ]
    yield StyledText("\n".join(lines), wrap=False)


def run_compare(config: CompareConfig, run: Run) -> Result:
    """Compare the settings and metrics of several runs, and write a report with their curves."""
    from mlscale.core.report.compared_runs import compare_runs

    return compare_runs(run, config.runs, config.over)


def summarize_compare(document: Document) -> Iterator[SummaryBlock]:
    """Yield the differing settings and the metrics, with one column per run."""
    from mlscale.core.report.compared_runs import COMPARISON_TITLES, build_comparison_table

    rows = document["tables"]["runs"]
    for number, row in enumerate(rows, start=1):
        yield f"run {number}: {escape_control_chars(row['path'])} ({row['study']}, {row['status']})"
    shortened_rows = [
        row | {"settings": {key: _format_setting(value) for key, value in row["settings"].items()}}
        for row in rows
    ]
    for part in COMPARISON_TITLES:
        table = build_comparison_table(shortened_rows, part)
        if table.rows:
            yield ""
            yield short_table(table)


def _format_setting(value: Any) -> str:
    text = MISSING_VALUE_TEXT if value is None else escape_control_chars(str(value))
    return text if len(text) <= MAX_SETTING_WIDTH else f"...{text[3 - MAX_SETTING_WIDTH :]}"


def _restore_invocation(invocation: Invocation[ResumeConfig]) -> Invocation[Any]:
    """Turn `runs resume` into the invocation that started the stored run."""
    if invocation.overwrite:
        raise UserError(
            "--overwrite cannot be used when resuming a run",
            "to start again, repeat the original command with --overwrite",
        )
    stored = read_run(invocation.config.run)
    command = get_command(stored.study)
    if not command.run:
        raise UserError(f"{stored.path} is a run of {stored.study}, which cannot be resumed")
    if not invocation.config.trust:
        check_run_trust(stored.path, stored.config)
    values = dict(stored.config)
    if any(field.name == TRUST_FIELD for field in dataclasses.fields(command.config_type)):
        values[TRUST_FIELD] = invocation.config.trust
    config = from_dict(command.config_type, values, where=str(stored.path / "config.json"))
    if invocation.out is not None and invocation.out.resolve() != stored.path.resolve():
        raise UserError("a run can only be resumed in its own directory", "omit --out")
    working_dir = _get_original_working_dir(stored)
    out = stored.path if working_dir is None else stored.path.resolve()
    return Invocation(command=command, config=config, out=out, working_dir=working_dir)


def _get_original_working_dir(stored: StoredRun) -> Path | None:
    """Return the directory in which a run was started, if it exists and is not the current one."""
    environment = stored.result.get("environment")
    directory = environment.get("folder") if isinstance(environment, dict) else None
    if not isinstance(directory, str) or not directory or "\0" in directory:
        return None
    path = Path(directory)
    return path if path.is_dir() and path.resolve() != Path.cwd() else None


RUNS_LIST_COMMAND = Command(
    name="runs.list",
    summary="List the runs in a directory, from oldest to newest.",
    examples=("mlscale runs list runs",),
    config_type=ListConfig,
    run="mlscale.commands.runs:run_list",
    summarize="mlscale.commands.runs:summarize_list",
    creates_run_dir=False,
)
RUNS_SHOW_COMMAND = Command(
    name="runs.show",
    summary="Print the stored result of a run.",
    details="With --json, print the run's result.json.",
    examples=("mlscale runs show runs/cartpole --json",),
    config_type=ShowConfig,
)
RUNS_COMPARE_COMMAND = Command(
    name="runs.compare",
    summary="Compare the settings, metrics and curves of several runs.",
    examples=("mlscale runs compare runs/ring runs/exp",),
    config_type=CompareConfig,
    run="mlscale.commands.runs:run_compare",
    summarize="mlscale.commands.runs:summarize_compare",
    policy=ALWAYS_RECOMPUTE,
)
RUNS_RESUME_COMMAND = Command(
    name="runs.resume",
    summary="Resume a run that was interrupted, was killed or failed.",
    examples=("mlscale runs resume runs/cartpole",),
    config_type=ResumeConfig,
    rewrite=_restore_invocation,
)

GROUP_COMMANDS = (RUNS_LIST_COMMAND, RUNS_SHOW_COMMAND, RUNS_COMPARE_COMMAND, RUNS_RESUME_COMMAND)
