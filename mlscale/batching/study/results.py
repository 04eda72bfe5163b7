"""Results of `mlscale batch study`: each tuned method compared with the fixed batch sizes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from mlscale.batching.config import FIXED_BATCH_NAME_PREFIX, StudyConfig
from mlscale.batching.study.rows import BASELINE_VERDICT, MethodSummaryRow, TrainingCurve
from mlscale.batching.study.tradeoff import (
    compare_losses,
    compare_with_nearest_fixed,
    recommend_method,
)
from mlscale.batching.training.metrics import TaskMetrics, make_loss_column
from mlscale.batching.training.projection import describe_projection
from mlscale.batching.training.trainer import PROJECTED_WORKER_COUNTS
from mlscale.core.report.blocks import Column
from mlscale.core.report.numbers import format_fixed
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import INTERVAL_METHOD, REFERENCE_VERDICT, summarize_values
from mlscale.core.sweeps.seed_sweep import (
    RecordsBySeed,
    SeedSweep,
    get_seeds,
    is_job_complete,
    make_metric,
    select_best_lr,
)
from mlscale.supervised.sweeps.lr_tuning import (
    describe_lr_selection,
    select_reported_records,
    warn_if_lr_at_edge,
)
from mlscale.supervised.sweeps.targets import choose_target_loss


def make_batch_size_sweep(config: StudyConfig) -> SeedSweep:
    """Define the sweep over learning rates and methods (fixed batch sizes, then controllers)."""

    def format_key(method: str, lr: float, seed: int, first_batch_size: int | None = None) -> str:
        if method.startswith(FIXED_BATCH_NAME_PREFIX):
            return f"{method}, lr {lr:g}/{seed}"
        # Adding a smaller fixed batch size changes where the controllers start.
        return (
            f"{method} from {first_batch_size or min(config.fixed_batch_sizes)}, lr {lr:g}/{seed}"
        )

    return SeedSweep(
        axes={"lr": config.lrs, "method": list(config.method_names)},
        seeds=get_seeds(config),
        format_key=format_key,
        extra_key_fields=("first_batch_size",),
    )


def compare_methods(
    config: StudyConfig, run: Run, metrics: TaskMetrics, *, status: RunStatus
) -> Result:
    """Compare fixed batch sizes and controllers over the completed runs in `run.records`."""
    sweep = make_batch_size_sweep(config)
    records = select_reported_records(sweep, run.records, config.tuning_seeds)
    names = config.method_names
    rows = []
    for method, name in names.items():
        row = select_best_lr(
            _build_row(method, name, lr, runs, metrics)
            for lr in config.lrs
            if (runs := sweep.group_by_seed(records, is_job_complete, method=method, lr=lr))
        )
        if row is None:
            continue
        rows.append(row)
        if len(row["seeds"]) < config.seeds:
            run.note(
                f"{name}: only {len(row['seeds'])} of {config.seeds} seeds completed; "
                "excluding diverged seeds biases its mean"
            )
    warn_if_lr_at_edge(run, {row["name"]: row["lr"] for row in rows}, config.lrs)
    fixed_rows = [row for row in rows if row["method"].startswith(FIXED_BATCH_NAME_PREFIX)]
    baseline = select_best_lr(fixed_rows)  # The best batch size follows the same rule.
    versus = {}
    if config.reference_method is None:
        _add_differences(rows, baseline, BASELINE_VERDICT)
    else:
        versus["versus"] = names[config.reference_method]
        reference = next((row for row in rows if row["method"] == config.reference_method), None)
        _add_differences(rows, reference, REFERENCE_VERDICT)
    findings: dict[str, str] = {}
    target: dict[str, Any] = {}
    if baseline is not None:
        target_loss, definition = _choose_target(rows, baseline, config.loss_margin)
        target = {"quality": definition, "target_loss": target_loss}
        _add_costs_to_target(rows, target_loss)
        for row in rows:
            if row not in fixed_rows:
                row["nearest_fixed"] = compare_with_nearest_fixed(row, fixed_rows)
        findings = describe_controller_findings(rows, baseline, versus.get("versus"))
        findings["workers"] = describe_projection(config.micro_batch_size)
    return Result(
        study=run.study,
        metrics={
            f"{row['method']}/{name}": metric
            for row in rows
            for name, metric in _make_metrics(row, metrics.loss_unit).items()
        },
        protocol={
            "task": config.task_label,
            "epochs": config.epochs,
            "learning_rates": list(config.lrs),
            "seeds": config.seeds,
            "chosen": describe_lr_selection(config.seeds, config.tuning_seeds),
            **target,
            "confidence_interval": INTERVAL_METHOD,
            **versus,
        },
        tables={
            "methods": rows,
            "findings": findings,
            "recommendation": recommend_method(rows, config.loss_margin, config.seeds),
        },
        status=status,
    )


def _make_metrics(row: MethodSummaryRow, loss_unit: str) -> dict[str, Metric]:
    """Return a method's test loss, its accuracy if there is one, and the task's own metrics."""
    metrics = {"test_loss": make_metric(row["test_loss"], loss_unit)}
    for name, summary in {"accuracy": row.get("accuracy"), **row.get("metrics", {})}.items():
        if summary is not None:
            metrics[name] = make_metric(summary, "on the test set")
    return metrics


def _build_row(
    method: str, name: str, lr: float, runs: RecordsBySeed, metrics: TaskMetrics
) -> MethodSummaryRow:
    seeds = sorted(runs)
    curves = [runs[seed][:-1] for seed in seeds]
    outcomes = [runs[seed][-1] for seed in seeds]
    final_points = [curve[-1] for curve in curves]
    row: MethodSummaryRow = {
        "method": method,
        "name": name,
        "lr": lr,
        "seeds": seeds,
        "validation_loss": summarize_values(end["validation_loss"] for end in outcomes),
        "test_loss": summarize_values(point["test_loss"] for point in final_points),
        "steps": float(np.mean([point["steps"] for point in final_points])),
        "mean_batch": float(np.mean([point["step"] / point["steps"] for point in final_points])),
        "rounds": {
            str(workers): float(np.mean([outcome[f"rounds_{workers}"] for outcome in outcomes]))
            for workers in PROJECTED_WORKER_COUNTS
        },
        "each_s": float(np.mean([end["seconds"] / end["rounds_1"] for end in outcomes])),
        "curve": _average_curves(curves),
    }
    if metrics.has_accuracy:
        row["accuracy"] = summarize_values(point["accuracy"] for point in final_points)
    for key in metrics.custom:
        values = [point[key] for point in final_points]  # a non-finite value is logged as None
        row.setdefault("metrics", {})[key] = None if None in values else summarize_values(values)
    return row


def _average_curves(curves: list[list[dict[str, Any]]]) -> TrainingCurve:
    """Average the curves of all seeds, interpolated at the first seed's evaluation points."""
    samples = [point["step"] for point in curves[0]]

    def average(key: str) -> list[float]:
        interpolated = [
            np.interp(samples, [point["step"] for point in curve], [point[key] for point in curve])
            for curve in curves
        ]
        means: list[float] = np.mean(interpolated, axis=0).tolist()
        return means

    return {
        "step": samples,
        "steps": average("steps"),
        "batch": average("batch"),
        "test_loss": average("test_loss"),
    }


