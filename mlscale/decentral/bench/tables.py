"""Tables of `decentral bench` for the HTML report, the exported files and the terminal.

This module does not import NumPy, so that stored results display quickly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.report.blocks import Column, SortableTable
from mlscale.core.report.numbers import format_summary_interval, get_scaled_mean
from mlscale.decentral.bench.config import BASELINE_ALGORITHM
from mlscale.decentral.rows import (
    BenchCellKeys,
    BenchCellRow,
    CorrelationRow,
    TensorDispersionRow,
    get_row_value,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.decentral.bench.quality import QualityMetric

DISPERSION_KEYS = ("gini", "cv", "iod", "qcd")
"""The keys of the metrics in `training.dispersion`."""
ROW_ID_COLUMNS = (Column("graph", short="graph"), Column("n", "number", 0), Column("algorithm"))
"""The columns that identify a row."""
QUALITY_COLUMNS = {
    "accuracy": (
        Column("accuracy (%)", "percent", 2, "Test accuracy of the mean model", "acc. %"),
        Column("vs. all-reduce", "percent", 2, short="vs. all-reduce"),
        Column("replica accuracy (%)", "percent", 2, "Mean accuracy of individual replicas"),
    ),
    "test_loss": (
        Column("test loss", "magnitude", 4, "Test loss of the mean model", "loss"),
        Column("vs. all-reduce", "magnitude", 3, short="vs. all-reduce"),
        Column("replica test loss", "magnitude", 4, "Mean test loss of individual replicas"),
    ),
}
"""The columns of each quality metric: the mean model, its difference, and the replicas."""
METRIC_LABELS = {
    "neighbours": "degree",
    "disagreement": "consensus distance",
    "gini": "Gini coefficient",
    "cv": "coefficient of variation",
    "iod": "index of dispersion",
    "qcd": "quartile dispersion",
}


def build_quality_table(rows: Sequence[BenchCellRow], quality: QualityMetric) -> SortableTable:
    """Build the table of the mean models' quality and its differences from all-reduce."""
    missing = [
        name for name in ("diverged", "unfinished") if any(get_row_value(row, name) for row in rows)
    ]
    value, difference, replicas = QUALITY_COLUMNS[quality.key]
    return SortableTable(
        caption=(
            f"Means over seeds. Differences from all-reduce are in {quality.difference_unit}, "
            "paired by seed."
        ),
        columns=(
            *ROW_ID_COLUMNS,
            Column("degree", "number", 1, "Maximum in-degree of any replica", "degree"),
            value,
            Column("95% CI", short="95% CI"),
            difference,
            Column("95% CI of the difference", short="95% CI"),
            replicas,
            Column("seeds", "number", 0),
            *(Column(name, "number", 0, short=name) for name in missing),
        ),
        rows=tuple(
            (
                *_get_key_cells(row),
                get_scaled_mean(row["neighbours"]),
                get_scaled_mean(row[quality.key]),
                quality.format_ci(row[quality.key]),
                get_scaled_mean(row["difference"]),
                quality.format_ci(row["difference"]),
                get_scaled_mean(get_row_value(row, f"local_{quality.key}")),
                len(row["seeds"]),
                *(len(get_row_value(row, name)) for name in missing),
            )
            for row in rows
        ),
    )


def build_task_metrics_tables(rows: Sequence[BenchCellRow]) -> list[SortableTable]:
    """Build the table of task-specific metrics, or no table if the task has none."""
    summaries = [row.get("task_metrics", {}) for row in rows]  # absent from older results
    names = list(dict.fromkeys(name for by_name in summaries for name in by_name))
    table = SortableTable(
        caption="Task metrics of the mean model after the last epoch, averaged over seeds.",
        columns=(*ROW_ID_COLUMNS, *(Column(name, "magnitude", 4, short=name) for name in names)),
        rows=tuple(
            (*_get_key_cells(row), *(get_scaled_mean(by_name.get(name)) for name in names))
            for row, by_name in zip(rows, summaries, strict=True)
        ),
    )
    return [table] if names else []


