"""Tables of `decentral bench` for the HTML report, the exported files and the terminal.

This module does not import NumPy, so that stored results display quickly.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from mlscale.core.report.blocks import Column, SortableTable
from mlscale.core.report.numbers import format_summary_interval, get_scaled_mean
from mlscale.core.report.tables import SEEDS_FIELD, Field, build_table, make_interval_field
from mlscale.decentral.bench.config import BASELINE_ALGORITHM
from mlscale.decentral.bench.quality import (
    TEST_LOSS,
    QualityMetric,
    choose_quality_metric,
    choose_ranking_metric,
)
from mlscale.decentral.rows import (
    BenchCellRow,
    CorrelationRow,
    TargetRow,
    TensorDispersionRow,
    TuningRow,
    get_row_value,
)
from mlscale.supervised.sweeps.method_comparison import (
    LEARNING_RATE_FIELD,
    build_task_metrics_table,
    name_accuracy_column,
)

DISPERSION_KEYS = ("gini", "cv", "iod", "qcd")
"""The keys of the metrics in `training.dispersion`."""
ROW_ID_FIELDS: list[Field] = [
    (Column("graph", short="graph"), "label"),
    (Column("n", "number", 0), "n"),
    (Column("algorithm"), "algorithm_name"),
]
"""The fields that identify a row."""
QUALITY_COLUMNS = {
    "accuracy": (
        Column("accuracy (%)", "percent", 2, "Test accuracy of the mean model", "acc. %"),
        Column("difference", "percent", 2),
        Column("replica accuracy (%)", "percent", 2, "Mean accuracy of individual replicas"),
    ),
    "test_loss": (
        Column("test loss", "magnitude", 4, "Test loss of the mean model", "loss"),
        Column("difference", "magnitude", 3),
        Column("replica test loss", "magnitude", 4, "Mean test loss of individual replicas"),
    ),
}
"""The columns of each quality metric: the mean model, its difference, and the replicas."""
CORRELATION_COLUMN = Column("correlation", "number", 2)
METRIC_LABELS = {
    "neighbors": "degree",
    "disagreement": "consensus distance",
    "gini": "Gini coefficient",
    "cv": "coefficient of variation",
    "iod": "index of dispersion",
    "qcd": "quartile dispersion",
}


def _make_quality_columns(quality: QualityMetric, versus: str) -> tuple[Column, Column, Column]:
    value, difference, replicas = QUALITY_COLUMNS[quality.key]
    return (
        name_accuracy_column(value, quality.label),
        replace(difference, name=f"vs. {versus}", short=f"vs. {versus}"),
        name_accuracy_column(replicas, quality.label),
    )


def build_quality_table(
    rows: Sequence[BenchCellRow], quality: QualityMetric, versus: str
) -> SortableTable:
    """Build the table of the mean models' quality and its differences from the method `versus`."""
    value, difference, replicas = _make_quality_columns(quality, versus)

    def make_count_field(key: str) -> Field:
        return Column(key, "number", 0, short=key), lambda row: len(row[key])

    has_lrs = any(row.get("lr") for row in rows)
    # A terminal has room for either the degree or the learning rate.
    degree = Column("degree", "number", 1, "Maximum in-degree of any replica", "degree")
    missing = [
        name for name in ("diverged", "unfinished") if any(get_row_value(row, name) for row in rows)
    ]
    return build_table(
        f"Means over seeds. Differences from {versus} are in {quality.difference_unit}, paired "
        "by seed.",
        rows,
        [
            *ROW_ID_FIELDS,
            (replace(degree, short="") if has_lrs else degree, "neighbors"),
            (value, quality.key),
            make_interval_field(difference, quality.key),
            (difference, "difference"),
            make_interval_field(difference, "difference", "95% CI of the difference"),
            (replicas, f"local_{quality.key}"),
            SEEDS_FIELD,
            *map(make_count_field, missing),
            *([LEARNING_RATE_FIELD] if has_lrs else []),
        ],
    )


def build_loss_table(rows: Sequence[BenchCellRow], versus: str) -> SortableTable:
    """Build the test loss table of a language model benchmark. It is empty for other tasks."""
    value, difference, _ = _make_quality_columns(TEST_LOSS, versus)
    is_added = choose_ranking_metric(rows) != choose_quality_metric(rows)
    return build_table(
        "Test loss, by which language models are compared. Differences are paired by seed.",
        [row for row in rows if is_added and "loss_difference" in row],
        [
            *ROW_ID_FIELDS,
            (value, "test_loss"),
            make_interval_field(value, "test_loss"),
            (difference, "loss_difference"),
            make_interval_field(difference, "loss_difference", "95% CI of the difference"),
        ],
    )


