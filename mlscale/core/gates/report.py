"""Evaluated gates as a table, as an error message and as JUnit XML."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

from mlscale.core.errors import format_truncated_list
from mlscale.core.gates.noise import FALSE_ALARM_RATE, POWER
from mlscale.core.gates.thresholds import format_distinct, format_value
from mlscale.core.report.numbers import format_count
from mlscale.core.report.summary import StyledText, SummaryBlock, TextColumn, TextTable
from mlscale.core.runs.results import GateOutcome
from mlscale.core.system.private_names import make_private_filter
from mlscale.core.system.safe_text import escape_control_chars

MAX_LISTED_FAILURES = 3
MAX_LISTED_PASSES = 4
_INVALID_XML_CHARS = {0xFFFE: "\\ufffe", 0xFFFF: "\\uffff"}


def format_ci(ci95: Sequence[float | None] | None) -> str:
    """Format a confidence interval as "[0.12, 0.34]", or return "" if there is none."""
    return f"[{', '.join(map(format_value, ci95))}]" if ci95 else ""


def format_change(value: float | None, reference: float | None) -> str:
    """Format a signed difference, with its percentage of the reference unless that is zero."""
    if value is None or reference is None:
        return "-"
    change = value - reference
    text = f"{'+' if change > 0 else ''}{format_value(change)}"
    return f"{text} ({change / abs(reference):+.1%})" if change and reference else text


def summarize_gates(gates: Sequence[GateOutcome]) -> Iterator[SummaryBlock]:
    """Yield a table of gates and the number that passed. Baseline gates that pass get one line."""
    passed = [gate for gate in gates if gate["kind"] == "baseline" and gate["passed"]]
    listed = [gate for gate in gates if gate["kind"] != "baseline" or not gate["passed"]]
    if listed:
        yield _build_table(listed)
    if passed:
        yield from _summarize_passed(passed)
    if any("detectable_drop" in gate for gate in gates):
        yield (
            f"An unchanged model fails up to about {FALSE_ALARM_RATE:.0%} of such checks, or more "
            "if a metric is skewed."
        )
        yield f"A drop of the detectable size fails about {POWER:.0%} of them, or more."
    elif any(gate["ci95"] or gate.get("baseline_ci95") for gate in listed):
        yield "95% confidence intervals are in brackets; gates compare the values."
    yield f"{sum(gate['passed'] for gate in gates)} of {format_count(len(gates), 'gate')} passed"


def _summarize_passed(gates: Sequence[GateOutcome]) -> Iterator[str]:
    """Name the metrics that are as good as their baseline, and the extremes among them."""

    def get_fraction(amount: float | None, gate: GateOutcome) -> float:
        return amount / abs(gate["baseline"]) if amount and gate["baseline"] else 0.0

    def get_worsening(gate: GateOutcome) -> float:
        change = get_fraction((gate["value"] or 0) - (gate["baseline"] or 0), gate)
        return -change if gate["operator"] == ">=" else change

    names = format_truncated_list([gate["metric"] for gate in gates], MAX_LISTED_PASSES)
    yield escape_control_chars(f"within the tolerance of the baseline, or better: {names}")
    if get_worsening(worst := max(gates, key=get_worsening)) > 0:
        change = format_change(worst["value"], worst["baseline"])
        yield escape_control_chars(f"largest change for the worse: {worst['metric']} {change}")
    if noisy := [gate for gate in gates if "detectable_drop" in gate]:
        least = max(noisy, key=lambda gate: get_fraction(gate["detectable_drop"], gate))
        drop = _format_detectable_drop(least)
        yield escape_control_chars(f"largest detectable drop: {least['metric']} {drop}")


def _build_table(gates: Sequence[GateOutcome]) -> TextTable:
    """Tabulate gates, with intervals below their values."""
    has_baseline = any(gate["kind"] == "baseline" for gate in gates)
    has_noise = any("detectable_drop" in gate for gate in gates)
    headers = ["value", "required"]
    headers += ["baseline", "change"] if has_baseline else []
    headers += ["detectable"] if has_noise else []
    columns = [TextColumn("gate", overflow="truncate"), TextColumn("metric")]
    table = TextTable([*columns, *(TextColumn(header, "right") for header in headers)])
    for gate in gates:
        # The noise takes the place of the intervals, which cover only one of the two runs.
        cells = _format_cells(gate, shows_intervals=not has_noise)
        verdict = StyledText("pass", "green") if gate["passed"] else StyledText("FAIL", "bold red")
        cells += [""] * (len(headers) - len(cells))
        table.add_row(verdict, escape_control_chars(gate["metric"]), *cells)
    return table


def _format_cells(gate: GateOutcome, *, shows_intervals: bool) -> list[str]:
    def add_interval(text: str, ci95: Sequence[float | None] | None) -> str:
        return f"{text}\n{format_ci(ci95)}" if shows_intervals and ci95 else text

    value, threshold = _format_value_and_threshold(gate)
    cells = [add_interval(value, gate["ci95"]), f"{gate['operator']} {threshold}"]
    if gate["kind"] == "baseline":
        cells.append(add_interval(format_value(gate["baseline"]), gate["baseline_ci95"]))
        cells.append(format_change(gate["value"], gate["baseline"]).replace(" ", "\n"))
    if "detectable_drop" in gate:
        cells.append(_format_detectable_drop(gate).replace(" ", "\n"))
    return cells


def _format_detectable_drop(gate: GateOutcome) -> str:
    """Format the drop with its percentage of the baseline. Without noise, any drop fails."""
    drop = gate["detectable_drop"]
    if drop == 0:
        return "any"
    if drop is None or not gate["baseline"]:
        return format_value(drop)
    return f"{format_value(drop)} ({drop / abs(gate['baseline']):.1%})"


def _format_value_and_threshold(gate: GateOutcome) -> tuple[str, str]:
    value = gate["value"]
    threshold = gate["threshold"]
    if value is None or threshold is None:
        return format_value(value), format_value(threshold)
    return format_distinct(value, threshold)


def describe_failures(gates: Sequence[GateOutcome]) -> str:
    """Describe the failed gates in one line, or return "" if all passed."""
    failures = [f"{gate['metric']}: {gate['reason']}" for gate in gates if not gate["passed"]]
    if not failures:
        return ""
    listed = format_truncated_list(failures, MAX_LISTED_FAILURES, "; ")
    return f"{len(failures)} of {format_count(len(gates), 'gate')} failed: {listed}"


def to_junit(suite_name: str, gates: Sequence[GateOutcome], error: str = "") -> bytes:
    """Format gates as a JUnit XML report with one test case each.

    Args:
        suite_name: Name of the test suite, and class name of its test cases.
        gates: The evaluated gates.
        error: Why the check could not be made, which is reported as an erroneous test case.
    """
    counts = {
        "tests": len(gates) + bool(error),
        "failures": sum(not gate["passed"] for gate in gates),
        "errors": int(bool(error)),
    }
    root = ET.Element("testsuites", {key: str(count) for key, count in counts.items()})
    suite = _add_element(root, "testsuite", {"name": suite_name, **counts, "skipped": 0, "time": 0})
    for gate in gates:
        # The names do not contain measured values, so that CI systems can track them over time.
        name = f"{gate['metric']} vs. baseline"
        if gate["kind"] == "threshold":
            name = f"{gate['metric']} {gate['operator']} {gate['threshold']!r}"
        case = _add_element(suite, "testcase", {"name": name, "classname": suite_name, "time": 0})
        details = _describe_gate(gate)
        if not gate["passed"]:
            _add_element(case, "failure", {"message": gate["reason"], "type": "gate"}, details)
        _add_element(case, "system-out", {}, details)
    if error:
        case = _add_element(suite, "testcase", {"name": "check", "classname": suite_name})
        _add_element(case, "error", {"message": error, "type": "usage"}, error)
    _escape_tree(root)
    ET.indent(root)
    xml: bytes = ET.tostring(root, encoding="utf-8", xml_declaration=True)
    return xml + b"\n"


def discard_junit_report(path: object) -> None:
    """Remove a JUnit report, so that CI cannot publish it as the result of a check that failed.

    Any other file is left alone.
    """
    if not isinstance(path, str | os.PathLike):
        return
    with contextlib.suppress(OSError, ValueError):
        if (file := Path(path).resolve()).is_file():
            with file.open("rb") as stream:
                is_report = re.match(rb"\s*(<\?xml[^>]*>\s*)?<testsuite", stream.read(1_024))
            if is_report:
                file.unlink()


def _describe_gate(gate: GateOutcome) -> str:
    value, threshold = _format_value_and_threshold(gate)
    parts = [f"value {value} {format_ci(gate['ci95'])}", f"required {gate['operator']} {threshold}"]
    if gate["kind"] == "baseline":
        parts.append(
            f"baseline {format_value(gate['baseline'])} {format_ci(gate['baseline_ci95'])}"
        )
    if "detectable_drop" in gate:
        parts.append(f"detectable drop {_format_detectable_drop(gate)}")
    return "; ".join(part.strip() for part in parts)


def _add_element(
    parent: ET.Element, tag: str, attributes: Mapping[str, Any], text: str = ""
) -> ET.Element:
    element = ET.SubElement(parent, tag, {key: str(value) for key, value in attributes.items()})
    element.text = text
    return element


def _escape_tree(root: ET.Element) -> None:
    """Hide private names, and escape the characters that XML 1.0 never allows."""
    hide_private = make_private_filter()

    def escape(text: str) -> str:
        return escape_control_chars(hide_private(text)).translate(_INVALID_XML_CHARS)

    for element in root.iter():
        element.attrib = {key: escape(value) for key, value in element.attrib.items()}
        element.text = escape(element.text or "") or None