def build_traffic_table(rows: Sequence[BenchCellRow]) -> SortableTable:
    """Build the table of consensus distance, dispersion, traffic and training time."""
    baseline_bytes = {
        (row["variant"], row["n"]): get_scaled_mean(row["sent_bytes_per_step"])
        for row in rows
        if row["algorithm"] == BASELINE_ALGORITHM
    }

    def traffic_ratio(row: BenchCellRow) -> float | None:
        sent, baseline = (
            get_scaled_mean(row["sent_bytes_per_step"]),
            baseline_bytes.get((row["variant"], row["n"])),
        )
        return sent / baseline if sent is not None and baseline else None

    return SortableTable(
        caption=(
            "Consensus distance, dispersion of tensor norms, traffic per replica, and training "
            "time on this machine. A simulation's time covers all replicas and does not predict "
            "distributed speed."
        ),
        columns=(
            *ROW_ID_COLUMNS,
            Column("consensus distance", "magnitude", 3, short="consensus dist."),
            *(
                Column(
                    f"{get_metric_label(name)} (1e-3)",
                    "number",
                    3,
                    short="Gini (1e-3)" if name == "gini" else "",
                )
                for name in DISPERSION_KEYS
            ),
            Column("MB per step", "number", 4, short="MB/step"),
            Column("traffic / all-reduce", "number", 2, short="x all-reduce"),
            Column("time (s)", "number", 1),
        ),
        rows=tuple(
            (
                *_get_key_cells(row),
                get_scaled_mean(row["disagreement"]),
                *(get_scaled_mean(get_row_value(row, name), 1e3) for name in DISPERSION_KEYS),
                get_scaled_mean(row["sent_bytes_per_step"], 1e-6),
                traffic_ratio(row),
                get_scaled_mean(row["seconds"]),
            )
            for row in rows
        ),
    )


def build_correlations_table(
    rows: Sequence[CorrelationRow], quality: QualityMetric
) -> SortableTable:
    """Build the table of rank correlations between each metric and the quality metric."""
    return SortableTable(
        caption=(
            f"Spearman rank correlation with {quality.label} across topologies, averaged over "
            "seeds."
        ),
        columns=(
            Column("metric"),
            Column("n", "number", 0),
            Column("algorithm"),
            Column("correlation", "number", 2),
            Column("95% CI"),
            Column("graphs", "number", 0),
            Column("seeds", "number", 0),
        ),
        rows=tuple(
            (
                get_metric_label(row["measure"])
                + (f", {row['variant']}" if row["variant"] else ""),
                row["n"],
                row["algorithm"],
                row["mean"],
                format_summary_interval(row),
                row["graphs"],
                len(row["seeds"]),
            )
            for row in rows
        ),
    )


def build_tensor_dispersion_table(rows: Sequence[TensorDispersionRow]) -> SortableTable:
    """Build the table of each parameter tensor's dispersion across replicas."""
    return SortableTable(
        caption=(
            "Dispersion of each parameter tensor's norm across replicas before gossip, averaged "
            "over epochs and seeds."
        ),
        columns=(
            *ROW_ID_COLUMNS,
            Column("tensor"),
            *(Column(f"{get_metric_label(name)} (1e-3)", "number", 3) for name in DISPERSION_KEYS),
        ),
        rows=tuple(
            (
                *_get_key_cells(row),
                row["tensor"],
                *(1e3 * get_row_value(row, name) for name in DISPERSION_KEYS),
            )
            for row in rows
        ),
    )


def build_training_length_table(rows: Sequence[Mapping[str, int]]) -> SortableTable:
    """Build the table of batch size, steps, epochs and examples at each world size."""
    names = {
        "n": "n",
        "batch": "batch size per replica",
        "steps_per_epoch": "steps per epoch",
        "epochs": "epochs",
        "examples": "examples seen",
    }
    return SortableTable(
        caption="Training length at each number of replicas.",
        columns=tuple(Column(name, "number", 0) for name in names.values()),
        rows=tuple(tuple(row[key] for key in names) for row in rows),
    )


def get_metric_label(metric: str) -> str:
    """Return the display label of a metric key."""
    return METRIC_LABELS.get(metric, metric.replace("_", " "))


def _get_key_cells(row: BenchCellKeys) -> tuple[str, int, str]:
    return row["label"], row["n"], row["algorithm"]
