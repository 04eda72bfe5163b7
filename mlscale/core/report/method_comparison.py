"""The report outline, table fields and terminal layout of studies that compare training methods.

This module does not import NumPy, so that stored results display quickly.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from mlscale.core.report.answers import NEXT_TOKEN_ACCURACY
from mlscale.core.report.blocks import (
    Column,
    FigureBlock,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.figures import get_series_style, render_figure, truncate_label
from mlscale.core.report.numbers import format_interval
from mlscale.core.report.summary import short_table, to_plain_text
from mlscale.core.report.tables import build_table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    from mlscale.core.report.blocks import ReportBlock
    from mlscale.core.report.summary import SummaryBlock
    from mlscale.core.report.tables import Field, Row
    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run

ACCURACY_COLUMN = Column("accuracy (%)", "percent", 1, short="acc. %")
LEARNING_RATE_FIELD: Field = (Column("learning rate", "magnitude", 2, short="lr"), "lr")
SEEDS_FIELD: Field = (Column("seeds", "number", 0), lambda row: len(row["seeds"]))


def name_accuracy_column(column: Column, accuracy: str) -> Column:
    """Rename an accuracy column, given what `name_accuracy` calls the metric."""
    if accuracy != NEXT_TOKEN_ACCURACY:
        return column
    return replace(
        column,
        name=column.name.replace("accuracy", accuracy),
        help=column.help.replace("accuracy", accuracy),
        short=column.short and "next-token\nacc. %",  # on one line, tables exceed 80 columns
    )


def write_comparison_report(
    run: Run,
    result: Result,
    *,
    title: str,
    cards: Iterable[MetricCard],
    findings: Iterable[Section],
    evidence: Iterable[Section],
) -> None:
    """Write `report.html`: the cards, the findings, their figures and tables, and the protocol.

    Empty tables and lists are omitted, and so are sections that have no other content.
    """
    from mlscale.core.report.build import build_report, write_html_report

    protocol = Section("Protocol", (KeyValueList.from_values(result.protocol),))
    sections = tuple(
        replace(section, blocks=blocks)
        for section in (*findings, *evidence, protocol)
        if (blocks := tuple(block for block in section.blocks if _has_content(block)))
    )
    report = build_report(run, result, title=title, cards=tuple(cards), sections=sections)
    write_html_report(run, report)


def _has_content(block: ReportBlock) -> bool:
    if isinstance(block, SortableTable):
        return bool(block.rows)
    return not isinstance(block, KeyValueList) or bool(block.entries)


def make_mean_card(
    name: str,
    summary: Row,
    column: Column,
    *,
    unit: str = "",
    n: str = "",
    lower_is_better: bool = False,
) -> MetricCard:
    """Create the card with a mean over seeds and its 95% CI, in the format of `column`."""
    value = column.show(summary["mean"]) + ("%" if column.kind == "percent" else "")
    interval = format_interval(summary["ci95"], column.show)
    return MetricCard(
        name=name, value=value, interval=interval, unit=unit, n=n, lower_is_better=lower_is_better
    )


def build_task_metrics_table(
    caption: str, rows: Sequence[Row], id_fields: Sequence[Field], key: str
) -> SortableTable:
    """Build a table with a column per metric under `key`. It has no rows if there is no metric."""
    names = dict.fromkeys(name for row in rows for name in row.get(key, {}))

    def make_field(name: str) -> Field:
        return Column(name, "magnitude", 4, short=name), lambda row: row.get(key, {}).get(name)

    return build_table(caption, rows if names else (), [*id_fields, *map(make_field, names)])


def build_figure_block(
    run: Run,
    name: str,
    plot: Callable[[Figure], None],
    *,
    caption: str,
    alt: str,
    height_in: float = 3.4,
) -> FigureBlock:
    """Render a figure, save it as `figures/NAME.*` and return its report block."""
    svg = render_figure(run, name, plot, height_in=height_in)
    return FigureBlock(svg=svg, caption=caption, alt=alt)


def plot_mean_with_ci(
    axes: Axes, series: int, label: str, x: float, summary: Row, factor: float = 1.0
) -> Line2D:
    """Plot a mean over seeds and its 95% CI at `x`, times `factor`. Return the legend handle."""
    style = get_series_style(series)
    if summary["ci95"]:
        low, high = summary["ci95"]
        axes.vlines(x, factor * low, factor * high, color=style.color, linewidth=1.2)
    (marker,) = axes.plot(
        x, factor * summary["mean"], style.marker, color=style.color, label=truncate_label(label)
    )
    return marker


def summarize_tables(*tables: SortableTable) -> Iterator[SummaryBlock]:
    """Yield the terminal form of the tables that have rows, with blank lines between them."""
    for index, table in enumerate(table for table in tables if table.rows):
        if index:
            yield ""
        yield short_table(table)


def summarize_findings(findings: Mapping[str, str]) -> Iterator[SummaryBlock]:
    """Yield one paragraph per finding, prefixed with its name."""
    for name, sentence in findings.items():
        yield to_plain_text(f"{name}: {sentence}")
