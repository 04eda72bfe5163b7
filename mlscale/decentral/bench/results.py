"""Build the result of `decentral bench` or `decentral report`, with its findings in words.

A finding claims "higher", "lower", "better" or "worse" only if its 95% CI excludes zero.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.comparison import (
    INTERVAL_METHOD,
    VERDICT_BY_SIGN,
    format_verdict,
    get_interval_sign,
)
from mlscale.core.report.numbers import format_count, format_mean_with_ci, format_percentage_points
from mlscale.core.results import Metric, Result
from mlscale.decentral.bench.config import ADA_GRAPH_NAME
from mlscale.decentral.bench.summary import (
    MIN_GRAPHS_FOR_CORRELATION,
    build_bench_cell_rows,
    build_tensor_dispersion_rows,
    compute_accuracy_difference,
    compute_correlations,
    find_baseline_row,
    group_comparable_rows,
)
from mlscale.decentral.bench.training_runs import BENCH_METRIC_UNITS
from mlscale.decentral.rows import BenchCellRow, CorrelationRow, get_metric_summary, get_row_value

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import RunStatus
    from mlscale.decentral.bench.config import BenchConfig
    from mlscale.decentral.bench.training_runs import TrainingLength, TrainingRun

HEADLINE_METRICS = ("accuracy", "local_accuracy", "disagreement", "gini", "sent_bytes_per_step")
METRIC_DEFINITIONS = {
    "accuracy": "test accuracy of the mean model after the last epoch",
    "connections": "degree: maximum in-degree of any replica in a step, averaged over epochs",
    "dispersion": (
        "spread of each parameter tensor's norm across replicas, before gossip in an epoch's "
        "last step, averaged over tensors and epochs"
    ),
    "difference": "relative to all-reduce with the same seed, initial weights and batches",
    "correlation": "Spearman rank correlation across topologies per seed, averaged over seeds",
    "interval": INTERVAL_METHOD,
}
"""Definitions of the reported metrics, for the result's protocol."""


def build_bench_result(
    study: str,
    training_runs: Sequence[TrainingRun],
    config: BenchConfig,
    *,
    scales: Sequence[TrainingLength],
    status: RunStatus,
) -> Result:
    """Build the benchmark's result from its training runs."""
    protocol = {
        "task": config.task,
        "seeds": config.seeds,
        "replicas": config.replicas,
        "lr": config.lr,
        "lr_scaling": config.lr_scaling,
        "split": config.split,
        "examples": ", ".join(f"{scale.examples:,} at n = {scale.n}" for scale in scales),
    }
    return compare_training_runs(
        study,
        training_runs,
        protocol=protocol,
        status=status,
        scales=[dataclasses.asdict(scale) | {"examples": scale.examples} for scale in scales],
    )


def compare_training_runs(
    study: str,
    training_runs: Sequence[TrainingRun],
    *,
    protocol: Mapping[str, Any],
    status: RunStatus = "complete",
    scales: Sequence[Mapping[str, Any]] = (),
) -> Result:
    """Compare training runs: one row per configuration, rank correlations and findings."""
    rows = build_bench_cell_rows(training_runs)
    correlated = compute_correlations(rows)
    metrics = {
        f"{row['algorithm']}/{row['label']}/n{row['n']}/{name}": Metric(
            summary["mean"], BENCH_METRIC_UNITS[name], len(row["seeds"]), summary["ci95"]
        )
        for row in rows
        for name in HEADLINE_METRICS
        if (summary := get_row_value(row, name)) is not None
    }
    return Result(
        study=study,
        metrics=metrics,
        protocol={**protocol, **METRIC_DEFINITIONS},
        tables={
            "cells": rows,
            "correlations": correlated,
            "tensors": build_tensor_dispersion_rows(training_runs),
            "verdict": build_findings(rows, correlated),
            "scales": list(scales),
        },
        status=status,
    )


def build_findings(
    rows: Sequence[BenchCellRow], correlated: Sequence[CorrelationRow]
) -> list[dict[str, Any]]:
    """Summarize each group of compared topologies in a sentence or two per topic."""
    findings = []
    for (variant, n, algorithm), group_rows in group_comparable_rows(rows):
        names = {"variant": variant, "n": n, "algorithm": algorithm}
        rhos = {
            row["measure"]: row
            for row in correlated
            if all(get_row_value(row, name) == value for name, value in names.items())
        }
        baseline = find_baseline_row(variant, n, rows)
        sentences = {
            "connections": _describe_degree_effect(group_rows, rhos.get("neighbours")),
            "dispersion": _describe_dispersion_effect(group_rows, rhos.get("gini")),
            "all-reduce": _describe_baseline_differences(group_rows),
            ADA_GRAPH_NAME: _describe_ada(group_rows, baseline),
            "diverged": _describe_divergence(rows, variant, n, algorithm),
        }
        nonempty = {topic: sentence for topic, sentence in sentences.items() if sentence}
        findings.append({**names, "sentences": nonempty})
    return findings


def _format_correlation(row: CorrelationRow) -> str:
    seeds = format_count(len(row["seeds"]), "seed")
    if row["tied_seeds"]:
        seeds += f" ({format_count(len(row['tied_seeds']), 'seed')} excluded for ties)"
    return f"rank correlation {format_mean_with_ci(row)} over {row['graphs']} graphs, {seeds}"


