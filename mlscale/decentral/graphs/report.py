"""The topology properties table and the HTML report of `mlscale decentral graphs`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.report.blocks import Column, FigureBlock, KeyValueList, Section, SortableTable
from mlscale.decentral.rows import GraphPropertiesRow, get_row_value

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run

PROPERTY_COLUMNS = {
    "graph": Column("graph", short="graph"),
    "n": Column("n", "number", 0),
    "degree": Column("degree", "number", 0, short="degree"),
    "gap": Column("spectral gap", "magnitude", 4, short="gap"),
    "rounds": Column("rounds to consensus", "number", 0, short="rounds"),
    "disagreement": Column(
        "consensus distance (disagreement)", "magnitude", 4, short="disagreement"
    ),
    "effective_neighbors": Column("effective neighbors", "magnitude", 4, short="effective"),
    "symmetric": Column("symmetric", "yes_no", short="symmetric"),
    "exact_after": Column("exact after", "number", 0, short="exact"),
}


def build_properties_table(rows: Sequence[GraphPropertiesRow]) -> SortableTable:
    """Build the table of topology properties from the result's "graphs" rows."""
    return SortableTable(
        caption="Mixing properties of each topology, by number of ranks.",
        columns=tuple(PROPERTY_COLUMNS.values()),
        rows=tuple(tuple(get_row_value(row, name) for name in PROPERTY_COLUMNS) for row in rows),
    )


def write_report(run: Run, result: Result, plots: Mapping[str, str]) -> None:
    """Write `report.html` to the run directory."""
    from mlscale.core.report.build import (  # deferred: terminal output needs no templates
        build_report,
        write_html_report,
    )

    graphs = Section(
        "Mixing properties",
        (build_properties_table(result.tables["graphs"]), KeyValueList(result.protocol)),
        "graphs",
    )
    figures = tuple(FigureBlock(svg=svg, caption=title, alt=title) for title, svg in plots.items())
    sections = (graphs, Section("Topology plots", figures))
    write_html_report(
        run, build_report(run, result, title="Communication topologies", sections=sections)
    )
