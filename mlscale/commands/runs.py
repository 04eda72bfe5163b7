"""`mlscale runs`: list, show, check, compare and resume runs."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, Invocation, import_reference
from mlscale.commands.check import RUNS_CHECK_COMMAND, format_setting
from mlscale.commands.registry import get_command
from mlscale.core.config.base import SeededConfig
from mlscale.core.config.fields import opt
from mlscale.core.config.serialization import from_dict
from mlscale.core.config.stored import fill_missing_defaults
from mlscale.core.config.validation import validate_fields
from mlscale.core.errors import UserError
from mlscale.core.gates.comparability import find_mismatches
from mlscale.core.gates.declarations import MetricSet
from mlscale.core.gates.report import format_change, format_ci, summarize_gates
from mlscale.core.gates.thresholds import format_value, get_stored_gates
from mlscale.core.inputs.patterns import split_pattern
from mlscale.core.report.summary import Document, StyledText, SummaryBlock, named_table, plain_table
from mlscale.core.runs.files import read_intact_manifest
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import DEFAULT_RUNS_DIR, StoredRun, list_runs, read_result, read_run
from mlscale.core.runs.stored_inputs import list_project_directories
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.core.user_code.trust import TRUST_FIELD, check_run_trust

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
    x_axis: str | None = opt(
        None,
        help="Logged value to use as the x-axis of the curves, e.g. step or epoch.",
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
            "run": entry.path.as_posix(),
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


def summarize_run_markdown(document: Document) -> Iterator[SummaryBlock]:
    """Yield the status, metrics, gates and notes of any result, with the names that gates use."""
    yield f"status: {format_setting(document['status'])}"
    if document.get("error"):
        yield f"error: {format_setting(document['error'])}"
    if document["metrics"]:
        table = plain_table(
            "metric", "value", "95% CI", "n", "unit", right=("value", "95% CI", "n")
        )
        for name, metric in document["metrics"].items():
            numbers = format_value(metric["value"]), format_ci(metric["ci95"]), str(metric["n"])
            table.add_row(format_setting(name), *numbers, format_setting(metric["unit"]))
        yield table
    elif document["status"] == "complete":
        yield from import_reference(get_command(document["study"]).summarize)(document)
    if document.get("gates"):
        yield from summarize_gates(document["gates"])
    yield from (f"Note: {format_setting(note)}" for note in document["notes"])


def run_compare(config: CompareConfig, run: Run) -> Result:
    """Compare the settings and metrics of several runs, and write a report with their curves."""
    from mlscale.core.report.compared_runs import compare_runs

    reference, *others = (read_result(read_run(path).path) for path in config.runs)
    differences = []
    for number, document in enumerate(others, start=2):
        metric_set = _get_shared_metric_set(document, reference, number, run)
        for name, metric in document["metrics"].items():
            value = metric["value"]
            before = reference["metrics"].get(name, {}).get("value")
            if value is None or before is None:
                continue
            direction = metric_set.get_direction(name, metric) if metric_set else "neither"
            is_count = metric_set is not None and name in metric_set.counts
            verdict = "better" if (value > before) == (direction == "higher") else "worse"
            if is_count and metric.get("n") != reference["metrics"][name].get("n"):
                verdict = ""
            differences.append(
                {
                    "metric": name,
                    "run": number,
                    "change": value - before,
                    "relative_change": (value - before) / abs(before) if before else None,
                    "verdict": verdict if direction != "neither" and value != before else "",
                }
            )
    return compare_runs(run, config.runs, config.x_axis, differences)


def _get_shared_metric_set(
    document: Document, reference: Document, number: int, run: Run
) -> MetricSet | None:
    """Return the declared metrics of two comparable results. Otherwise, note why they are not."""
    if document["study"] != reference["study"]:
        run.note(f"run {number} and run 1 come from different commands")
        return None
    try:
        command = get_command(document["study"])
    except UserError:  # The runs were stored by another version.
        return None
    if command.metrics is None or {document["status"], reference["status"]} != {"complete"}:
        return None
    filled = [
        result | {"config": fill_missing_defaults(command.config_type, result["config"])}
        for result in (document, reference)
    ]
    if mismatches := find_mismatches(command.metrics, *filled):
        run.note(
            f"run {number} is not comparable with run 1 as its baseline: {'; '.join(mismatches)}"
        )
        return None
    return command.metrics


def summarize_compare(
    document: Document, max_setting_width: int | None = MAX_SETTING_WIDTH
) -> Iterator[SummaryBlock]:
    """Yield the differing settings and the metrics, with one column per run, and their changes."""
    rows = document["tables"]["runs"]
    headers = [f"run {number}" for number in range(1, len(rows) + 1)]
    for header, row in zip(headers, rows, strict=True):
        path, study, status = (format_setting(row[key]) for key in ("path", "study", "status"))
        yield f"{header}: {path} ({study}, {status})"
    settings = [
        [
            name,
            *(_shorten(format_setting(row["settings"][name]), max_setting_width) for row in rows),
        ]
        for name in rows[0]["settings"]
    ]
    values = {
        name: [name, *(format_value(row["metrics"].get(name)) for row in rows)]
        for name in dict.fromkeys(name for row in rows for name in row["metrics"])
    }
    changes = []
    for difference in document["tables"].get("differences", ()):
        name = difference["metric"]
        index = difference["run"] - 1
        change = format_change(rows[index]["metrics"][name], rows[0]["metrics"][name])
        changes.append([name, headers[index], change, difference["verdict"]])
    tables = [named_table(["setting", *headers], settings, text_columns=headers)]
    if len(rows) == 2 and changes:
        by_name = {name: cells for name, _, *cells in changes}
        merged = [[*cells, *by_name.get(name, ("-", ""))] for name, cells in values.items()]
        tables.append(named_table(["metric", *headers, "change", ""], merged))
    else:
        tables.append(named_table(["metric", *headers], list(values.values())))
        tables.append(named_table(["metric", "run", "change from run 1", ""], changes))
    for table in tables:
        if table.rows:
            yield ""
            yield table


def summarize_compare_markdown(document: Document) -> Iterator[SummaryBlock]:
    """Yield the comparison with complete settings, and the notes."""
    yield from summarize_compare(document, max_setting_width=None)
    yield from (f"Note: {format_setting(note)}" for note in document["notes"])


def _shorten(text: str, width: int | None) -> str:
    return text if width is None or len(text) <= width else f"...{text[3 - width :]}"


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
    working_dir = _find_working_dir(stored)
    out = stored.path if working_dir is None else stored.path.resolve()
    gates = invocation.gates or (get_stored_gates(stored.result) if command.metrics else ())
    notes: tuple[str, ...] = ()
    if stored.status == "complete":
        outcome = (
            "it is computed again" if command.policy.recomputes else "nothing is left to resume"
        )
        notes = (f"{stored.path} was already complete, so {outcome}",)
    return Invocation(
        command=command, config=config, out=out, working_dir=working_dir, notes=notes, gates=gates
    )


def _find_working_dir(stored: StoredRun) -> Path | None:
    """Return the directory that has a run's inputs, or None if that is the current one."""
    inputs = read_intact_manifest(stored.path).inputs
    roots = [split_pattern(Path(entry.name))[0] for entry in inputs if entry.kind != "digest"]
    directories = list_project_directories(stored)
    complete = (path for path in directories if all((path / root).exists() for root in roots))
    path = next(complete, directories[0])
    return None if path.resolve() == Path.cwd() else path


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
    details="With --json, print the run's result.json without the paths that you did not type.",
    examples=("mlscale runs show runs/cartpole --json",),
    config_type=ShowConfig,
    markdown="mlscale.commands.runs:summarize_run_markdown",
)
RUNS_COMPARE_COMMAND = Command(
    name="runs.compare",
    summary="Compare the settings, metrics and curves of several runs.",
    details="Changes are relative to the first run. To fail on a regression, use `runs check`.",
    examples=("mlscale runs compare runs/ring runs/exp",),
    config_type=CompareConfig,
    run="mlscale.commands.runs:run_compare",
    summarize="mlscale.commands.runs:summarize_compare",
    answer="mlscale.core.report.compared_runs_answer:answer_compare",
    markdown="mlscale.commands.runs:summarize_compare_markdown",
    policy=ALWAYS_RECOMPUTE,
)
RUNS_RESUME_COMMAND = Command(
    name="runs.resume",
    summary="Resume a run that was interrupted, was killed or failed.",
    details=(
        "The run keeps its quality gates, unless --require gives others. A note says if it was "
        "already complete."
    ),
    examples=("mlscale runs resume runs/cartpole",),
    config_type=ResumeConfig,
    rewrite=_restore_invocation,
    forwards_gates=True,
)

GROUP_COMMANDS = (
    RUNS_LIST_COMMAND,
    RUNS_SHOW_COMMAND,
    RUNS_CHECK_COMMAND,
    RUNS_COMPARE_COMMAND,
    RUNS_RESUME_COMMAND,
)
