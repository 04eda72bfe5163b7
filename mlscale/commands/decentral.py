"""`mlscale decentral`: decentralized SGD on a communication graph."""

from __future__ import annotations

from dataclasses import replace

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, Invocation, TrainingReport
from mlscale.commands.task_metrics import LANGUAGE_MODEL_METRICS, TASK_CONDITIONS, get_task_kind
from mlscale.core.gates.declarations import (
    ALL_METRICS,
    MetricSet,
    at_least_zero,
    prefix_names,
    read_conditions,
)
from mlscale.core.report.panels import Panel
from mlscale.core.runs.files import RunPolicy
from mlscale.core.user_code.trust import shorten_class_reference
from mlscale.decentral.bench.config import BENCH_PRESETS, BenchConfig, ReportConfig
from mlscale.decentral.graphs.config import GraphsConfig
from mlscale.decentral.graphs.file_size import get_size_defaults
from mlscale.decentral.plan.config import PlanConfig
from mlscale.decentral.training.config import (
    TRAIN_PRESETS,
    TrainConfig,
    get_bench_defaults,
    get_train_defaults,
)


def _prepare_replica_processes(config: TrainConfig) -> None:
    """Let the replicas import torch in parallel with this process."""
    from mlscale.decentral.training.startup import prepare_replica_processes

    prepare_replica_processes(config)


def _select_variant(invocation: Invocation[GraphsConfig]) -> Invocation[GraphsConfig]:
    """With `--plot`, select the variant that writes a run directory."""
    return (
        replace(invocation, command=DECENTRAL_GRAPH_PLOTS_COMMAND)
        if invocation.config.plot
        else invocation
    )


_ACCURACIES = ("accuracy", "local_accuracy")
_LOSSES = ("test_loss", "local_test_loss", *LANGUAGE_MODEL_METRICS)
_DIAGNOSTICS = ("disagreement", "gini", "sent_bytes_per_step")
_BENCH_CELL = "{algorithm}/{graph}/n{replicas}/"
TRAIN_METRICS = MetricSet(
    higher=_ACCURACIES,
    lower=_LOSSES,
    neither=(*_DIAGNOSTICS, "initial_test_loss"),
    task_metrics="{metric}",
    conditions=TASK_CONDITIONS,
    worst_values=at_least_zero(*_ACCURACIES),
)
BENCH_METRICS = MetricSet(
    higher=prefix_names(_BENCH_CELL, *_ACCURACIES),
    lower=prefix_names(_BENCH_CELL, *_LOSSES),
    neither=prefix_names(_BENCH_CELL, *_DIAGNOSTICS),
    placeholders=lambda config: {
        "algorithm": ["allreduce", *config["algorithms"]],
        "replicas": config["n"],
    },
    task_metrics=_BENCH_CELL + "{metric}",
    conditions=TASK_CONDITIONS,
    worst_values=at_least_zero(*prefix_names(_BENCH_CELL, *_ACCURACIES)),
    over_seeds=ALL_METRICS,
)
REPORT_METRICS = replace(
    BENCH_METRICS,
    neither=(*BENCH_METRICS.neither, _BENCH_CELL + "{task_metric}"),
    over_seeds=(),
    placeholders=None,
    task_metrics="",
    conditions={
        "task": lambda document: get_task_kind(document["protocol"]),
        **read_conditions("protocol", "data", "test_data", "data_dir"),
    },
)

