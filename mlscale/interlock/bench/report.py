"""HTML report of `mlscale interlock bench`: accuracy, speedup over 1F1B and memory use."""

from __future__ import annotations

from operator import itemgetter
from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import (
    Column,
    FigureBlock,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.build import build_report, write_html_report
from mlscale.core.report.figures import add_legend, get_series_style, render_figure
from mlscale.core.report.numbers import (
    format_fixed,
    format_headline,
    format_interval,
    format_magnitude,
    format_mean_with_ci,
    format_significant,
    format_summary_interval,
    get_scaled_mean,
)
from mlscale.core.statistics.comparison import format_verdict
from mlscale.core.sweeps.report import plot_mean_curve

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from matplotlib.figure import Figure

    from mlscale.core.runs.results import Result
    from mlscale.core.runs.run import Run
    from mlscale.core.statistics.comparison import SeedSummary
    from mlscale.interlock.bench.costs import StrategyCostRow
    from mlscale.interlock.bench.results import StrategyRow

LOG_TICKS_MIN_RATIO = 5
"""Ratio of largest to smallest loss above which the loss axis gets logarithmic ticks."""


def write_report(run: Run, result: Result) -> None:
    """Plot accuracy and loss, and write `report.html` to the run directory."""
    rows, protocol = result.tables["strategies"], result.protocol
    has_accuracy = "accuracy" in rows[0]
    metric = "Accuracy" if has_accuracy else "Test loss"
    svg = render_figure(
        run, "strategies", lambda figure: plot_strategies(figure, rows), height_in=3.4
    )
    caption = (
        f"Left: final {metric.lower()} with 95% t-intervals over seeds, against the predicted "
        "speedup. Right: test loss, averaged over seeds."
    )
    block = FigureBlock(
        svg=svg, caption=caption, alt=f"{metric} vs. speedup, and test loss per epoch"
    )
    cards = tuple(map(_make_card, rows))
    metrics = build_metrics_table(rows)
    sections = (
        Section(
            f"{metric} and speedup", (block, build_strategies_table(rows)), export_name="strategies"
        ),
        Section("Time to the target loss", (build_time_table(rows),), export_name="time_to_target"),
        *([Section("Custom metrics", (metrics,), export_name="metrics")] if metrics else []),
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


def _make_card(row: StrategyRow) -> MetricCard:
    """Create the card with a strategy's accuracy, or its test loss if there is no accuracy."""
    speed = f"at {format_fixed(row['speedup'])}x the speed of 1F1B"
    if "accuracy" not in row:
        return MetricCard(
            name=row["strategy"],
            value=format_headline(row["test_loss"]["mean"]),
            interval=format_interval(row["test_loss"]["ci95"], format_magnitude),
            unit=f"test loss {speed}",
        )
    return MetricCard(
        name=row["strategy"],
        value=f"{format_fixed(100 * row['accuracy']['mean'], 1)}%",
        interval=format_summary_interval(row["accuracy"], 1, 100),
        unit=f"accuracy {speed}",
    )


def plot_strategies(figure: Figure, rows: Sequence[StrategyRow]) -> None:
    """Plot the headline metric against predicted speedup, and test loss against epochs."""
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    left, right = figure.subplots(1, 2)
    has_accuracy = "accuracy" in rows[0]
    handles, scale = [], 100 if has_accuracy else 1
    for series, row in enumerate(rows):
        style, summary = get_series_style(series), row.get("accuracy", row["test_loss"])
        low, high = summary["ci95"] or (summary["mean"], summary["mean"])
        left.vlines(row["speedup"], scale * low, scale * high, color=style.color)
        left.plot(row["speedup"], scale * summary["mean"], color=style.color, marker=style.marker)
        epochs = row.get("epochs") or range(1, len(row["curve"]) + 1)
        handles.append(plot_mean_curve(right, series, row["strategy"], epochs, row["curve"]))
    left.set(
        xlabel="predicted speedup over 1F1B", ylabel="accuracy (%)" if has_accuracy else "test loss"
    )
    right.set(xlabel="epoch", ylabel="test loss")
    right.xaxis.set_major_locator(MaxNLocator(5, integer=True, min_n_ticks=1))
    losses = [loss for row in rows for loss in row["curve"]]
    if min(losses) > 0:  # a custom loss may be negative
        right.set_yscale("log")
        is_wide = max(losses) > LOG_TICKS_MIN_RATIO * min(losses)
        right.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)) if is_wide else MaxNLocator(5))
        right.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
        right.yaxis.set_minor_formatter(NullFormatter())
    add_legend(figure, handles)


