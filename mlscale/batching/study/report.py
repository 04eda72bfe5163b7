"""HTML report of `mlscale batch study`: the loss against steps, curves and a summary table."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Literal

from mlscale.batching.study.results import FIXED_BATCH_NAME_PREFIX, make_study_loss_column
from mlscale.batching.study.tradeoff import describe_recommendation
from mlscale.core.report.blocks import (
    CodeSnippet,
    Column,
    FigureBlock,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.build import build_report, write_html_report
from mlscale.core.report.figures import add_legend, get_series_style, render_figure
from mlscale.core.report.numbers import format_interval, format_magnitude, format_mean_with_ci
from mlscale.core.statistics.comparison import format_verdict
from mlscale.core.sweeps.report import plot_mean_curve, use_compact_ticks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.figure import Figure

    from mlscale.batching.study.rows import MethodSummaryRow
    from mlscale.batching.study.tradeoff import Recommendation
    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run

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
        _build_recommendation_section(result.tables["recommendation"]),
        _build_tradeoff_section(run, rows, loss_label),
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


def _build_recommendation_section(choice: Recommendation | None) -> Section:
    summary = KeyValueList({"method": describe_recommendation(choice)})
    if choice is None:
        return Section("Recommendation", (summary,))
    caption = "Run this command from the directory in which you started the study."
    return Section(
        "Recommendation", (summary, CodeSnippet(caption=caption, text=choice["command"]))
    )


def _build_tradeoff_section(run: Run, rows: Sequence[MethodSummaryRow], loss_label: str) -> Section:
    svg = render_figure(
        run, "tradeoff", lambda figure: plot_tradeoff(figure, rows, loss_label), height_in=3.4
    )
    caption = (
        "Means with 95% t-intervals over seeds. The line joins the fixed batch sizes. A controller "
        "below it reaches a lower loss than a fixed batch size with as many steps."
    )
    figure = FigureBlock(svg=svg, caption=caption, alt="Final test loss against optimizer steps")
    table = build_nearest_fixed_table(rows)
    blocks = (figure, table) if table else (figure,)
    return Section("Loss against optimizer steps", blocks, export_name="nearest_fixed")


def plot_tradeoff(figure: Figure, rows: Sequence[MethodSummaryRow], loss_label: str) -> None:
    """Plot each method's final test loss against its number of optimizer steps."""
    axes = figure.subplots()
    fixed = sorted(
        (row["steps"], row["test_loss"]["mean"])
        for row in rows
        if row["contender"].startswith(FIXED_BATCH_NAME_PREFIX)
    )
    axes.plot([steps for steps, _ in fixed], [loss for _, loss in fixed], color="gray", linewidth=1)
    handles = []
    for series, row in enumerate(rows):
        style, loss = get_series_style(series), row["test_loss"]
        if loss["ci95"]:
            axes.vlines(row["steps"], *loss["ci95"], color=style.color)
        handles += axes.plot(
            row["steps"],
            loss["mean"],
            color=style.color,
            marker=style.marker,
            linestyle="none",
            label=row["contender"],
        )
    axes.set(xscale="log", xlabel=AXIS_LABELS["steps"], ylabel=f"final {loss_label}")
    use_compact_ticks(axes.xaxis)
    add_legend(figure, handles)


def build_nearest_fixed_table(rows: Sequence[MethodSummaryRow]) -> SortableTable | None:
    """Build the table of controllers against fixed batch sizes, or return None if it is empty."""
    show = partial(format_magnitude, digits=2)
    cells = tuple(
        (
            row["contender"],
            nearest["method"],
            nearest["steps_ratio"],
            format_mean_with_ci(nearest["difference"], show) if nearest["difference"] else None,
            format_verdict(nearest["verdict"]),
        )
        for row in rows
        if (nearest := row.get("nearest_fixed"))
    )
    if not cells:
        return None
    return SortableTable(
        caption="Each controller compared with the fixed batch size that takes the most similar "
        "number of steps. The reduction in final test loss is paired by seed, with its 95% CI.",
        columns=(
            Column("controller", short="controller"),
            Column("nearest fixed batch size", short="nearest"),
            Column("ratio of steps", "number", 2, short="steps (x)"),
            Column("loss reduction", short="loss reduction [95% CI]"),
            Column("verdict"),
        ),
        rows=cells,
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
