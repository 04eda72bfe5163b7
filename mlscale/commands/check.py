"""`mlscale runs check`: evaluate thresholds and a baseline on a stored result."""

from __future__ import annotations

import contextlib
import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, Invocation, make_repeatable
from mlscale.commands.gating import check_result_names
from mlscale.commands.registry import get_command
from mlscale.core.config import SeededConfig, fill_missing_defaults, opt
from mlscale.core.errors import UserError
from mlscale.core.gates.comparability import find_mismatches, list_differences, read_path
from mlscale.core.gates.regression import (
    Tolerance,
    align_names,
    evaluate_regression,
    is_within_tolerance,
    rescale_count,
    resolve_directions,
    select_metrics,
)
from mlscale.core.gates.report import discard_junit_report, summarize_gates, to_junit
from mlscale.core.gates.thresholds import evaluate_gate, get_stored_gates, parse_gates
from mlscale.core.report.summary import plain_table
from mlscale.core.runs.files import RunPolicy, find_run_files
from mlscale.core.runs.migration.result_fields import fill_failed_seeds
from mlscale.core.runs.ownership import check_replaceable
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.runs.results import Result, is_finite_number
from mlscale.core.runs.stored import read_result
from mlscale.core.system.files import translate_write_errors, write_atomic
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.core.system.shell import quote_argument

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.core.gates.declarations import Direction, MetricSet
    from mlscale.core.report.summary import Document, SummaryBlock
    from mlscale.core.runs.results import GateOutcome
    from mlscale.core.runs.run import Run


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CheckConfig(SeededConfig):
    """Configuration of `mlscale runs check`."""

    seed: int = opt(0, help="Ignored; the run keeps its own seed.", ge=0)
    run: Path = opt(help="Run directory or result JSON file.", argument=True, metavar="RUN")
    baseline: Path | None = opt(
        None, help="Run directory or result JSON file to compare with.", metavar="RUN"
    )
    tolerance: str | None = opt(
        None,
        help="Largest acceptable change for the worse: relative to the baseline (2%) or in the "
        "metric's unit (0.02). Default: 0.",
        metavar="AMOUNT",
    )
    only: tuple[str, ...] = make_repeatable(
        opt(
            (),
            help="Compare only this metric with the baseline (repeatable; * matches any text). "
            "Append :higher or :lower to say which values are better.",
            metavar="METRIC",
        )
    )
    direction: tuple[str, ...] = make_repeatable(
        opt(
            (),
            help="Which values of a task's own metric are better, as METRIC:higher, METRIC:lower "
            "or METRIC:neither (repeatable; * matches any text).",
            metavar="METRIC",
        )
    )
    junit: Path | None = opt(None, help="Write a JUnit XML report to this file.", metavar="FILE")
    thresholds: tuple[str, ...] = opt((), help="The expressions of --require.", flag=False)


def _move_gates_to_config(invocation: Invocation[CheckConfig]) -> Invocation[CheckConfig]:
    """Apply `--require` to the checked run, instead of to the check's own result."""
    config = invocation.config
    for path in filter(None, (config.run, config.baseline)):
        if invocation.out is not None and invocation.out.resolve() == path.resolve():
            raise UserError(
                f"--out would replace {path}", "choose another directory, or omit --out"
            )
    thresholds = (*config.thresholds, *map(str, invocation.gates))
    config = dataclasses.replace(config, thresholds=thresholds)
    return dataclasses.replace(invocation, config=config, gates=())


def _check_junit_file(invocation: Invocation[CheckConfig]) -> None:
    """The report may be written into a checked run, but must not replace one of its files."""
    config = invocation.config
    if config.junit is None:
        return
    inputs = invocation.config_files
    for path in filter(None, (config.run, config.baseline)):
        inputs += find_run_files(path, RunPolicy()) if path.is_dir() else [path]
    check_replaceable(
        [config.junit],
        owned=[config.junit],
        inputs=inputs,
        destination=config.junit,
        flag="--junit",
    )


def run_check(config: CheckConfig, run: Run) -> Result:
    """Evaluate the gates and write the JUnit report. The checked run is not modified.

    Raises:
        UserError: If there is nothing to check, a metric is unknown, or the runs are not
            comparable. The JUnit report then records the error, and replaces an earlier one.
    """
    try:
        result = _check(config, run)
    except UserError as error:
        with contextlib.suppress(UserError):
            _write_junit(config.junit, to_junit(run.study, (), error.message))
        raise
    _write_junit(config.junit, to_junit(result.protocol["command"], result.gates))
    return result


