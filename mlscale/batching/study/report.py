"""HTML report of `mlscale batch study`: the loss against steps, curves and a summary table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from mlscale.batching.config import FIXED_BATCH_NAME_PREFIX
from mlscale.batching.study.results import make_study_loss_column
from mlscale.batching.study.rows import BASELINE_VERDICT, MethodSummaryRow
from mlscale.batching.study.tradeoff import Recommendation, describe_recommendation
from mlscale.core.report.answers import name_accuracy
from mlscale.core.report.blocks import CodeSnippet, Column, KeyValueList, Section, SortableTable
from mlscale.core.report.figures import add_legend, build_figure_block
from mlscale.core.report.numbers import format_count, format_magnitude, format_mean_with_ci
from mlscale.core.report.page import write_page
from mlscale.core.report.tables import SEEDS_FIELD, Field, build_table, make_interval_field
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.report import plot_mean_curve, use_compact_ticks
from mlscale.supervised.sweeps.method_comparison import (
    ACCURACY_COLUMN,
    LEARNING_RATE_FIELD,
    make_mean_card,
    name_accuracy_column,
    plot_mean_with_ci,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure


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
METHOD_FIELD: Field = (Column("method", short="method"), "name")


def write_report(run: Run, result: Result, loss_unit: str) -> None:
    """Plot the training curves and write `report.html` to the run directory."""
    tables = result.tables
    rows = result.tables["methods"]
    loss_label = "test loss (nats)" if loss_unit == "nats" else "test loss"
    loss = make_study_loss_column(rows)
    tradeoff = build_figure_block(
        run,
        "test_loss_vs_steps",
        lambda figure: plot_tradeoff(figure, rows, loss_label),
        caption="Means with 95% t-intervals over seeds. The line joins the fixed batch sizes. A "
        "controller below it reaches a lower loss than a fixed batch size with as many steps.",
        alt="Final test loss against optimizer steps",
    )
    curves = build_figure_block(
        run,
        "loss_and_batch_size_curves",
        lambda figure: plot_training_curves(figure, rows, loss_label),
        caption="Means over seeds, with each method at its best learning rate. The last batch "
        "contains only the remaining samples.",
        alt="Test loss and batch size during training",
    )
    nearest = build_nearest_fixed_table(rows)
    methods = build_methods_table(rows, result.protocol)
    sections = [
        _build_recommendation_section(tables["recommendation"], rows),
        Section("Findings", [KeyValueList(tables["findings"])]),
        Section("Loss against optimizer steps", [tradeoff, nearest], "nearest_fixed"),
        Section("Training curves", [curves]),
        Section("Loss and cost by method", [methods], "methods"),
        Section("Custom test metrics", [build_custom_metrics_table(rows)], "metrics"),
    ]
    cards = [
        make_mean_card(row["name"], row["test_loss"], loss, unit=loss_label, lower_is_better=True)
        for row in rows
    ]
    title = f"Adaptive and fixed batch sizes on {result.protocol['task']}"
    write_page(run, result, title, sections, cards=cards)


def _build_recommendation_section(
    choice: Recommendation | None, rows: Sequence[MethodSummaryRow]
) -> Section:
    summary = KeyValueList({"method": describe_recommendation(choice, rows)})
    caption = "Run this command from the directory in which you started the study."
    command = None if choice is None else CodeSnippet(caption=caption, text=choice["command"])
    return Section("Recommendation", [summary, command])


def plot_tradeoff(figure: Figure, rows: Sequence[MethodSummaryRow], loss_label: str) -> None:
    """Plot each method's final test loss against its number of optimizer steps."""
    axes = figure.subplots()
    fixed = sorted(
        (row["steps"], row["test_loss"]["mean"])
        for row in rows
        if row["method"].startswith(FIXED_BATCH_NAME_PREFIX)
    )
    axes.plot([steps for steps, _ in fixed], [loss for _, loss in fixed], color="gray", linewidth=1)
    handles = [
        plot_mean_with_ci(axes, series, row["name"], row["steps"], row["test_loss"])
        for series, row in enumerate(rows)
    ]
    axes.set(xscale="log", xlabel=AXIS_LABELS["steps"], ylabel=f"final {loss_label}")
    use_compact_ticks(axes.xaxis)
    add_legend(figure, handles)


