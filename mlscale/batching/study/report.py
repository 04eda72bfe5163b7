"""HTML report of `mlscale batch study`: loss curves, batch size schedules and a summary table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from mlscale.core.comparison import format_verdict
from mlscale.core.figures import add_legend, render_figure
from mlscale.core.report.blocks import (
    Column,
    FigureBlock,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.build import build_report, write_html_report
from mlscale.core.report.numbers import format_fixed, format_summary_interval
from mlscale.core.sweep_report import plot_mean_curve, use_compact_ticks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.figure import Figure

    from mlscale.batching.study.results import MethodSummaryRow
    from mlscale.core.results import Result
    from mlscale.core.runs import Run

TrainingCurveKey = Literal["step", "steps", "batch", "test_loss"]
PANEL_AXES: tuple[tuple[TrainingCurveKey, TrainingCurveKey], ...] = (
    ("step", "test_loss"),
    ("steps", "test_loss"),
    ("step", "batch"),
)
AXIS_LABELS = {
    "step": "training samples",
    "steps": "optimizer steps",
    "test_loss": "test loss (nats)",
    "batch": "batch size",
}


def write_report(run: Run, result: Result) -> None:
    """Plot the training curves and write `report.html` to the run directory."""
    rows, protocol = result.tables["contenders"], result.protocol
    svg = render_figure(
        run, "contenders", lambda figure: plot_training_curves(figure, rows), height_in=3.4
    )
    caption = "Means over seeds, with each method at its best learning rate."
    block = FigureBlock(svg=svg, caption=caption, alt="Test loss and batch size during training")
    cards = tuple(
        MetricCard(
            name=row["contender"],
            value=format_fixed(row["test_loss"]["mean"], 3),
            interval=format_summary_interval(row["test_loss"], 3),
            unit="test loss (nats)",
        )
        for row in rows
    )
    sections = (
        Section("Training curves", (block,)),
        Section(
            "Findings",
            (KeyValueList(result.tables["found"]), build_methods_table(rows)),
            export_name="contenders",
        ),
        Section("Protocol", (KeyValueList.from_values(protocol),)),
    )
    title = f"Adaptive and fixed batch sizes on {protocol['task']}"
    write_html_report(run, build_report(run, result, title=title, cards=cards, sections=sections))


def plot_training_curves(figure: Figure, rows: Sequence[MethodSummaryRow]) -> None:
    """Plot the test loss against samples and steps, and the batch size against samples."""
    for axes, (x, y) in zip(figure.subplots(1, len(PANEL_AXES)), PANEL_AXES, strict=True):
        lines = [
            plot_mean_curve(axes, series, row["contender"], row["curve"][x], row["curve"][y])
            for series, row in enumerate(rows)
        ]
        axes.set(xlabel=AXIS_LABELS[x], ylabel=AXIS_LABELS[y])
        if y == "batch":
            axes.set_yscale("log", base=2)
        if x == "steps":
            axes.set_xscale("log")
        use_compact_ticks(axes.xaxis, axes.yaxis)
    add_legend(figure, lines)


def build_methods_table(rows: Sequence[MethodSummaryRow]) -> SortableTable:
    """Build the table with one row per fixed batch size or controller."""
    return SortableTable(
        caption="Each method at its best learning rate. The target is the final loss of the best "
        "fixed batch size plus the tolerance; cells are empty if it was never reached. Times are "
        "projected.",
        columns=(
            Column("method", short="method"),
            Column("learning rate", "magnitude", 2, short="lr"),
            Column("seeds", "number", 0),
            Column("test loss", "number", 3, short="loss"),
            Column("95% CI", short="95% CI"),
            Column("accuracy (%)", "percent", 1, short="acc. %"),
            Column("mean batch size", "number", 0, short="batch"),
            Column("steps", "number", 0, short="steps"),
            Column("steps to target", "number", 0, short="to target"),
            Column("samples to target", "number", 0),
            Column("loss vs. best fixed"),
            Column("time, 1 worker (s)", "number", 1),
            Column("time, 8 workers (s)", "number", 1),
            Column("time, 64 workers (s)", "number", 1),
        ),
        rows=tuple(
            (
                row["contender"],
                row["lr"],
                len(row["seeds"]),
                row["test_loss"]["mean"],
                format_summary_interval(row["test_loss"], 3),
                row["accuracy"]["mean"],
                row["mean_batch"],
                row["steps"],
                row["steps_to_quality"],
                row["samples_to_quality"],
                format_verdict(row["verdict"]),
                *row["projected_s"].values(),
            )
            for row in rows
        ),
    )
