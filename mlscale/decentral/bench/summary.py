"""Training runs side by side: means over seeds, differences seed by seed, rank correlations.

Shape letters: R seeds; K epochs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.comparison import by_seed, curve_over_seeds, difference, over_seeds, spearman
from mlscale.decentral.bench.config import BASELINE
from mlscale.decentral.bench.training_runs import MEASURES
from mlscale.decentral.training.dispersion import MEASURES as DISPERSION

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.comparison import Difference
    from mlscale.decentral.bench.training_runs import TrainingRun

Row = dict[str, Any]
CURVES = ("accuracy", "disagreement", "gini")
CORRELATED = (*DISPERSION, "disagreement", "neighbours", "sent_bytes_per_step")
"""What is set against accuracy."""
FEWEST_GRAPHS = 3
"""Two graphs are in the same order or in the other one, and that says nothing."""


def cell_rows(training_runs: Sequence[TrainingRun]) -> list[Row]:
    """Return a row for each cell: its seeds, its measures with intervals, its curves.

    Training runs that diverged or are unfinished are named, and count in no mean.
    """
    rows = []
    for cell in dict.fromkeys(training.cell for training in training_runs):
        own = [training for training in training_runs if training.cell == cell]
        done = [one for one in own if one.outcome == "trained" and one.epochs]
        done.sort(key=lambda training: training.seed)
        row: Row = {
            **cell._asdict(),
            "label": cell.label,
            "seeds": [training.seed for training in done],
            "diverged": sorted(one.seed for one in own if one.outcome == "diverged"),
            "unfinished": sorted(one.seed for one in own if one.outcome == "unfinished"),
        }
        measured = [training.measures() for training in done]
        for name in MEASURES:
            row[name] = over_seeds([one[name] for one in measured])
        if cell.graph is None:
            row["neighbours"] = None  # a mean over all is no neighbor
        row["curves"] = _curves(done)
        rows.append(row)
    for row in rows:
        baseline = baseline_of(row["variant"], row["n"], rows)
        row["difference"] = None
        if baseline is not None and row is not baseline:
            row["difference"] = difference_in_accuracy(row, baseline)
    return rows


def difference_in_accuracy(first: Row, second: Row) -> Difference | None:
    """Return the accuracy of the first cell less that of the second, paired by seed."""
    mine, others = (by_seed(row["seeds"], row["accuracy"]) for row in (first, second))
    return difference(mine, others)


def groups(rows: Sequence[Row]) -> list[tuple[tuple[str, int, str], list[Row]]]:
    """Return the rows on graphs that are compared with one another, by variant, n, algorithm."""
    found: dict[tuple[str, int, str], list[Row]] = {}
    for row in rows:
        if row["graph"] is not None and row["seeds"]:
            key = row["variant"], row["n"], row["algorithm"]
            found.setdefault(key, []).append(row)
    return list(found.items())


def baseline_of(variant: str, n: int, rows: Sequence[Row]) -> Row | None:
    """Return the row of all-reduce for so many replicas."""
    for row in rows:
        if (row["variant"], row["n"], row["algorithm"]) == (variant, n, BASELINE) and row["seeds"]:
            return row
    return None


def correlations(rows: Sequence[Row]) -> list[Row]:
    """Return how measures rank with accuracy over graphs, each seed by itself, then over seeds.

    Only seeds count with which every graph was trained, and none where a measure is the same on
    all graphs.
    """
    found = []
    for (variant, n, algorithm), own in groups(rows):
        if len(own) < FEWEST_GRAPHS:
            continue
        accuracy = [by_seed(row["seeds"], row["accuracy"]) for row in own]
        common = [seed for seed in accuracy[0] if all(seed in one for one in accuracy)]
        for name in CORRELATED:
            measure = [by_seed(row["seeds"], row[name]) for row in own]
            by_rank = {
                seed: spearman([one[seed] for one in measure], [one[seed] for one in accuracy])
                for seed in common
                if all(seed in one for one in measure)
            }
            known = {seed: rho for seed, rho in by_rank.items() if rho is not None}
            rho = over_seeds(list(known.values()))
            if rho is not None:
                names = {"variant": variant, "n": n, "algorithm": algorithm, "measure": name}
                tied = [seed for seed, one in by_rank.items() if one is None]
                counted = {"graphs": len(own), "seeds": list(known), "tied_seeds": tied}
                found.append({**names, **counted, **rho})
    return found


def tensor_rows(training_runs: Sequence[TrainingRun]) -> list[Row]:
    """Return the dispersion of each parameter tensor in each cell, mean over epochs and seeds."""
    found = []
    for cell in dict.fromkeys(training.cell for training in training_runs):
        done = [one for one in training_runs if one.cell == cell and one.outcome == "trained"]
        measured = [training.tensors() for training in done if training.epochs]
        for tensor in measured[0] if measured else ():
            means = {
                measure: float(np.mean([one[tensor][measure] for one in measured]))
                for measure in DISPERSION
            }
            found.append({**cell._asdict(), "label": cell.label, "tensor": tensor, **means})
    return found


def _curves(training_runs: Sequence[TrainingRun]) -> Row | None:
    """Return the mean curves over epochs, each with an interval at each epoch."""
    if not training_runs:
        return None
    epochs = list(zip(*(training.epochs for training in training_runs), strict=False))
    curves: Row = {"epoch": [records[0]["epoch"] for records in epochs]}
    for name in CURVES:
        curves[name] = curve_over_seeds(
            np.transpose([[record[name] for record in records] for records in epochs])
        )
    return curves