def plot_training_curves(figure: Figure, rows: Sequence[MethodSummaryRow], loss_label: str) -> None:
    """Plot the test loss against samples and steps, and the batch size against samples."""
    losses = [loss for row in rows for loss in row["curve"]["test_loss"]]
    for axes, (x, y) in zip(figure.subplots(1, len(PANEL_AXES)), PANEL_AXES, strict=True):
        lines = [
            plot_mean_curve(axes, series, row["name"], row["curve"][x], row["curve"][y])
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


def build_methods_table(
    rows: Sequence[MethodSummaryRow], protocol: Mapping[str, Any]
) -> SortableTable:
    """Build the table with one row per fixed batch size or controller."""
    loss = make_study_loss_column(rows)
    column = name_accuracy_column(ACCURACY_COLUMN, name_accuracy("accuracy", protocol))
    accuracy: list[Field] = [(column, "accuracy")] if "accuracy" in rows[0] else []
    is_wide = bool(accuracy) and (loss.kind == "magnitude" or column != ACCURACY_COLUMN)
    return build_table(
        "Each method at its best learning rate. The protocol states the target loss. Its cells "
        "are empty if it was never reached, and have an upper bound if it was passed before the "
        "first evaluation. Times are projected.",
        rows,
        [
            METHOD_FIELD,
            LEARNING_RATE_FIELD,
            SEEDS_FIELD,
            (loss, "test_loss"),
            make_interval_field(loss, "test_loss"),
            *accuracy,
            (
                Column("mean batch size", "number", 0, short="" if is_wide else "batch"),
                "mean_batch",
            ),
            (Column("steps", "number", 0, short="steps"), "steps"),
            _make_target_field(rows),
            (Column("samples to target", "number", 0), "samples_to_quality"),
            (
                Column(f"loss vs. {protocol.get('versus', BASELINE_VERDICT)}"),
                lambda row: row.get("verdict", "") or None,
            ),
            *map(_make_time_field, rows[0]["rounds"]),
        ],
    )


def _make_target_field(rows: Sequence[MethodSummaryRow]) -> Field:
    """Create the field with the steps to the target, which is text if it has an upper bound."""
    column = Column("steps to target", "number", 0, short="to target")
    if not any("max_steps_to_quality" in row for row in rows):
        return column, "steps_to_quality"

    def format_steps(row: MethodSummaryRow) -> str:
        if "max_steps_to_quality" in row:
            return f"<= {column.show(row['max_steps_to_quality'])}"
        return column.show(row["steps_to_quality"])

    return Column(column.name, short=column.short), format_steps


def _make_time_field(workers: str) -> Field:
    column = Column(f"time, {format_count(int(workers), 'worker')} (s)", "number", 1)
    return column, ("projected_s", workers)


def build_nearest_fixed_table(rows: Sequence[MethodSummaryRow]) -> SortableTable:
    """Build the table of controllers against fixed batch sizes, with one row per controller."""
    show = partial(format_magnitude, digits=2)
    return build_table(
        "Each controller compared with the fixed batch size that takes the most similar number "
        "of steps. The reduction in final test loss is paired by seed, with its 95% CI.",
        [
            {**nearest, "controller": row["name"]}
            for row in rows
            if (nearest := row.get("nearest_fixed"))
        ],
        [
            (Column("controller", short="controller"), "controller"),
            (Column("nearest fixed batch size", short="nearest"), "name"),
            (Column("ratio of steps", "number", 2, short="steps (x)"), "steps_ratio"),
            (
                Column("loss reduction", short="loss reduction [95% CI]"),
                lambda row: row["difference"] and format_mean_with_ci(row["difference"], show),
            ),
            (Column("verdict"), "verdict"),
        ],
    )


def build_custom_metrics_table(rows: Sequence[MethodSummaryRow]) -> SortableTable:
    """Build the table of the user's metrics, with one row per metric and method."""
    mean = Column("mean", "magnitude", 4, short="mean")
    return build_table(
        "Final test metrics as means over seeds, at the learning rates above.",
        [
            {"name": row["name"], "metric": name, "summary": row["metrics"][name]}
            for name in rows[0].get("metrics", {})
            for row in rows
        ],
        [
            METHOD_FIELD,
            (Column("metric", short="metric"), "metric"),
            (mean, "summary"),
            make_interval_field(mean, "summary"),
        ],
    )