def _format_points(summary: Mapping[str, Any]) -> str:
    return format_mean_with_ci(
        summary, functools.partial(format_percentage_points, digits=2), " points"
    )


def _describe_degree_effect(group_rows: Sequence[BenchCellRow], rho: CorrelationRow | None) -> str:
    if rho is None:
        return _explain_missing_correlation(group_rows, "degree")
    finding_by_sign = {
        1: "A higher degree was associated with higher accuracy",
        -1: "A higher degree was associated with lower accuracy",
        0: "Degree and accuracy show no significant correlation",
        None: "Too few seeds to test whether degree and accuracy are correlated",
    }
    sentence = f"{finding_by_sign[get_interval_sign(rho['ci95'])]}: {_format_correlation(rho)}."
    ordered = sorted(
        group_rows, key=lambda row: float(get_metric_summary(row, "neighbours")["mean"])
    )
    sparsest, densest = ordered[0], ordered[-1]
    gap = compute_accuracy_difference(densest, sparsest)
    if gap is None:
        return sentence
    return (
        f"{sentence} {_format_label_with_degree(densest)} minus "
        f"{_format_label_with_degree(sparsest)}: {_format_points(gap)}."
    )


def _format_label_with_degree(row: BenchCellRow) -> str:
    return f"{row['label']} (degree {get_metric_summary(row, 'neighbours')['mean']:.3g})"


def _explain_missing_correlation(group_rows: Sequence[BenchCellRow], metric: str) -> str:
    if len(group_rows) < MIN_GRAPHS_FOR_CORRELATION:
        return ""
    return f"No rank correlation: accuracy or {metric} was identical on all topologies."


def _describe_dispersion_effect(
    group_rows: Sequence[BenchCellRow], rho: CorrelationRow | None
) -> str:
    if rho is None:
        return _explain_missing_correlation(group_rows, "dispersion")
    finding_by_sign = {
        1: "More dispersion of tensor norms was associated with higher accuracy",
        -1: "More dispersion of tensor norms was associated with lower accuracy",
        0: "Dispersion of tensor norms and accuracy show no significant correlation",
        None: (
            "Too few seeds to test whether dispersion of tensor norms and accuracy are correlated"
        ),
    }
    return f"{finding_by_sign[get_interval_sign(rho['ci95'])]}: Gini {_format_correlation(rho)}."


def _describe_baseline_differences(group_rows: Sequence[BenchCellRow]) -> str:
    compared = [
        (row["label"], row["difference"]) for row in group_rows if row["difference"] is not None
    ]
    if not compared:
        return ""
    parts = []
    for sign, heading in (
        (-1, "Worse than all-reduce"),
        (1, "Better than all-reduce"),
        (0, "No significant difference from all-reduce"),
        (None, "Compared with all-reduce (too few seeds for a CI)"),
    ):
        entries = [
            f"{label} {_format_points(difference)}"
            for label, difference in compared
            if get_interval_sign(difference["ci95"]) == sign
        ]
        if entries:
            parts.append(f"{heading}: {'; '.join(entries)}.")
    return " ".join(parts)


def _describe_ada(group_rows: Sequence[BenchCellRow], baseline: BenchCellRow | None) -> str:
    """Compare Ada with all-reduce, and with the topology whose traffic is closest to Ada's.

    That topology is chosen by cost, not accuracy, because picking the best would bias the result.
    """
    for ada in group_rows:
        if ada["graph"] == ADA_GRAPH_NAME:
            break
    else:
        return ""
    num_bytes = get_metric_summary(ada, "sent_bytes_per_step")["mean"]
    parts = []
    if baseline is not None and ada["difference"] is not None:
        traffic_ratio = num_bytes / get_metric_summary(baseline, "sent_bytes_per_step")["mean"]
        parts.append(
            f"Ada vs. all-reduce: {_format_points(ada['difference'])} with {traffic_ratio:.2f} "
            "times the traffic."
        )
    others = [row for row in group_rows if row is not ada]
    if others:
        nearest = min(
            others,
            key=lambda row: abs(get_metric_summary(row, "sent_bytes_per_step")["mean"] - num_bytes),
        )
        gap = compute_accuracy_difference(ada, nearest)
        if gap is not None:
            nearest_ratio = num_bytes / get_metric_summary(nearest, "sent_bytes_per_step")["mean"]
            parts.append(
                f"Ada vs. {nearest['label']}, which is closest in traffic (Ada sends "
                f"{nearest_ratio:.2f} times as much): "
                f"{format_verdict(VERDICT_BY_SIGN[get_interval_sign(gap['ci95'])])}, "
                f"{_format_points(gap)}."
            )
    return " ".join(parts)


def _describe_divergence(rows: Sequence[BenchCellRow], variant: str, n: int, algorithm: str) -> str:
    entries = [
        f"{row['label']} in {len(row['diverged'])} of "
        f"{len(row['diverged']) + len(row['seeds']) + len(row['unfinished'])} seeds"
        for row in rows
        if row["diverged"]
        and (row["variant"], row["n"]) == (variant, n)
        and row["algorithm"] in (algorithm, "allreduce")
    ]
    return (
        f"{'; '.join(entries)}. Diverged seeds are excluded, which biases these means upward."
        if entries
        else ""
    )