def build_strategies_table(rows: Sequence[StrategyRow]) -> SortableTable:
    """Build the table of test metrics and predicted speedup, with one row per strategy."""
    has_accuracy = "accuracy" in rows[0]
    columns: list[tuple[Column, Callable[[StrategyRow], Any]]] = [
        (Column("strategy", short="strategy"), itemgetter("strategy")),
        (Column("learning rate", "magnitude", 2, short="lr"), itemgetter("lr")),
        (Column("seeds", "number", 0), lambda row: len(row["seeds"])),
    ]
    interval = Column("95% CI", short="95% CI")
    if has_accuracy:
        columns += [
            (
                Column("accuracy (%)", "percent", 1, short="acc. %"),
                lambda row: row["accuracy"]["mean"],
            ),
            (interval, lambda row: format_summary_interval(row["accuracy"], 1, 100)),
            (Column("test loss", "number", 3, short="loss"), lambda row: row["test_loss"]["mean"]),
        ]
    else:
        columns += [
            (
                Column("test loss", "magnitude", 3, short="loss"),
                lambda row: row["test_loss"]["mean"],
            ),
            (interval, lambda row: format_interval(row["test_loss"]["ci95"], format_magnitude)),
        ]
    columns += [
        (
            Column("vs. end-to-end", short="verdict"),
            lambda row: row.get("noninferiority") or format_verdict(row.get("verdict", "")),
        ),
        (Column("speedup over 1F1B", "number", 2, short="speedup"), itemgetter("speedup")),
    ]
    if any("activation_rms" in row for row in rows):
        rms_help = "largest final RMS of a stage's output, over all seeds"
        rms = Column("activation RMS", "magnitude", help=rms_help)
        columns.append((rms, lambda row: row.get("activation_rms")))
    return SortableTable(
        caption=(
            f"Each strategy at its best learning rate. The "
            f"{'accuracy' if has_accuracy else 'test loss'} is compared with end-to-end training, "
            "paired by seed. The suffix @W is a local loss weight of W."
        ),
        columns=tuple(column for column, _ in columns),
        rows=tuple(tuple(get_cell(row) for _, get_cell in columns) for row in rows),
    )


def build_time_table(rows: Sequence[StrategyRow]) -> SortableTable:
    """Build the table of the loss relative to local training and the time to the target loss."""

    def format_summary(summary: SeedSummary | None, missing: str | None) -> str | None:
        return format_mean_with_ci(summary, format_magnitude) if summary else missing

    return SortableTable(
        caption=(
            "Means with 95% t-intervals over seeds. The time is predicted, as a fraction of the "
            "time of all epochs with 1F1B. The protocol states the target loss."
        ),
        columns=(
            Column("strategy", short="strategy"),
            Column("loss reduction vs. local", short="loss reduction vs. local"),
            Column("time to target loss", short="time to target loss"),
        ),
        rows=tuple(
            (
                row["strategy"],
                format_summary(row.get("loss_vs_local"), None),
                format_summary(row["time_to_target"], "not reached"),
            )
            for row in rows
        ),
    )


def build_metrics_table(rows: Sequence[StrategyRow]) -> SortableTable | None:
    """Build the table of the task's custom metrics, or return None if it has none."""
    names = list(dict.fromkeys(name for row in rows for name in row.get("metrics", {})))
    if not names:
        return None
    return SortableTable(
        caption="The task's custom metrics after the last epoch, averaged over seeds.",
        columns=(
            Column("strategy", short="strategy"),
            *(Column(name, "magnitude", 4, short=name) for name in names),
        ),
        rows=tuple(
            (
                row["strategy"],
                *(get_scaled_mean(row.get("metrics", {}).get(name)) for name in names),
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
