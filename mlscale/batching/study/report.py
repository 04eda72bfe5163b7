"""HTML report of `mlscale batch study`: loss curves, batch size schedules and a summary table."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Literal

from mlscale.batching.study.results import make_study_loss_column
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
from mlscale.core.report.numbers import format_interval, format_magnitude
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
    "batch": "batch size",
}
LOG_AXIS_LOSS_RATIO = 100
"""Ratio of the highest to the lowest test loss from which losses are plotted on a log scale."""


def write_report(run: Run, result: Result, loss_unit: str) -> None:
    """Plot the training curves and write `report.html` to the run directory."""
    rows, protocol = result.tables["contenders"], result.protocol
    loss_label = "test loss (nats)" if loss_unit == "nats" else "test loss"
    show_loss = make_study_loss_column(rows).show
    svg = render_figure(
        run,
        "contenders",
        lambda figure: plot_training_curves(figure, rows, loss_label),
        height_in=3.4,
    )
    caption = (
        "Means over seeds, with each method at its best learning rate. "
        "The last batch contains only the remaining samples."
    )
    block = FigureBlock(svg=svg, caption=caption, alt="Test loss and batch size during training")
    cards = tuple(
        MetricCard(
            name=row["contender"],
            value=show_loss(row["test_loss"]["mean"]),
            interval=format_interval(row["test_loss"]["ci95"], show_loss),
            unit=loss_label,
        )
        for row in rows
    )
    sections = [
        Section("Training curves", (block,)),
        Section(
            "Findings",
            (KeyValueList(result.tables["found"]), build_methods_table(rows)),
            export_name="contenders",
        ),
    ]
    if "metrics" in rows[0]:
        table = build_custom_metrics_table(rows)
        sections.append(Section("Custom test metrics", (table,), export_name="metrics"))
    sections.append(Section("Protocol", (KeyValueList.from_values(protocol),)))
    title = f"Adaptive and fixed batch sizes on {protocol['task']}"
    write_html_report(
        run, build_report(run, result, title=title, cards=cards, sections=tuple(sections))
    )


def plot_training_curves(figure: Figure, rows: Sequence[MethodSummaryRow], loss_label: str) -> None:
    """Plot the test loss against samples and steps, and the batch size against samples."""
    losses = [loss for row in rows for loss in row["curve"]["test_loss"]]
    for axes, (x, y) in zip(figure.subplots(1, len(PANEL_AXES)), PANEL_AXES, strict=True):
        lines = [
            plot_mean_curve(axes, series, row["contender"], row["curve"][x], row["curve"][y])
            for series, row in enumerate(rows)
        ]
        axes.set(xlabel=AXIS_LABELS[x], ylabel=AXIS_LABELS.get(y, loss_label))
        if y == "batch":
            axes.set_yscale("log", base=2)
            use_compact_ticks(axes.yaxis)
        elif 0 < LOG_AXIS_LOSS_RATIO * min(losses) < max(losses):
            axes.set_yscale("log")
        if x == "steps":
            axes.set_xscale("log")
        use_compact_ticks(axes.xaxis)
    add_legend(figure, lines)


def build_methods_table(rows: Sequence[MethodSummaryRow]) -> SortableTable:
    """Build the table with one row per fixed batch size or controller."""
    loss = make_study_loss_column(rows)
    accuracy = [Column("accuracy (%)", "percent", 1, short="acc. %")] * ("accuracy" in rows[0])
    is_wide = bool(accuracy) and loss.kind == "magnitude"
    return SortableTable(
        caption="Each method at its best learning rate. The target is the final loss of the best "
        "fixed batch size plus the tolerance; cells are empty if it was never reached. Times are "
        "projected.",
        columns=(
            Column("method", short="method"),
            Column("learning rate", "magnitude", 2, short="lr"),
            Column("seeds", "number", 0),
            loss,
            Column("95% CI", short="95% CI"),
            *accuracy,
            Column("mean batch size", "number", 0, short="" if is_wide else "batch"),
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
                format_interval(row["test_loss"]["ci95"], loss.show),
                *([row["accuracy"]["mean"]] if accuracy else []),
                row["mean_batch"],
                row["steps"],
                row.get("steps_to_quality"),
                row.get("samples_to_quality"),
                format_verdict(row["verdict"]) if "verdict" in row else None,
                *(row.get("projected_s", {}).get(workers) for workers in row["rounds"]),
            )
            for row in rows
        ),
    )


def build_custom_metrics_table(rows: Sequence[MethodSummaryRow]) -> SortableTable:
    """Build the table of the user's metrics, with one row per metric and method."""
    return SortableTable(
        caption="Final test metrics as means over seeds, at the learning rates above.",
        columns=(
            Column("method", short="method"),
            Column("metric", short="metric"),
            Column("mean", "magnitude", 4, short="mean"),
            Column("95% CI", short="95% CI"),
        ),
        rows=tuple(
            (
                row["contender"],
                key,
                summary["mean"] if summary else None,
                format_interval(
                    summary["ci95"] if summary else None, partial(format_magnitude, digits=4)
                ),
            )
            for key in rows[0]["metrics"]
            for row in rows
            for summary in [row["metrics"][key]]
        ),
    )