def _write_junit(path: Path | None, xml: bytes) -> None:
    if path is None:
        return
    try:
        with translate_write_errors(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            if path.exists() and not path.is_file():  # Do not replace a pipe or a device.
                path.write_bytes(xml)
            else:
                write_atomic(path.resolve(), xml)
    except UserError as error:
        raise UserError(error.message, "choose another file with --junit FILE") from None


def _check(config: CheckConfig, run: Run) -> Result:
    if config.baseline is None and (config.tolerance is not None or config.only):
        raise UserError("--tolerance and --only require --baseline")
    if config.baseline is None and config.direction:
        raise UserError("--direction requires --baseline")
    document = read_result(config.run)
    command = get_command(document["study"])
    if command.metrics is None:
        raise UserError(f"{config.run} is a run of {command.name}, which produces no metrics")
    fill_failed_seeds(document, command.metrics.count_failed_seeds)
    gates = parse_gates(config.thresholds)
    if not gates and config.baseline is None:
        gates = get_stored_gates(document)
        if not gates:
            raise UserError(
                "nothing to check",
                f"pass --require {quote_argument('METRIC>=VALUE')} or --baseline RUN",
            )
        run.note("checking the gates that the run recorded")
    check_result_names(command, document, [gate.metric for gate in gates])
    outcomes = [evaluate_gate(gate, document["metrics"], document["status"]) for gate in gates]
    protocol = {"command": command.name, "run": config.run.as_posix(), "status": document["status"]}
    tables = {}
    if config.baseline is not None:
        baseline = read_result(config.baseline)
        _check_comparable(command, document, baseline, config)
        fill_failed_seeds(baseline, command.metrics.count_failed_seeds)
        _note_baseline_limits(document, baseline, run)
        outcomes += _compare(command.metrics, document, baseline, config, run)
        protocol |= {"baseline": config.baseline.as_posix(), "tolerance": config.tolerance or "0"}
        tables["differences"] = list_differences(document["config"], baseline["config"])
    return Result(study=run.study, protocol=protocol, tables=tables, gates=tuple(outcomes))


def _note_baseline_limits(document: Document, baseline: Document, run: Run) -> None:
    if "examples" in document.get("test_set", ()) and "test_set" not in baseline:
        run.note(
            "the baseline does not record its test examples, so only their number and a few values "
            "are compared; record it again to compare all of them"
        )
    if names := [
        name for name, metric in baseline["metrics"].items() if metric.get("failed_seeds")
    ]:
        run.note(f"the baseline omits failed seeds from {', '.join(names)}")
    columns = _list_used_columns(document)
    baseline_columns = _list_used_columns(baseline)
    if columns and baseline_columns and columns != baseline_columns:
        run.note(
            WarningNote(
                f"the run read the columns {', '.join(columns)}, and the baseline read "
                f"{', '.join(baseline_columns)}; record the baseline again"
            )
        )


def _list_used_columns(document: Document) -> list[str]:
    """Return the columns that a run read, which its version may have detected differently."""
    roles = read_path(document, "protocol.source.usage.columns")
    if not isinstance(roles, dict):
        return []
    return sorted(name for name, role in roles.items() if role != "unused")


def _check_comparable(
    command: Command[Any], document: Document, baseline: Document, config: CheckConfig
) -> None:
    """Reject a baseline that measures something else. Fills in the defaults of both configs."""
    problem = f"{config.run} is not comparable with the baseline {config.baseline}"
    if baseline["study"] != command.name:
        raise UserError(
            f"{problem}: it is a run of {command.name}, not {baseline['study']}",
            "use a baseline from the same command",
        )
    if baseline["status"] != "complete":
        raise UserError(
            f"the status of the baseline {config.baseline} is {baseline['status']}",
            "use a complete run as the baseline",
        )
    for result in (document, baseline):
        result["config"] = fill_missing_defaults(command.config_type, result["config"])
    # An incomplete run may not record its conditions, and fails every gate anyway.
    if command.metrics is None or document["status"] != "complete":
        return
    if mismatches := find_mismatches(command.metrics, document, baseline):
        raise UserError(
            f"{problem}: {'; '.join(mismatches)}",
            "use a baseline with the same task, data and evaluation protocol",
        )


def _compare(
    metric_set: MetricSet, document: Document, baseline: Document, config: CheckConfig, run: Run
) -> list[GateOutcome]:
    """Evaluate one regression gate for each selected metric."""
    tolerance = Tolerance.parse(config.tolerance or "0")
    metrics = document["metrics"]
    renamed = align_names(metric_set, metrics, baseline["metrics"])
    if renamed:
        old_name, new_name = next(iter(renamed.items()))
        run.note(f"the method differs, so e.g. {new_name} is compared with {old_name}")
    references = {renamed.get(name, name): value for name, value in baseline["metrics"].items()}
    names = list(references | metrics)
    stored = {name: {**references.get(name, {}), **metrics.get(name, {})} for name in names}
    directions = resolve_directions(metric_set, stored, config.direction)
    if unchanged := [
        name
        for name, direction in directions.items()
        if direction is None
        and is_within_tolerance(name, document, references.get(name, {}), tolerance)
    ]:
        directions |= dict.fromkeys(unchanged, "neither")
        run.note(
            f"within the tolerance in both directions: {', '.join(unchanged)}; "
            "a larger change requires --direction"
        )
    available = {name: directions[name] for name in (names if config.only else references)}
    selected = select_metrics(metric_set, available, config.only)
    if not selected:
        raise UserError(
            "the baseline has no metric for which higher or lower values are known to be better",
            "choose one with --only METRIC:higher or --only METRIC:lower",
        )
    skipped = [name for name in names if name not in selected and name not in unchanged]
    skipped = [name for name in skipped if metric_set.find_pattern(name) not in metric_set.details]
    if skipped and not config.only:
        run.note(f"not compared (no direction, timing, or no baseline): {', '.join(skipped)}")
    outcomes = []
    for name, direction in selected.items():
        reference = references.get(name, {})
        num_samples = metrics.get(name, {}).get("n")
        if (
            name in metric_set.counts
            and reference
            and num_samples not in (None, reference.get("n"))
        ):
            run.note(f"the baseline's {name} is rescaled to {num_samples} samples")
            reference = rescale_count(reference, num_samples)
        _check_tolerance(metric_set, name, direction, reference.get("value"), tolerance)
        outcomes.append(evaluate_regression(name, direction, document, reference, tolerance))
    return outcomes


def _check_tolerance(
    metric_set: MetricSet, name: str, direction: Direction, baseline: Any, tolerance: Tolerance
) -> None:
    """Reject a tolerance that no run could exceed."""
    if not is_finite_number(baseline):
        return
    worst = metric_set.get_worst_value(name)
    if direction != metric_set.get_direction(name):
        worst = None
    # The range of a task's own score is unknown, but no fraction can fall by more than 1.
    is_fraction = metric_set.is_task_metric(name) and direction == "higher" and 0 < baseline <= 1
    if is_fraction and tolerance.amount >= 1:
        worst = 0.0
    if worst is not None:
        tolerance.check_can_fail(name, baseline, direction, worst)


def summarize_check(document: Document) -> Iterator[SummaryBlock]:
    """Yield the checked run, its baseline, and the settings in which they differ."""
    protocol = {key: escape_control_chars(value) for key, value in document["protocol"].items()}
    yield f"run: {protocol['run']} ({protocol['command']}, {protocol['status']})"
    if "baseline" in protocol:
        yield f"baseline: {protocol['baseline']} (tolerance {protocol['tolerance']})"
    if differences := document["tables"].get("differences"):
        table = plain_table("setting", "run", "baseline")
        for row in differences:
            table.add_row(*(format_setting(row[key]) for key in ("setting", "run", "baseline")))
        yield ""
        yield table


def summarize_check_markdown(document: Document) -> Iterator[SummaryBlock]:
    """Yield the summary, the gates and the notes, which a terminal shows on stderr."""
    yield from summarize_check(document)
    yield from summarize_gates(document["gates"])
    yield from (f"Note: {escape_control_chars(note)}" for note in document["notes"])


def format_setting(value: Any) -> str:
    """Format a setting as one line of text, without rounding."""
    if isinstance(value, list):
        return ", ".join(map(format_setting, value))
    return "-" if value is None else escape_control_chars(str(value))


RUNS_CHECK_COMMAND = Command(
    name="runs.check",
    summary="Check the metrics of a run against thresholds or a baseline.",
    details="The exit code is 3 if a gate fails. Without --require and --baseline, the gates that "
    "the run recorded are checked.",
    examples=(
        'mlscale runs check runs/digits --require "accuracy>=0.9"',
        "mlscale runs check runs/digits --baseline baseline.json --tolerance 2%",
    ),
    config_type=CheckConfig,
    run="mlscale.commands.check:run_check",
    summarize="mlscale.commands.check:summarize_check",
    markdown="mlscale.commands.check:summarize_check_markdown",
    rewrite=_move_gates_to_config,
    check_outputs=_check_junit_file,
    discard_outputs=lambda options: discard_junit_report(options.get("junit")),
    forwards_gates=True,
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
)
