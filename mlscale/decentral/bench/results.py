"""The result of a benchmark, or of stored training runs side by side, and what it says in words.

Every sentence that says "more", "less", "better" or "worse" has a 95 % interval that leaves out
zero behind it.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.comparison import BETTER, INTERVAL_METHOD, side
from mlscale.core.report.numbers import counted, estimate, points
from mlscale.core.results import Metric, Result
from mlscale.decentral.bench.config import ADA
from mlscale.decentral.bench.summary import (
    FEWEST_GRAPHS,
    baseline_of,
    cell_rows,
    correlations,
    difference_in_accuracy,
    groups,
    tensor_rows,
)
from mlscale.decentral.bench.training_runs import MEASURES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Status
    from mlscale.decentral.bench.config import BenchConfig
    from mlscale.decentral.bench.training_runs import Scale, TrainingRun

Row = dict[str, Any]
HEADLINE = ("accuracy", "local_accuracy", "disagreement", "gini", "sent_bytes_per_step")
CONVENTIONS = {
    "accuracy": "of the mean model on all test examples, after the last epoch",
    "connections": "the most replicas that one receives from in a step, mean over epochs",
    "dispersion": "of each parameter tensor's norm over replicas, before mixing in the last step "
    "of an epoch; mean over tensors and epochs",
    "difference": "to all-reduce with the same seed, so from the same weights and batches",
    "correlation": "Spearman's over graphs, of each seed; then the mean over seeds",
    "interval": INTERVAL_METHOD,
}
"""What the numbers mean."""


def outcome(
    study: str,
    training_runs: Sequence[TrainingRun],
    config: BenchConfig,
    *,
    scales: Sequence[Scale],
    status: Status,
) -> Result:
    """Return the result of a benchmark's training runs."""
    protocol = {
        "task": config.task,
        "seeds": config.seeds,
        "replicas": config.replicas,
        "lr": config.lr,
        "lr_scaling": config.lr_scaling,
        "split": config.split,
        "examples": ", ".join(f"{scale.examples:,} at n = {scale.n}" for scale in scales),
    }
    return side_by_side(
        study,
        training_runs,
        protocol=protocol,
        status=status,
        scales=[dataclasses.asdict(scale) | {"examples": scale.examples} for scale in scales],
    )


def side_by_side(
    study: str,
    training_runs: Sequence[TrainingRun],
    *,
    protocol: Mapping[str, Any],
    status: Status = "complete",
    scales: Sequence[Mapping[str, Any]] = (),
) -> Result:
    """Return training runs compared: a row for each cell, correlations, and what they say."""
    rows = cell_rows(training_runs)
    correlated = correlations(rows)
    metrics = {
        f"{row['algorithm']}/{row['label']}/n{row['n']}/{name}": Metric(
            row[name]["mean"], MEASURES[name], len(row["seeds"]), row[name]["ci95"]
        )
        for row in rows
        for name in HEADLINE
        if row[name] is not None
    }
    return Result(
        study=study,
        metrics=metrics,
        protocol={**protocol, **CONVENTIONS},
        tables={
            "cells": rows,
            "correlations": correlated,
            "tensors": tensor_rows(training_runs),
            "verdict": verdicts(rows, correlated),
            "scales": list(scales),
        },
        status=status,
    )


def verdicts(rows: Sequence[Row], correlated: Sequence[Row]) -> list[dict[str, Any]]:
    """Return what to take from each group of graphs: topics and a sentence or two on each."""
    found = []
    for (variant, n, algorithm), own in groups(rows):
        names = {"variant": variant, "n": n, "algorithm": algorithm}
        rhos = {
            row["measure"]: row
            for row in correlated
            if all(row[name] == value for name, value in names.items())
        }
        baseline = baseline_of(variant, n, rows)
        sentences = {
            "connections": _connections(own, rhos.get("neighbours")),
            "dispersion": _dispersion(own, rhos.get("gini")),
            "all-reduce": _against_baseline(own),
            ADA: _ada(own, baseline),
            "diverged": _diverged(rows, variant, n, algorithm),
        }
        found_out = {topic: sentence for topic, sentence in sentences.items() if sentence}
        found.append({**names, "sentences": found_out})
    return found