def _add_differences(
    rows: Sequence[MethodSummaryRow], reference: MethodSummaryRow | None, label: str
) -> None:
    """Add each row's paired loss reduction and verdict. The reference's own verdict is `label`."""
    for row in rows:
        if row is reference:
            row["difference"] = None
            row["verdict"] = label
        elif reference is not None:
            row["difference"], row["verdict"] = compare_losses(row, reference)


def _choose_target(
    rows: Sequence[MethodSummaryRow], baseline: MethodSummaryRow, margin: float
) -> tuple[float, str]:
    """Return the target loss and its definition.

    If the baseline overfits or barely improves, methods pass its final loss plus the margin before
    their first evaluation. Its lowest loss may still separate them.
    """
    final = baseline["test_loss"]["mean"]
    lowest = min(baseline["curve"]["test_loss"])
    source = "loss of the best fixed batch size"
    definitions = {
        lowest: f"lowest {source}",
        lowest + margin * abs(lowest): f"lowest {source} plus {100 * margin:g}%",
        final + margin * abs(final): f"final {source} plus {100 * margin:g}%",
    }
    target_loss = choose_target_loss(definitions, [row["curve"]["test_loss"] for row in rows])
    return target_loss, definitions[target_loss]


def _add_costs_to_target(rows: Sequence[MethodSummaryRow], target_loss: float) -> None:
    """Add each row's cost to reach the target loss or its upper bound, and its projected times."""
    micro_batch_s = float(np.median([row["each_s"] for row in rows]))
    for row in rows:
        curve = row["curve"]
        reached = [index for index, loss in enumerate(curve["test_loss"]) if loss <= target_loss]
        row["samples_to_quality"] = row["steps_to_quality"] = None
        if reached and reached[0] == 0:
            row["max_steps_to_quality"] = curve["steps"][0]
        elif reached:
            row["samples_to_quality"] = curve["step"][reached[0]]
            row["steps_to_quality"] = curve["steps"][reached[0]]
        row["projected_s"] = {
            workers: micro_batch_s * rounds for workers, rounds in row["rounds"].items()
        }


def make_study_loss_column(rows: Sequence[MethodSummaryRow]) -> Column:
    """Create the column that formats the test losses of all methods alike."""
    digits = 3 if "accuracy" in rows[0] else 4  # as many as fit in a terminal of 80 columns
    return make_loss_column((row["test_loss"]["mean"] for row in rows), digits, short="loss")


def describe_controller_findings(
    rows: Sequence[MethodSummaryRow], baseline: MethodSummaryRow, versus: str | None = None
) -> dict[str, str]:
    """Describe each controller's cost and final loss relative to the best fixed batch size.

    `versus` is the name of the method with which the losses were compared instead, if any.
    """
    loss = make_study_loss_column(rows).show(baseline["test_loss"]["mean"])
    findings = {BASELINE_VERDICT: f"{baseline['name']}, test loss {loss}"}
    baseline_steps = baseline["steps_to_quality"]
    baseline_samples = baseline["samples_to_quality"]
    for row in rows:
        if row["method"].startswith(FIXED_BATCH_NAME_PREFIX):
            continue
        steps = row["steps_to_quality"]
        samples = row["samples_to_quality"]
        cost = "mean loss never reached the target"
        if steps and samples and baseline_steps and baseline_samples:
            cost = (
                f"reached the target loss with {format_fixed(steps / baseline_steps)}x the steps "
                "and "
                f"{format_fixed(samples / baseline_samples)}x the samples of the best fixed batch "
                "size"
            )
        elif steps:
            cost = (
                f"reached the target loss in {steps:,.0f} steps, for which the best fixed batch "
                "size has only an upper bound"
            )
        elif "max_steps_to_quality" in row:
            cost = (
                "passed the target loss before its first evaluation, in at most "
                f"{row['max_steps_to_quality']:,.0f} steps"
            )
        if row.get("verdict", REFERENCE_VERDICT) != REFERENCE_VERDICT:
            comparison = f"final loss vs. {versus}" if versus else "final loss"
            cost += f"; {comparison}: {row['verdict']}"
        findings[row["name"]] = cost
    return findings
