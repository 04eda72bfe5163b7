"""`mlscale runs compare`: the curves of several runs in one figure, and how the runs differ."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.metrics_log import read_records
from mlscale.core.report.blocks import Column, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.curves import axis_of, curves_block, curves_of
from mlscale.core.results import Result
from mlscale.core.stored_runs import read_run

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.report.curves import Curve
    from mlscale.core.runs import Run
    from mlscale.core.stored_runs import StoredRun

PARTS = {"settings": "Settings that differ", "metrics": "Results"}
"""What is compared, by its key in the table `runs`."""


def compare_runs(run: Run, paths: Sequence[Path], over: str | None) -> Result:
    """Return several runs side by side, and write `report.html` with their curves.

    Args:
        run: Takes the report and notes.
        paths: Run directories, of one study or of several.
        over: What curves are drawn over; the first of `curves.AXES` that the runs have when None.

    Returns:
        With the table `runs`: run, study, status, the settings that differ and the metrics of each.

    Raises:
        UserError: One is no run, or nothing was logged over that.
    """
    stored = [read_run(path) for path in paths]
    labels = _labels(paths)
    records = [read_records(path / "metrics.jsonl") for path in paths]
    axis = axis_of([record for own in records for record in own], over)
    if axis is None and over is not None:
        logged = dict.fromkeys(name for own in records for record in own for name in record)
        raise UserError(f"these runs log no {over!r}", f"they log {', '.join(logged) or 'nothing'}")
    curves: dict[str, list[Curve]] = {}
    if axis is None:
        run.note("these runs logged nothing over steps or epochs: there are no curves")
    else:
        for label, own in zip(labels, records, strict=True):
            for name, lines in curves_of(own, axis, label=label).items():
                curves.setdefault(name, []).extend(lines)
        shared = {name: lines for name, lines in curves.items() if _num_runs(lines, labels) > 1}
        curves = shared or curves
    rows = _rows(stored, labels)
    result = Result(study=run.study, protocol={"over": axis}, tables={"runs": rows})
    _write_report(run, result, curves, axis or "")
    return result


def _num_runs(lines: Sequence[Curve], labels: Sequence[str]) -> int:
    """Return how many runs have a line; lines of a grid have more words after the run's name."""
    return sum(
        any(f"{line.label}, ".startswith(f"{label}, ") for line in lines) for label in labels
    )


def _labels(paths: Sequence[Path]) -> list[str]:
    """Return the names of the directories, or their paths where two have one name."""
    names = [path.resolve().name for path in paths]
    return names if len(set(names)) == len(names) else [str(path) for path in paths]


def _rows(stored: Sequence[StoredRun], labels: Sequence[str]) -> list[dict[str, Any]]:
    configs = [_flat(one.config) for one in stored]
    common = [name for name in configs[0] if all(name in one for one in configs)]
    differing = [name for name in common if len({repr(one[name]) for one in configs}) > 1]
    return [
        {
            "run": label,
            "path": str(one.path),
            "study": one.study,
            "status": one.status,
            "settings": {name: config[name] for name in differing},
            "metrics": {name: metric["value"] for name, metric in one.result["metrics"].items()},
        }
        for one, label, config in zip(stored, labels, configs, strict=True)
    ]


def _flat(config: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return settings by name, those of a nested configuration with dots, as flags have them."""
    found: dict[str, Any] = {}
    for name, value in config.items():
        if isinstance(value, dict):
            found |= _flat(value, f"{prefix}{name}.")
        else:
            found[f"{prefix}{name}"] = value
    return found


def _write_report(run: Run, result: Result, curves: Mapping[str, list[Curve]], axis: str) -> None:
    sections = []
    if curves:
        sections.append(Section("Curves", (curves_block(run, curves, axis),)))
    rows = result.tables["runs"]
    for part, title in PARTS.items():
        table = table_by_run(rows, part)
        if table.rows:
            sections.append(Section(title, (table,)))
    title = f"{len(rows)} runs compared"
    write_page(run, report_on(run, result, title=title, sections=tuple(sections)))


def table_by_run(rows: Sequence[Mapping[str, Any]], part: str) -> SortableTable:
    """Return what runs have of settings or results: a row for each, a column for each run."""
    kind: Any = "text" if part == "settings" else "mixed"
    show = _in_words if part == "settings" else lambda number: number
    names = dict.fromkeys(name for row in rows for name in row[part])
    return SortableTable(
        caption=f"{PARTS[part]}, by run",
        columns=(
            Column("name", "long", short="name"),
            *(
                Column(row["run"], kind, short=f"run {number}")
                for number, row in enumerate(rows, start=1)
            ),
        ),
        rows=tuple((name, *(show(row[part].get(name)) for row in rows)) for name in names),
    )


def _in_words(value: Any) -> str | None:
    """Return a setting as text: a learning rate keeps all its digits."""
    if isinstance(value, list):
        return ", ".join(map(str, value))
    return value if value is None else str(value)
