"""The tables of a benchmark, for its page, for files and for the terminal.

They need no numpy, so that a stored result shows at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column, SortableTable
from mlscale.core.report.numbers import interval_of, mean_of
from mlscale.decentral.bench.config import BASELINE

if TYPE_CHECKING:
    from collections.abc import Sequence

Row = dict[str, Any]
DISPERSION = ("gini", "cv", "iod", "qcd")
"""The measures of `training.dispersion`."""
NAMES = (Column("graph", short="graph"), Column("n", "number", 0), Column("algorithm"))
"""What a row is of."""


def accuracies(rows: Sequence[Row]) -> SortableTable:
    """Return how good mean models are, by themselves and beside all-reduce."""
    missing = [name for name in ("diverged", "unfinished") if any(row[name] for row in rows)]
    return SortableTable(
        caption="Means over seeds. Less all-reduce: percentage points, paired by seed.",
        columns=(
            *NAMES,
            Column("connections", "number", 1, "most replicas that one receives from", "links"),
            Column("accuracy, %", "percent", 2, "of the mean model", "accuracy"),
            Column("95 %", short="95 %"),
            Column("less all-reduce", "percent", 2, short="gain"),
            Column("its 95 %", short="95 %"),
            Column("replicas, %", "percent", 2, "mean accuracy of replicas by themselves"),
            Column("seeds", "number", 0),
            *(Column(name, "number", 0, short=name) for name in missing),
        ),
        rows=tuple(
            (
                *_names(row),
                mean_of(row["neighbours"]),
                mean_of(row["accuracy"]),
                interval_of(row["accuracy"], factor=100),
                mean_of(row["difference"]),
                interval_of(row["difference"], factor=100),
                mean_of(row["local_accuracy"]),
                len(row["seeds"]),
                *(len(row[name]) for name in missing),
            )
            for row in rows
        ),
    )


def costs(rows: Sequence[Row]) -> SortableTable:
    """Return how far apart replicas are, and what each sends."""
    whole = {
        (row["variant"], row["n"]): mean_of(row["sent_bytes_per_step"])
        for row in rows
        if row["algorithm"] == BASELINE
    }

    def times(row: Row) -> float | None:
        mine, its = mean_of(row["sent_bytes_per_step"]), whole.get((row["variant"], row["n"]))
        return mine / its if mine is not None and its else None

    return SortableTable(
        caption="How far apart replicas are, what each sends, and the time of these runs on this "
        "machine: a simulation's is that of all replicas in turn, and no forecast.",
        columns=(
            *NAMES,
            Column("disagreement", "magnitude", 3, short="apart"),
            *(
                Column(f"{name}, 1e-3", "number", 3, short="gini, 1e-3" if name == "gini" else "")
                for name in DISPERSION
            ),
            Column("MB a step", "number", 4, short="MB"),
            Column("times all-reduce", "number", 2, short="times all-reduce"),
            Column("seconds", "number", 1),
        ),
        rows=tuple(
            (
                *_names(row),
                mean_of(row["disagreement"]),
                *(mean_of(row[name], 1e3) for name in DISPERSION),
                mean_of(row["sent_bytes_per_step"], 1e-6),
                times(row),
                mean_of(row["seconds"]),
            )
            for row in rows
        ),
    )


def correlations(rows: Sequence[Row]) -> SortableTable:
    """Return how measures rank with accuracy."""
    return SortableTable(
        caption="Spearman's rank correlation with accuracy over graphs, mean over seeds.",
        columns=(
            Column("measure"),
            Column("n", "number", 0),
            Column("algorithm"),
            Column("correlation", "number", 2),
            Column("95 %"),
            Column("graphs", "number", 0),
            Column("seeds", "number", 0),
        ),
        rows=tuple(
            (
                in_words(row["measure"]) + (f", {row['variant']}" if row["variant"] else ""),
                row["n"],
                row["algorithm"],
                row["mean"],
                interval_of(row),
                row["graphs"],
                len(row["seeds"]),
            )
            for row in rows
        ),
    )


def tensors(rows: Sequence[Row]) -> SortableTable:
    """Return how much the norms of each tensor differ over replicas."""
    return SortableTable(
        caption="Of each parameter tensor's norm over replicas before mixing: means over epochs "
        "and seeds.",
        columns=(
            *NAMES,
            Column("tensor"),
            *(Column(f"{name}, 1e-3", "number", 3) for name in DISPERSION),
        ),
        rows=tuple(
            (
                *_names(row),
                row["tensor"],
                *(1e3 * row[name] for name in DISPERSION),
            )
            for row in rows
        ),
    )


def scales(rows: Sequence[Row]) -> SortableTable:
    """Return how long training runs are."""
    names = {
        "n": "n",
        "batch": "batch of a replica",
        "steps_per_epoch": "steps an epoch",
        "epochs": "epochs",
        "examples": "examples seen",
    }
    return SortableTable(
        caption="How long training runs are at each number of replicas.",
        columns=tuple(Column(name, "number", 0) for name in names.values()),
        rows=tuple(tuple(row[key] for key in names) for row in rows),
    )


def in_words(measure: str) -> str:
    """Return what tables call a measure."""
    return measure.replace("neighbours", "connections").replace("_", " ")


def _names(row: Row) -> tuple[str, int, str]:
    return row["label"], row["n"], row["algorithm"]
