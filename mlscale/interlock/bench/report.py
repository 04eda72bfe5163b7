"""The page of the benchmark: is it worth leaving 1F1B for this number of stages?"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.figures import add_legend, draw, look, short
from mlscale.core.report.blocks import Card, Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.build import report_on, write_page
from mlscale.core.report.numbers import fixed, interval_of, significant

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

    Rows = Sequence[Mapping[str, Any]]


WIDE = 5
"""Largest loss over the smallest from which on powers of ten make good ticks."""


def write_report(run: Run, result: Result) -> None:
    """Draw the figure and write `report.html` into the run's directory."""
    rows, protocol = result.tables["strategies"], result.protocol
    svg = draw(run, "strategies", lambda figure: paint(figure, rows), height_in=3.4)
    caption = (
        "Left: accuracy at the end with 95% t-intervals over seeds, against the speed predicted. "
        "Right: mean loss on the test examples."
    )
    block = FigureBlock(svg=svg, caption=caption, alt="Accuracy by speed, and loss by epoch")
    cards = tuple(
        Card(
            name=row["strategy"],
            value=f"{fixed(100 * row['accuracy']['mean'], 1)} %",
            interval=interval_of(row["accuracy"], 1, 100),
            unit=f"{fixed(row['speedup'])} times 1F1B's speed",
        )
        for row in rows
    )
    sections = (
        Section(
            "Is it worth leaving 1F1B?",
            (Facts({"in short": result.tables["answer"], **result.tables["found"]}),),
        ),
        Section("Strategies", (block, strategies_table(rows))),
        Section("Memory and messages", (costs_table(result.tables["costs"]),)),
        Section("Conditions", (Facts.of(protocol),)),
    )
    title = f"{protocol['stages']} stages, {protocol['task']}"
    write_page(run, report_on(run, result, title=title, cards=cards, sections=sections))


def paint(figure: Figure, rows: Rows) -> None:
    """Paint quality against speed, and the loss over epochs."""
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    left, right = figure.subplots(1, 2)
    handles = []
    for k, row in enumerate(rows):
        style, found = look(k), row["accuracy"]
        low, high = found["ci95"] or (found["mean"], found["mean"])
        left.vlines(row["speedup"], 100 * low, 100 * high, color=style.color)
        left.plot(row["speedup"], 100 * found["mean"], color=style.color, marker=style.marker)
        handles += right.plot(
            range(1, len(row["curve"]) + 1),
            row["curve"],
            color=style.color,
            linestyle=style.dashes,
            label=short(row["strategy"]),
        )
    left.set(xlabel="times as fast as 1F1B, predicted", ylabel="accuracy, %")
    right.set(xlabel="epoch", ylabel="test loss, nats", yscale="log")
    losses = [loss for row in rows for loss in row["curve"]]
    is_wide = max(losses) > WIDE * min(losses)
    right.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)) if is_wide else MaxNLocator(5))
    right.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
    right.yaxis.set_minor_formatter(NullFormatter())
    add_legend(figure, handles)


def strategies_table(rows: Rows) -> SortableTable:
    """Return a line for each strategy."""
    return SortableTable(
        caption="Each at the best of the same learning rates; accuracy against that of end-to-end "
        "training, seed by seed.",
        columns=(
            Column("strategy", short="strategy"),
            Column("learning rate", "magnitude", 2, short="lr"),
            Column("seeds", "number", 0),
            Column("accuracy, %", "percent", 1, short="accuracy, %"),
            Column("95 % interval", short="95 %"),
            Column("test loss", "number", 3, short="loss"),
            Column("against end to end", short="is"),
            Column("speed over 1F1B", "number", 2, short="speed"),
        ),
        rows=tuple(
            (
                row["strategy"],
                row["lr"],
                len(row["seeds"]),
                row["accuracy"]["mean"],
                interval_of(row["accuracy"], 1, 100),
                row["test_loss"]["mean"],
                row.get("noninferiority") or row.get("verdict"),
                row["speedup"],
            )
            for row in rows
        ),
    )


def costs_table(rows: Rows) -> SortableTable:
    """Return what each strategy keeps in every stage, and sends over every hop."""

    def megabytes(values: Sequence[int]) -> str:
        return ", ".join(significant(value / 1e6) for value in values)

    return SortableTable(
        caption="Activations that a stage keeps for backward passes, at most at a time, and what "
        "two stages send each other for a batch: measured, from the first stage to the last. End "
        "to end as in 1F1B; checkpointed, layers keep their inputs and are computed twice.",
        columns=(
            Column("strategy", short="strategy"),
            Column("speed over 1F1B", "number", 2),
            Column("busy, %", "percent", 0, help="time that stages compute", short="busy, %"),
            Column("most kept, MB", "magnitude", short="most kept in a stage, MB"),
            Column("kept by stage, MB"),
            Column("most sent, MB", "magnitude", short="sent over a hop, MB"),
            Column("sent by hop, MB"),
        ),
        rows=tuple(
            (
                row["strategy"],
                row["speedup"],
                row.get("busy"),
                max(row["activation_bytes"]) / 1e6,
                megabytes(row["activation_bytes"]),
                max(row["hop_bytes"]) / 1e6,
                megabytes(row["hop_bytes"]),
            )
            for row in rows
        ),
    )
