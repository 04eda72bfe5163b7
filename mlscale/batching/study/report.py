"""The page of the study: loss over samples and steps, the batch over time, and a table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.figures import add_legend, draw, look, short
from mlscale.core.report.blocks import Card, Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import compact, fixed, interval_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

    Rows = Sequence[Mapping[str, Any]]

PANELS = (("step", "test_loss"), ("steps", "test_loss"), ("step", "batch"))
WORDS = {"step": "samples", "steps": "steps", "test_loss": "test loss, nats", "batch": "batch"}


def write_report(run: Run, result: Result) -> None:
    """Draw the figure and write `report.html` into the run's directory."""
    rows, protocol = result.tables["contenders"], result.protocol
    svg = draw(run, "contenders", lambda figure: paint(figure, rows), height_in=3.4)
    caption = "Means over seeds, each contender at its best learning rate."
    block = FigureBlock(svg=svg, caption=caption, alt="Loss over samples and steps; batches")
    cards = tuple(
        Card(
            name=row["contender"],
            value=fixed(row["test_loss"]["mean"], 3),
            interval=interval_of(row["test_loss"], 3),
            unit="nats",
        )
        for row in rows
    )
    sections = (
        Section("Found", (Facts(result.tables["found"]),)),
        Section("Contenders", (block, contenders_table(rows))),
        Section("Conditions", (Facts.of(protocol),)),
    )
    title = f"Batches by measurement: {protocol['task']}"
    write_page(run, report_on(run, result, title=title, cards=cards, sections=sections))


def paint(figure: Figure, rows: Rows) -> None:
    """Paint a panel for each pair of what was counted."""
    handles: list[Any] = []
    for axes, (x, y) in zip(figure.subplots(1, len(PANELS)), PANELS, strict=True):
        for k, row in enumerate(rows):
            curve, style = row["curve"], look(k)
            (line,) = axes.plot(
                curve[x],
                curve[y],
                color=style.color,
                linestyle=style.dashes,
                label=short(row["contender"]),
            )
            handles += [line] if y == "test_loss" and x == "step" else []
        axes.set(xlabel=WORDS[x], ylabel=WORDS[y])
        if y == "batch":
            axes.set_yscale("log", base=2)
        if x == "steps":
            axes.set_xscale("log")
        axes.xaxis.set_major_formatter(lambda value, _: compact(value))
        axes.yaxis.set_major_formatter(lambda value, _: compact(value))
    add_legend(figure, handles)


def contenders_table(rows: Rows) -> SortableTable:
    """Return a line for each contender."""
    return SortableTable(
        caption="Each at the best of the same learning rates. To quality: until the loss was down "
        "to that of the best fixed batch; missing where it never was. Seconds are projected.",
        columns=(
            Column("contender", short="contender"),
            Column("learning rate", "magnitude", 2, short="lr"),
            Column("seeds", "number", 0),
            Column("test loss", "number", 3, short="loss"),
            Column("95 % interval", short="95 %"),
            Column("accuracy, %", "percent", 1, short="acc., %"),
            Column("mean batch", "number", 0, short="batch"),
            Column("steps", "number", 0, short="steps"),
            Column("steps to quality", "number", 0, short="to quality"),
            Column("samples to quality", "number", 0),
            Column("loss against the best fixed", short="loss is"),
            Column("seconds, 1 worker", "number", 1),
            Column("8 workers", "number", 1),
            Column("64 workers", "number", 1),
        ),
        rows=tuple(
            (
                row["contender"],
                row["lr"],
                len(row["seeds"]),
                row["test_loss"]["mean"],
                interval_of(row["test_loss"], 3),
                row["accuracy"]["mean"],
                row["mean_batch"],
                row["steps"],
                row["steps_to_quality"],
                row["samples_to_quality"],
                row["verdict"],
                *row["projected_s"].values(),
            )
            for row in rows
        ),
    )
