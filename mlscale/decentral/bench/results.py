"""Build the result of `decentral bench` or `decentral report`."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from mlscale.core.report.answers import NEXT_TOKEN_ACCURACY
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.statistics.comparison import INTERVAL_METHOD
from mlscale.decentral.bench.answer import describe_shared_lr
from mlscale.decentral.bench.comparison import DEFAULT_COMPARISON, Comparison
from mlscale.decentral.bench.config import BenchConfig
from mlscale.decentral.bench.findings import build_findings
from mlscale.decentral.bench.quality import choose_quality_metric, choose_ranking_metric
from mlscale.decentral.bench.summary import (
    build_bench_cell_rows,
    build_tensor_dispersion_rows,
    compute_correlations,
)
from mlscale.decentral.bench.targets import build_target_rows, describe_targets
from mlscale.decentral.bench.training_runs import (
    BENCH_METRIC_UNITS,
    BenchCell,
    TrainingLength,
    TrainingRun,
)
from mlscale.decentral.bench.tuning import describe_tuning
from mlscale.decentral.rows import TuningRow, get_row_value
from mlscale.decentral.training.records import TASK_METRIC_UNIT

HEADLINE_METRICS = ("disagreement", "gini", "sent_bytes_per_step")
"""The headline metrics in addition to the quality metric."""
QUALITY_DEFINITIONS = {
    "accuracy": "test accuracy of the mean model after the last epoch",
    "test_loss": "test loss of the mean model after the last epoch; lower is better",
}
METRIC_DEFINITIONS = {
    "connections": "degree: maximum in-degree of any replica in a step, averaged over epochs",
    "dispersion": (
        "spread of each parameter tensor's norm across replicas, before gossip in an epoch's "
        "last step, averaged over tensors and epochs"
    ),
    "difference": "relative to `versus`, with the same seed, initial weights and batches",
    "correlation": "Spearman rank correlation across topologies per seed, averaged over seeds",
    "confidence_interval": INTERVAL_METHOD,
}
"""Definitions of the reported metrics, for the result's protocol."""


def build_bench_result(
    study: str,
    training_runs: Sequence[TrainingRun],
    config: BenchConfig,
    *,
    scales: Sequence[TrainingLength],
    status: RunStatus,
    tuning: Sequence[TuningRow] = (),
    comparison: Comparison = DEFAULT_COMPARISON,
) -> Result:
    """Build the benchmark's result from its training runs."""
    protocol = {
        "task": config.task_label,
        "seeds": config.seeds,
        "replica_engine": config.replica_engine,
        "lr": config.shared_lr,
        "lr_scaling": config.lr_scaling,
        "split": config.split,
        "examples": ", ".join(f"{scale.examples:,} at n = {scale.n}" for scale in scales),
    }
    if tuning:
        protocol["learning_rates"] = list(config.lrs)
        protocol["lr_selection"] = describe_tuning(config)
    return compare_training_runs(
        study,
        training_runs,
        protocol=protocol,
        status=status,
        scales=[dataclasses.asdict(scale) | {"examples": scale.examples} for scale in scales],
        tuning=tuning,
        comparison=comparison,
        target_loss=config.target_loss,
    )


def compare_training_runs(
    study: str,
    training_runs: Sequence[TrainingRun],
    *,
    protocol: Mapping[str, Any],
    status: RunStatus = "complete",
    scales: Sequence[Mapping[str, Any]] = (),
    tuning: Sequence[TuningRow] = (),
    comparison: Comparison = DEFAULT_COMPARISON,
    target_loss: float | None = None,
) -> Result:
    """Compare training runs: one row per configuration, rank correlations and findings."""
    rows = build_bench_cell_rows(training_runs, comparison)
    correlated = compute_correlations(rows)
    quality = choose_quality_metric(rows)
    key = quality.key
    ranking = choose_ranking_metric(rows)
    targets = build_target_rows(training_runs, target_loss, comparison)
    findings = build_findings(
        rows, compute_correlations(rows, ranking), comparison.versus, describe_shared_lr(protocol)
    )
    metrics = {}
    for row in rows:
        names = (key, f"local_{key}", *HEADLINE_METRICS, ranking.key)
        summaries = {name: get_row_value(row, name) for name in names} | row["task_metrics"]
        prefix = f"{row['algorithm']}/{BenchCell.from_record(row).label}/n{row['n']}"
        for name, summary in summaries.items():
            if summary is not None:
                unit = BENCH_METRIC_UNITS.get(name, TASK_METRIC_UNIT)
                metrics[f"{prefix}/{name}"] = Metric(
                    summary["mean"],
                    unit,
                    len(row["seeds"]),
                    summary["ci95"],
                    failed_seeds=len(row["diverged"]),
                )
    return Result(
        study=study,
        metrics=metrics,
        protocol={
            **protocol,
            key: quality.label
            if quality.label == NEXT_TOKEN_ACCURACY
            else QUALITY_DEFINITIONS[key],
            **METRIC_DEFINITIONS,
            "versus": comparison.versus,
            "compared_by": ranking.label,
        },
        tables={
            "cells": rows,
            "correlations": correlated,
            "tensors": build_tensor_dispersion_rows(training_runs, comparison),
            "verdict": findings,
            "scales": list(scales),
            "lr_tuning": list(tuning),
            "targets": targets,
            "target_verdict": describe_targets(targets),
        },
        status=status,
    )
