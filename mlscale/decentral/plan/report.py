"""The communication cost table and the HTML report of `mlscale decentral plan`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column, KeyValueList, Section, SortableTable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.decentral.plan.outer_sync import OuterSyncRow
    from mlscale.decentral.rows import CommunicationCostRow

COST_COLUMNS = {
    "graph": Column("graph", short="graph"),
    "sends": Column(
        "model copies", "magnitude", 3, "Mean model copies sent per rank and step", "copies"
    ),
    "megabytes": Column("MB per step", "magnitude", 4, "Mean data sent per rank and step", "MB"),
    "bytes_ratio": Column(
        "% of all-reduce", "percent", 0, "Bytes sent, relative to all-reduce", "% all-reduce"
    ),
    "ms": Column(
        "communication (ms)", "magnitude", 4, "Communication time of the busiest rank", "comm ms"
    ),
    "faster_from_us": Column(
        "break-even latency (us)",
        "magnitude",
        4,
        "Latency above which the topology is faster than all-reduce",
        "break-even us",
    ),
    "step_ms": Column("step (ms)", "magnitude", 4, "Compute plus communication", "step ms"),
    "overlapped_ms": Column(
        "overlapped step (ms)", "magnitude", 4, "Maximum of compute and communication", "overlap ms"
    ),
}
OUTER_SYNC_COLUMNS = {
    "options": Column("options of local and diloco", short="local, diloco"),
    "megabytes": Column("MB per round", "magnitude", 4, "Data sent per rank and round", "MB"),
    "sync_ms": Column("communication (ms)", "magnitude", 4, short="comm ms"),
    "round_ms": Column("round (ms)", "magnitude", 4, short="round ms"),
    "waiting": Column("waiting (%)", "percent", 0, "Time that a fast replica waits", "waiting %"),
    "throughput": Column(
        "throughput (%)", "percent", 0, "Relative to the sum of the speeds", "throughput %"
    ),
}


def _format_sync_options(row: OuterSyncRow) -> str:
    options: list[str] = [row["dtype"]]
    if row["overlap"]:
        options.append("overlap")
    if row["timed"]:
        options.append("timed")
    return ", ".join(options)


def build_outer_sync_table(rows: Sequence[OuterSyncRow]) -> SortableTable:
    """Build the table of the options of local and diloco from the rows of one world size."""
    cells: list[dict[str, Any]] = [
        {
            **row,
            "options": _format_sync_options(row),
            "megabytes": row["bytes"] / 1e6,
        }
        for row in rows
    ]
    present = [name for name in OUTER_SYNC_COLUMNS if cells[0][name] is not None]
    return SortableTable(
        caption="Predicted cost per round with --sync-dtype, --overlap-sync and --round-seconds.",
        columns=tuple(OUTER_SYNC_COLUMNS[name] for name in present),
        rows=tuple(tuple(row[name] for name in present) for row in cells),
    )


def build_cost_table(rows: Sequence[CommunicationCostRow]) -> SortableTable:
    """Build the communication cost table from the result rows of one world size."""
    cells: list[dict[str, Any]] = [{**row, "megabytes": row["bytes"] / 1e6} for row in rows]
    present = [name for name in COST_COLUMNS if any(row[name] is not None for row in cells)]
    return SortableTable(
        caption="Predicted cost per step of each topology and of all-reduce, fastest first.",
        columns=tuple(COST_COLUMNS[name] for name in present),
        rows=tuple(tuple(row[name] for name in present) for row in cells),
    )


def write_report(run: Run, result: Result) -> None:
    """Write `report.html` to the run directory."""
    from mlscale.core.report.build import (  # deferred: terminal output needs no templates
        build_report,
        write_html_report,
    )

    sections = []
    for entry in result.tables["verdict"]:
        plan_rows, sync_rows = (
            [row for row in result.tables.get(name, []) if row["n"] == entry["n"]]
            for name in ("plan", "outer_sync")
        )
        summary = KeyValueList({"Summary": " ".join(entry["sentences"])})
        sync_tables = [build_outer_sync_table(sync_rows)] if sync_rows else []
        tables = [build_cost_table(plan_rows), *sync_tables]
        sections.append(Section(f"n = {entry['n']}", (summary, *tables)))
    write_html_report(
        run,
        build_report(run, result, title="Communication cost per step", sections=tuple(sections)),
    )
