"""HTML report of `mlscale interlock bench`: accuracy, speedup over 1F1B and memory use."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from mlscale.core.report.answers import name_accuracy
from mlscale.core.report.blocks import Column, KeyValueList, MetricCard, Section, SortableTable
from mlscale.core.report.figures import add_legend, build_figure_block
from mlscale.core.report.numbers import (
    format_fixed,
    format_magnitude,
    format_mean_with_ci,
    format_percentage_points,
    format_significant,
)
from mlscale.core.report.page import write_page
from mlscale.core.report.tables import SEEDS_FIELD, Field, build_table, make_interval_field
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import REFERENCE_VERDICT
from mlscale.core.sweeps.report import plot_mean_curve
from mlscale.interlock.bench.results import BASELINE_STRATEGY
from mlscale.interlock.bench.rows import StrategyRow
from mlscale.supervised.sweeps.method_comparison import (
    ACCURACY_COLUMN,
    LEARNING_RATE_FIELD,
    build_task_metrics_table,
    make_mean_card,
    name_accuracy_column,
    plot_mean_with_ci,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from mlscale.interlock.bench.costs import StrategyCostRow

LOG_TICKS_MIN_RATIO = 5
"""Ratio of largest to smallest loss above which the loss axis gets logarithmic ticks."""
STRATEGY_FIELD: Field = (Column("strategy", short="strategy"), "strategy")


def write_report(run: Run, result: Result) -> None:
    """Plot accuracy and loss, and write `report.html` to the run directory."""
    tables = result.tables
    protocol = result.protocol
    rows = tables["strategies"]
    accuracy = name_accuracy("accuracy", protocol)
    metric = accuracy.capitalize() if "accuracy" in rows[0] else "Test loss"
    block = build_figure_block(
        run,
        "quality_vs_speedup",
        lambda figure: plot_strategies(figure, rows, accuracy),
        caption=f"Left: final {metric.lower()} with 95% t-intervals over seeds, against the "
        "predicted speedup. Right: test loss, averaged over seeds.",
        alt=f"{metric} vs. speedup, and test loss per epoch",
    )
    findings = KeyValueList({"summary": tables["answer"], **tables["findings"]})
    strategies = build_strategies_table(rows, protocol)
    costs = build_costs_table(tables["costs"])
    title = f"Interlocking backpropagation with {protocol['stages']} stages on {protocol['task']}"
    sections = [
        Section("Is it worth leaving 1F1B?", [findings]),
        Section(f"{metric} and speedup", [block, strategies], "strategies"),
        Section("Paired differences", [build_versus_table(rows, protocol)], "differences"),
        Section("Time to the target loss", [build_time_table(rows)], "time_to_target"),
        Section("Custom metrics", [build_metrics_table(rows)], "metrics"),
        Section("Activation memory and communication", [costs], "memory_and_messages"),
    ]
    write_page(run, result, title, sections, cards=[_make_card(row, accuracy) for row in rows])


def _make_card(row: StrategyRow, accuracy: str) -> MetricCard:
    """Create the card with a strategy's accuracy, or its test loss if there is no accuracy."""
    name = row["strategy"]
    speed = f"at a predicted {format_fixed(row['speedup'])}x the speed of 1F1B"
    if "accuracy" in row:
        return make_mean_card(name, row["accuracy"], ACCURACY_COLUMN, unit=f"{accuracy} {speed}")
    loss = Column("test loss", "magnitude", 4)
    return make_mean_card(
        name, row["test_loss"], loss, unit=f"test loss {speed}", lower_is_better=True
    )