def _rho(row: Row) -> str:
    seeds = counted(len(row["seeds"]), "seed")
    if row["tied_seeds"]:
        seeds += f" ({counted(len(row['tied_seeds']), 'seed')} more without any order)"
    return f"rank correlation {estimate(row)} over {row['graphs']} graphs, {seeds}"


def _points_of(found: Mapping[str, Any]) -> str:
    return estimate(found, functools.partial(points, digits=2), " points")


def _connections(own: Sequence[Row], rho: Row | None) -> str:
    if rho is None:
        return _no_rank(own, "connections")
    words = {
        1: "More connections went with better accuracy",
        -1: "More connections went with worse accuracy",
        0: "Connections and accuracy show no clear link over these seeds",
        None: "Too few seeds to tell whether connections and accuracy are linked",
    }
    said = f"{words[side(rho['ci95'])]}: {_rho(rho)}."
    ordered = sorted(own, key=lambda row: float(row["neighbours"]["mean"]))
    fewest, most = ordered[0], ordered[-1]
    between = difference_in_accuracy(most, fewest)
    if between is None:
        return said
    return f"{said} {_linked(most)} less {_linked(fewest)}: {_points_of(between)}."


def _linked(row: Row) -> str:
    return f"{row['label']} (connections: {row['neighbours']['mean']:.3g})"


def _no_rank(own: Sequence[Row], measure: str) -> str:
    if len(own) < FEWEST_GRAPHS:
        return ""
    return f"No rank correlation: accuracy or {measure} were the same on all graphs."


def _dispersion(own: Sequence[Row], rho: Row | None) -> str:
    if rho is None:
        return _no_rank(own, "dispersion")
    words = {
        1: "Accuracy was better where replicas' norms differed more",
        -1: "Accuracy was worse where replicas' norms differed more",
        0: "Dispersion of norms and accuracy show no clear link over these seeds",
        None: "Too few seeds to tell whether dispersion of norms and accuracy are linked",
    }
    return f"{words[side(rho['ci95'])]}: of gini, {_rho(rho)}."


def _against_baseline(own: Sequence[Row]) -> str:
    compared = [row for row in own if row["difference"] is not None]
    if not compared:
        return ""
    parts = []
    for where, words in (
        (-1, "Worse than all-reduce"),
        (1, "Better than all-reduce"),
        (0, "No clear difference from all-reduce over these seeds"),
        (None, "Beside all-reduce, with too few seeds for intervals"),
    ):
        named = [
            f"{row['label']} {_points_of(row['difference'])}"
            for row in compared
            if side(row["difference"]["ci95"]) == where
        ]
        if named:
            parts.append(f"{words}: {'; '.join(named)}.")
    return " ".join(parts)


def _ada(own: Sequence[Row], baseline: Row | None) -> str:
    """Set Ada beside all-reduce, and beside the graph whose bytes are nearest to its own.

    That graph is chosen by its cost, not by its accuracy: the best of several would be favored.
    """
    for ada in own:
        if ada["graph"] == ADA:
            break
    else:
        return ""
    num_bytes = ada["sent_bytes_per_step"]["mean"]
    parts = []
    if baseline is not None and ada["difference"] is not None:
        share = num_bytes / baseline["sent_bytes_per_step"]["mean"]
        parts.append(
            f"Ada against all-reduce: {_points_of(ada['difference'])} with {share:.2f} times its "
            "bytes."
        )
    others = [row for row in own if row is not ada]
    if others:
        near = min(others, key=lambda row: abs(row["sent_bytes_per_step"]["mean"] - num_bytes))
        against = difference_in_accuracy(ada, near)
        if against is not None:
            times = num_bytes / near["sent_bytes_per_step"]["mean"]
            parts.append(
                f"Against {near['label']}, whose bytes are nearest ({times:.2f} times as many): "
                f"{BETTER[side(against['ci95'])]}, {_points_of(against)}."
            )
    return " ".join(parts)


def _diverged(rows: Sequence[Mapping[str, Any]], variant: str, n: int, algorithm: str) -> str:
    named = [
        f"{row['label']} in {len(row['diverged'])} of "
        f"{len(row['diverged']) + len(row['seeds']) + len(row['unfinished'])} seeds"
        for row in rows
        if row["diverged"]
        and (row["variant"], row["n"]) == (variant, n)
        and row["algorithm"] in (algorithm, "allreduce")
    ]
    return f"{'; '.join(named)}. Means leave these out, which favours them." if named else ""