DECENTRAL_TRAIN_COMMAND = Command(
    name="decentral.train",
    summary="Train with decentralized SGD on a communication graph.",
    examples=("mlscale decentral train --graph exp --gpus 8",),
    config_type=TrainConfig,
    run="mlscale.decentral.training.run:run",
    answer="mlscale.decentral.training.answer:answer_train",
    summarize="mlscale.decentral.terminal:summarize_train",
    suggest_next="mlscale.decentral.training.answer:suggest_baseline",
    metrics=TRAIN_METRICS,
    presets=TRAIN_PRESETS,
    defaults=get_train_defaults,
    label=lambda config: f"{shorten_class_reference(config.algorithm)}-{config.graph}",
    prepare=_prepare_replica_processes,
    distributed=True,
    report=TrainingReport(
        panels=(
            Panel(
                "Test accuracy",
                {
                    "accuracy": "mean model",
                    "local_accuracy": "replica mean",
                    "local_accuracy_min": "worst replica",
                    "local_accuracy_max": "best replica",
                },
            ),
            Panel("Loss", {"train_loss": "train (replicas)", "test_loss": "test (mean model)"}),
            Panel(
                "Test loss of the replicas",
                {
                    "local_test_loss": "replica mean",
                    "local_test_loss_max": "worst replica",
                    "local_test_loss_min": "best replica",
                },
            ),
            Panel("Test bits per byte", {"bits_per_byte": "mean model"}),
            Panel("Test perplexity", {"perplexity": "mean model"}),
            Panel("Consensus distance", {"disagreement": "consensus distance"}),
            Panel(
                "Dispersion of tensor norms",
                {
                    "gini": "Gini coefficient",
                    "cv": "coefficient of variation",
                    "qcd": "quartile coefficient",
                },
            ),
            Panel("Index of dispersion of norms", {"iod": "variance / mean"}),
            Panel("Learning rate", {"lr": "learning rate"}),
            Panel(
                "Replicas and graph degree",
                {"replicas": "active replicas", "neighbors": "maximum in-degree"},
            ),
            Panel("Bytes sent per replica and step", {"sent_bytes_per_step": "bytes"}),
            Panel("Time per epoch (s)", {"seconds": "training", "waited_s": "waiting for peers"}),
        ),
        next_commands=("mlscale decentral report RUN",),
        extra_sections="mlscale.decentral.training.report:build_report_sections",
    ),
)
DECENTRAL_BENCH_COMMAND = Command(
    name="decentral.bench",
    summary="Compare graphs and algorithms with all-reduce over several seeds.",
    examples=(
        "mlscale decentral bench --graphs ring,exp --n 8 --seeds 3",
        "mlscale decentral bench --graphs ring,ada --algorithms atc,diloco --lrs 0.03,0.1,0.3",
        "mlscale decentral bench --graphs ring,exp --algorithms atc,sgp --versus atc",
    ),
    config_type=BenchConfig,
    run="mlscale.decentral.bench.run:run",
    summarize="mlscale.decentral.terminal:summarize_bench",
    answer="mlscale.decentral.bench.answer:answer_bench",
    metrics=BENCH_METRICS,
    presets=BENCH_PRESETS,
    defaults=get_bench_defaults,
    label=lambda config: config.task_label,
    policy=RunPolicy(nested_runs=("unfinished/*",), nested_study="decentral.train"),
)
DECENTRAL_REPORT_COMMAND = Command(
    name="decentral.report",
    summary="Combine stored benchmarks and training runs in one report.",
    examples=("mlscale decentral report runs/ring runs/exp",),
    config_type=ReportConfig,
    run="mlscale.decentral.bench.stored:run",
    summarize="mlscale.decentral.terminal:summarize_bench",
    answer="mlscale.decentral.bench.answer:answer_bench",
    metrics=REPORT_METRICS,
    label=lambda config: config.runs[0].name,
    policy=ALWAYS_RECOMPUTE,
)
DECENTRAL_GRAPHS_COMMAND = Command(
    name="decentral.graphs",
    summary="List communication graphs with their degree and spectral gap.",
    examples=("mlscale decentral graphs --n 16 --plot",),
    config_type=GraphsConfig,
    run="mlscale.decentral.graphs.run:run",
    summarize="mlscale.decentral.terminal:summarize_graphs",
    answer="mlscale.decentral.graphs.answer:answer_graphs",
    defaults=get_size_defaults,
    label=lambda config: "graphs",
    rewrite=_select_variant,
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
)
DECENTRAL_GRAPH_PLOTS_COMMAND = replace(
    DECENTRAL_GRAPHS_COMMAND, name="decentral.drawings", creates_run_dir=True, hidden=True
)
DECENTRAL_PLAN_COMMAND = Command(
    name="decentral.plan",
    summary="Estimate the communication volume and time per step for each graph.",
    examples=("mlscale decentral plan --params 350M --n 64",),
    config_type=PlanConfig,
    run="mlscale.decentral.plan.run:run",
    summarize="mlscale.decentral.terminal:summarize_plan",
    answer="mlscale.decentral.plan.answer:answer_plan",
    defaults=get_size_defaults,
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
)

GROUP_COMMANDS = (
    DECENTRAL_TRAIN_COMMAND,
    DECENTRAL_BENCH_COMMAND,
    DECENTRAL_REPORT_COMMAND,
    DECENTRAL_GRAPHS_COMMAND,
    DECENTRAL_GRAPH_PLOTS_COMMAND,
    DECENTRAL_PLAN_COMMAND,
)