def build_target_table(rows: Sequence[TargetRow], versus: str) -> SortableTable:
    """Build the table of the steps and bytes needed to reach the target loss."""
    ratio = Column("ratio", "number", 2)
    bounds: list[Field] = []
    if any(row.get("max_steps") for row in rows):
        bounds = [
            (Column("steps, upper bound", "number", 0, short="at most"), "max_steps"),
            (
                Column("MB per replica, upper bound", "number", 3),
                lambda row: None if row["max_bytes"] is None else 1e-6 * row["max_bytes"],
            ),
        ]
    return build_table(
        "Cost of first reaching the target, interpolated between epochs. It is given only if all "
        f"seeds reach the target. Ratios to {versus} are paired by seed.",
        rows,
        [
            *ROW_ID_FIELDS,
            (Column("target loss", "magnitude", 4), "target_loss"),
            (Column("seeds that reach it", "number", 0, short="reached"), "num_reached"),
            (Column("steps", "number", 0, short="steps"), "steps"),
            *bounds,
            (Column("steps, 95% CI"), lambda row: format_summary_interval(row["steps"], 0)),
            (
                Column("MB per replica", "number", 3, short="MB"),
                lambda row: get_scaled_mean(row["bytes"], 1e-6),
            ),
            (Column("MB, 95% CI"), lambda row: format_summary_interval(row["bytes"], 3, 1e-6)),
            (Column(f"steps / {versus}", "number", 2, short="step ratio"), "steps_ratio"),
            make_interval_field(ratio, "steps_ratio", "step ratio, 95% CI"),
            (Column(f"bytes / {versus}", "number", 2), "bytes_ratio"),
            make_interval_field(ratio, "bytes_ratio", "byte ratio, 95% CI", short=""),
        ],
    )


def build_tuning_table(rows: Sequence[TuningRow]) -> SortableTable:
    """Build the table of every method's validation loss at every learning rate."""
    return build_table(
        "Final validation loss on the seeds that select the learning rates.",
        rows,
        [
            *ROW_ID_FIELDS,
            LEARNING_RATE_FIELD,
            (Column("validation loss", "magnitude", 4), "validation_loss"),
            (Column("diverged", "number", 0), lambda row: len(row["diverged"])),
            (Column("selected", "yes_no"), "is_selected"),
        ],
    )


def build_metrics_table(rows: Sequence[BenchCellRow]) -> SortableTable:
    """Build the table of task-specific metrics, which has no rows if the task has none."""
    caption = "Task metrics of the mean model after the last epoch, averaged over seeds."
    return build_task_metrics_table(caption, rows, ROW_ID_FIELDS, "task_metrics")


def build_traffic_table(rows: Sequence[BenchCellRow]) -> SortableTable:
    """Build the table of consensus distance, dispersion, traffic and training time."""
    baseline_bytes = {
        (row["variant"], row["n"]): get_scaled_mean(row["sent_bytes_per_step"])
        for row in rows
        if row["algorithm"] == BASELINE_ALGORITHM
    }

    def traffic_ratio(row: BenchCellRow) -> float | None:
        sent = get_scaled_mean(row["sent_bytes_per_step"])
        baseline = baseline_bytes.get((row["variant"], row["n"]))
        return sent / baseline if sent is not None and baseline else None

    def make_dispersion_field(key: str) -> Field:
        short = "Gini (1e-3)" if key == "gini" else ""
        column = Column(f"{get_metric_label(key)} (1e-3)", "number", 3, short=short)
        return column, lambda row: get_scaled_mean(row[key], 1e3)

    return build_table(
        "Consensus distance, dispersion of tensor norms, traffic per replica, and training time "
        "on this machine. A simulation's time covers all replicas and does not predict "
        "distributed speed.",
        rows,
        [
            *ROW_ID_FIELDS,
            (Column("consensus distance", "magnitude", 3, short="consensus dist."), "disagreement"),
            *map(make_dispersion_field, DISPERSION_KEYS),
            (
                Column("MB per step", "number", 4, short="MB/step"),
                lambda row: get_scaled_mean(row["sent_bytes_per_step"], 1e-6),
            ),
            (Column("traffic / all-reduce", "number", 2, short="x all-reduce"), traffic_ratio),
            (Column("time (s)", "number", 1), "seconds"),
        ],
    )


def build_correlations_table(
    rows: Sequence[CorrelationRow], quality: QualityMetric
) -> SortableTable:
    """Build the table of rank correlations between each metric and the quality metric."""

    def format_metric(row: CorrelationRow) -> str:
        return get_metric_label(row["metric"]) + (f", {row['variant']}" if row["variant"] else "")

    return build_table(
        f"Spearman rank correlation with {quality.label} across topologies, averaged over seeds.",
        rows,
        [
            (Column("metric"), format_metric),
            (Column("n", "number", 0), "n"),
            (Column("algorithm"), "algorithm_name"),
            (CORRELATION_COLUMN, "mean"),
            (Column("95% CI"), format_summary_interval),
            (Column("graphs", "number", 0), "graphs"),
            SEEDS_FIELD,
        ],
    )


def build_tensor_dispersion_table(rows: Sequence[TensorDispersionRow]) -> SortableTable:
    """Build the table of each parameter tensor's dispersion across replicas."""

    def make_field(key: str) -> Field:
        return Column(f"{get_metric_label(key)} (1e-3)", "number", 3), lambda row: 1e3 * row[key]

    return build_table(
        "Dispersion of each parameter tensor's norm across replicas before gossip, averaged over "
        "epochs and seeds.",
        rows,
        [*ROW_ID_FIELDS, (Column("tensor"), "tensor"), *map(make_field, DISPERSION_KEYS)],
    )


def build_training_length_table(rows: Sequence[Mapping[str, int]]) -> SortableTable:
    """Build the table of batch size, steps, epochs and examples at each world size."""
    names = {
        "n": "n",
        "batch_size": "batch size per replica",
        "steps_per_epoch": "steps per epoch",
        "epochs": "epochs",
        "examples": "examples seen",
    }
    fields: list[Field] = [(Column(name, "number", 0), key) for key, name in names.items()]
    return build_table("Training length at each number of replicas.", rows, fields)


def get_metric_label(metric: str) -> str:
    """Return the display label of a metric key."""
    return METRIC_LABELS.get(metric, metric.replace("_", " "))
