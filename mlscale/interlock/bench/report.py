"""HTML report of `mlscale interlock bench`: accuracy, speedup over 1F1B and memory use."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.comparison import format_verdict
from mlscale.core.figures import add_legend, get_series_style, render_figure
from mlscale.core.report.blocks import (
    Column,
    FigureBlock,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.build import build_report, write_html_report
from mlscale.core.report.numbers import format_fixed, format_significant, format_summary_interval
from mlscale.core.sweep_report import plot_mean_curve

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.interlock.bench.costs import StrategyCostRow
    from mlscale.interlock.bench.results import StrategyRow

LOG_TICKS_MIN_RATIO = 5
"""Ratio of largest to smallest loss above which the loss axis gets logarithmic ticks."""


def write_report(run: Run, result: Result) -> None:
    """Plot accuracy and loss, and write `report.html` to the run directory."""
    rows, protocol = result.tables["strategies"], result.protocol
    svg = render_figure(
        run, "strategies", lambda figure: plot_strategies(figure, rows), height_in=3.4
    )
    caption = (
        "Left: final accuracy with 95% t-intervals over seeds, against the predicted speedup. "
        "Right: test loss, averaged over seeds."
    )
    block = FigureBlock(
        svg=svg, caption=caption, alt="Accuracy vs. speedup, and test loss per epoch"
    )
    cards = tuple(
        MetricCard(
            name=row["strategy"],
            value=f"{format_fixed(100 * row['accuracy']['mean'], 1)}%",
            interval=format_summary_interval(row["accuracy"], 1, 100),
            unit=f"accuracy at {format_fixed(row['speedup'])}x the speed of 1F1B",
        )
        for row in rows
    )
    sections = (
        Section(
            "Accuracy and speedup", (block, build_strategies_table(rows)), export_name="strategies"
        ),
        Section(
            "Is it worth leaving 1F1B?",
            (KeyValueList({"summary": result.tables["answer"], **result.tables["found"]}),),
        ),
        Section(
            "Activation memory and communication",
            (build_costs_table(result.tables["costs"]),),
            export_name="memory_and_messages",
        ),
        Section("Protocol", (KeyValueList.from_values(protocol),)),
    )
    title = f"Interlocking backpropagation with {protocol['stages']} stages on {protocol['task']}"
    write_html_report(run, build_report(run, result, title=title, cards=cards, sections=sections))


def plot_strategies(figure: Figure, rows: Sequence[StrategyRow]) -> None:
    """Plot accuracy against predicted speedup, and test loss against epochs."""
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    left, right = figure.subplots(1, 2)
    handles = []
    for series, row in enumerate(rows):
        style, accuracy = get_series_style(series), row["accuracy"]
        low, high = accuracy["ci95"] or (accuracy["mean"], accuracy["mean"])
        left.vlines(row["speedup"], 100 * low, 100 * high, color=style.color)
        left.plot(row["speedup"], 100 * accuracy["mean"], color=style.color, marker=style.marker)
        epochs = range(1, len(row["curve"]) + 1)
        handles.append(plot_mean_curve(right, series, row["strategy"], epochs, row["curve"]))
    left.set(xlabel="predicted speedup over 1F1B", ylabel="accuracy (%)")
    right.set(xlabel="epoch", ylabel="test loss (nats)", yscale="log")
    losses = [loss for row in rows for loss in row["curve"]]
    is_wide = max(losses) > LOG_TICKS_MIN_RATIO * min(losses)
    right.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)) if is_wide else MaxNLocator(5))
    right.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
    right.yaxis.set_minor_formatter(NullFormatter())
    add_legend(figure, handles)


def build_strategies_table(rows: Sequence[StrategyRow]) -> SortableTable:
    """Build the table of accuracy and predicted speedup, with one row per strategy."""
    return SortableTable(
        caption=(
            "Each strategy at its best learning rate. Accuracy is compared with end-to-end "
            "training, paired by seed."
        ),
        columns=(
            Column("strategy", short="strategy"),
            Column("learning rate", "magnitude", 2, short="lr"),
            Column("seeds", "number", 0),
            Column("accuracy (%)", "percent", 1, short="acc. %"),
            Column("95% CI", short="95% CI"),
            Column("test loss", "number", 3, short="loss"),
            Column("vs. end-to-end", short="verdict"),
            Column("speedup over 1F1B", "number", 2, short="speedup"),
        ),
        rows=tuple(
            (
                row["strategy"],
                row["lr"],
                len(row["seeds"]),
                row["accuracy"]["mean"],
                format_summary_interval(row["accuracy"], 1, 100),
                row["test_loss"]["mean"],
                row.get("noninferiority") or format_verdict(row.get("verdict", "")),
                row["speedup"],
            )
            for row in rows
        ),
    )


def build_costs_table(rows: Sequence[StrategyCostRow]) -> SortableTable:
    """Build the table of activation memory per stage and traffic between adjacent stages."""

    def format_megabytes(values: Sequence[int]) -> str:
        return ", ".join(format_significant(value / 1e6) for value in values)

    return SortableTable(
        caption=(
            "Measured peak activation memory per stage and traffic per batch between adjacent "
            "stages, listed from the first stage to the last. End-to-end training uses the 1F1B "
            "schedule; with checkpointing, layers save only their inputs and run twice."
        ),
        columns=(
            Column("strategy", short="strategy"),
            Column("speedup over 1F1B", "number", 2),
            Column("busy (%)", "percent", 0, help="time that stages compute", short="busy %"),
            Column("peak activations (MB)", "magnitude", short="peak activations (MB)"),
            Column("activations per stage (MB)"),
            Column("peak traffic (MB)", "magnitude", short="peak traffic (MB)"),
            Column("traffic per link (MB)"),
        ),
        rows=tuple(
            (
                row["strategy"],
                row["speedup"],
                row.get("busy"),
                max(row["activation_bytes"]) / 1e6,
                format_megabytes(row["activation_bytes"]),
                max(row["hop_bytes"]) / 1e6,
                format_megabytes(row["hop_bytes"]),
            )
            for row in rows
        ),
    )
