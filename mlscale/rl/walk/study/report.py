"""The page of the study: learning curves and a table, one line for each number of robots."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.figures import add_legend, draw, look
from mlscale.core.report.blocks import Card, Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import compact, fixed, interval_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

    Rows = Sequence[Mapping[str, Any]]


def write_report(run: Run, result: Result) -> None:
    """Draw the figure and write `report.html` into the run's directory."""
    rows = result.tables["splits"]
    svg = draw(run, "splits", lambda figure: paint(figure, rows), height_in=3.4)
    caption = (
        "Tracking while exploring. Left: mean over seeds. Right: at the end, a dot for each seed."
    )
    block = FigureBlock(svg=svg, caption=caption, alt="Tracking by steps and by number of robots")
    cards = tuple(
        Card(
            name=f"{row['robots']:,} robots x {row['steps']} steps",
            value=fixed(row["exploring"]["mean"]),
            interval=interval_of(row["exploring"]),
            unit="tracking, of 1",
        )
        for row in rows
    )
    sections = (
        Section("Robots or steps", (block, splits_table(rows))),
        Section("Conditions", (Facts.of(result.protocol),)),
    )
    title = f"{result.protocol['batch']:,} samples from few robots or many"
    write_page(run, report_on(run, result, title=title, cards=cards, sections=sections))


def paint(figure: Figure, rows: Rows) -> None:
    """Paint learning curves, and the outcome by number of robots."""
    left, right = figure.subplots(1, 2)
    handles = []
    for k, row in enumerate(rows):
        style, name = look(k), f"{row['robots']:,} x {row['steps']}"
        curve, values = row["curve"], row["exploring"]["values"]
        handles += left.plot(
            curve["step"], curve["tracking"], color=style.color, linestyle=style.dashes, label=name
        )
        right.scatter([row["steps"]] * len(values), values, color=style.color, marker=style.marker)
    left.xaxis.set_major_formatter(lambda value, _: compact(value))
    left.set(xlabel="steps of all robots", ylabel="tracking", ylim=(0, 1))
    right.set(xlabel="steps of each robot between updates", ylim=(0, 1.02), xscale="log")
    right.set_xticks([row["steps"] for row in rows], [str(row["steps"]) for row in rows])
    right.minorticks_off()
    add_legend(figure, handles)


def splits_table(rows: Rows) -> SortableTable:
    """Return a line for each number of robots."""
    return SortableTable(
        caption="The same batch shared out. Falls: share of robots that fall within 10 s, without "
        "noise on actions.",
        columns=(
            Column("robots", "number", 0, short="robots"),
            Column("steps of each", "number", 0, short="steps"),
            Column("seeds", "number", 0, short="seeds"),
            Column("tracking", "number", 3, short="tracking"),
            Column("95 % from", "number", 3, short="95 % from"),
            Column("95 % to", "number", 3, short="95 % to"),
            Column("against the best", short="against the best"),
            Column("tracking without noise", "number", 3),
            Column("falls, %", "percent", 1, short="falls, %"),
            Column("CPU seconds", "number", 0),
        ),
        rows=tuple(
            (
                row["robots"],
                row["steps"],
                len(row["seeds"]),
                row["exploring"]["mean"],
                *(row["exploring"]["ci95"] or (None, None)),
                row["verdict"],
                row["final_tracking"]["mean"],
                row["fell"]["mean"],
                row["cpu_s"]["mean"],
            )
            for row in rows
        ),
    )