def plot_strategies(figure: Figure, rows: Sequence[StrategyRow], accuracy: str) -> None:
    """Plot the headline metric against predicted speedup, and test loss against epochs."""
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    left, right = figure.subplots(1, 2)
    has_accuracy = "accuracy" in rows[0]
    handles = []
    scale = 100 if has_accuracy else 1
    for series, row in enumerate(rows):
        summary = row.get("accuracy", row["test_loss"])
        plot_mean_with_ci(left, series, row["strategy"], row["speedup"], summary, scale)
        epochs = row.get("epochs") or range(1, len(row["curve"]) + 1)
        handles.append(plot_mean_curve(right, series, row["strategy"], epochs, row["curve"]))
    left.set(
        xlabel="predicted speedup over 1F1B",
        ylabel=f"{accuracy} (%)" if has_accuracy else "test loss",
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


def build_strategies_table(
    rows: Sequence[StrategyRow], protocol: Mapping[str, Any]
) -> SortableTable:
    """Build the table of test metrics and predicted speedup, with one row per strategy."""
    has_accuracy = "accuracy" in rows[0]
    loss = Column("test loss", "number" if has_accuracy else "magnitude", 3, short="loss")
    metric = name_accuracy("accuracy", protocol) if has_accuracy else "test loss"
    accuracy = name_accuracy_column(ACCURACY_COLUMN, metric)
    column, key = (accuracy, "accuracy") if has_accuracy else (loss, "test_loss")
    fields: list[Field] = [STRATEGY_FIELD, LEARNING_RATE_FIELD, SEEDS_FIELD]
    fields += [(column, key), make_interval_field(column, key)]
    if has_accuracy:
        fields.append((loss, "test_loss"))
    fields += [
        (
            Column("vs. end-to-end", short="verdict"),
            lambda row: (
                REFERENCE_VERDICT
                if row["strategy"] == BASELINE_STRATEGY
                else row.get("noninferiority") or ""
            ),
        ),
        (Column("speedup over 1F1B", "number", 2, short="speedup"), "speedup"),
    ]
    if any("activation_rms" in row for row in rows):
        rms_help = "largest final RMS of a stage's output, over all seeds"
        fields.append((Column("activation RMS", "magnitude", help=rms_help), "activation_rms"))
    caption = (
        f"Each strategy at its best learning rate. The {metric} is compared with "
        "end-to-end training, paired by seed. The suffix @W is a local loss weight of W."
    )
    return build_table(caption, rows, fields)


def build_versus_table(rows: Sequence[StrategyRow], protocol: Mapping[str, Any]) -> SortableTable:
    """Build the table of differences from the strategy of `--versus`. It is empty without one."""
    show: Callable[[float], str]
    if "accuracy" in rows[0]:
        name = f"{name_accuracy('accuracy', protocol)} gain (points)"
        show = format_percentage_points
    else:
        name = "test loss reduction"
        show = format_magnitude
    versus = f"vs. {protocol.get('versus')}"
    return build_table(
        "Means with 95% t-intervals, paired by seed.",
        [row for row in rows if "versus" in protocol and row.get("difference")],
        [
            STRATEGY_FIELD,
            (Column(name, short=name), lambda row: format_mean_with_ci(row["difference"], show)),
            (Column(versus, short=versus), "verdict"),
        ],
    )


def build_time_table(rows: Sequence[StrategyRow]) -> SortableTable:
    """Build the table of the loss relative to local training and the time to the target loss."""

    def format_estimate(summary: Mapping[str, Any] | None) -> str | None:
        return format_mean_with_ci(summary, format_magnitude) if summary else None

    def format_time(row: StrategyRow) -> str:
        if "max_time_to_target" in row:
            return f"at most {format_magnitude(row['max_time_to_target'])}"
        return format_estimate(row["time_to_target"]) or "not reached"

    return build_table(
        "Means with 95% t-intervals over seeds. The time is predicted, as a fraction of the time "
        "of all epochs with 1F1B. The protocol states the target loss. A strategy that passes it "
        "before its first evaluation has only an upper bound.",
        [row for row in rows if "time_to_target" in row],
        [
            STRATEGY_FIELD,
            (
                Column("loss reduction vs. local", short="loss reduction vs. local"),
                lambda row: format_estimate(row.get("loss_vs_local")),
            ),
            (Column("time to target loss", short="time to target loss"), format_time),
        ],
    )


def build_metrics_table(rows: Sequence[StrategyRow]) -> SortableTable:
    """Build the table of the task's custom metrics, which has no rows if the task has none."""
    caption = "The task's custom metrics after the last epoch, averaged over seeds."
    return build_task_metrics_table(caption, rows, [STRATEGY_FIELD], "metrics")


def build_costs_table(rows: Sequence[StrategyCostRow]) -> SortableTable:
    """Build the table of activation memory per stage and traffic between adjacent stages."""

    def make_size_fields(name: str, part: str, key: str) -> list[Field]:
        peak = f"peak {name} (MB)"
        return [
            (Column(peak, "magnitude", short=peak), lambda row: max(row[key]) / 1e6),
            (
                Column(f"{name} per {part} (MB)"),
                lambda row: ", ".join(format_significant(size / 1e6) for size in row[key]),
            ),
        ]

    return build_table(
        "Measured peak activation memory per stage and traffic per batch between adjacent stages, "
        "listed from the first stage to the last. End-to-end training uses the 1F1B schedule; "
        "with checkpointing, layers save only their inputs and run twice.",
        rows,
        [
            STRATEGY_FIELD,
            (Column("speedup over 1F1B", "number", 2), "speedup"),
            (Column("busy (%)", "percent", 0, "time that stages compute", "busy %"), "busy"),
            *make_size_fields("activations", "stage", "activation_bytes"),
            *make_size_fields("traffic", "link", "hop_bytes"),
        ],
    )
