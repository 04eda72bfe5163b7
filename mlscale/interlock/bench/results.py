"""Results of `mlscale interlock bench`: accuracy loss and speedup relative to end-to-end 1F1B."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from mlscale.core.report.answers import name_accuracy
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import (
    INTERVAL_METHOD,
    REFERENCE_VERDICT,
    assess_noninferiority,
    summarize_values,
)
from mlscale.core.sweeps.baselines import TRAIN_LONGER_ADVICE, TrivialBaseline
from mlscale.core.sweeps.seed_sweep import (
    RecordsBySeed,
    SeedSweep,
    SeedValues,
    compare_paired,
    get_seeds,
    is_job_complete,
    make_metric,
    select_best_lr,
)
from mlscale.interlock.bench.recommendation import (
    StrategyAssessment,
    describe_strategy,
    recommend_strategy,
)
from mlscale.interlock.bench.rows import StrategyRow
from mlscale.interlock.bench.target_loss import predict_time
from mlscale.interlock.config import BenchConfig
from mlscale.interlock.strategies import parse_method
from mlscale.supervised.sweeps.lr_tuning import (
    describe_lr_selection,
    select_reported_records,
    warn_if_lr_at_edge,
)
from mlscale.supervised.sweeps.targets import choose_target_loss, find_cost_to_loss

if TYPE_CHECKING:
    from mlscale.interlock.bench.costs import StrategyCostRow

BASELINE_STRATEGY = "end-to-end"
LOCAL_STRATEGY = "local"
DEFAULT_TARGET_LOSS = (
    "each seed's final loss with local or end-to-end training, whichever is higher, or a lower "
    "loss of theirs if a strategy passes that before its first evaluation"
)
MIN_LOSS_CHANGE = 0.001
"""Fraction by which training must move the test loss. Not every task has a trivial baseline."""
ACCURACY_UNIT = "fraction of test targets"


def make_sweep(config: BenchConfig) -> SeedSweep:
    """Define the sweep over learning rates and training strategies."""
    return SeedSweep(
        axes={"lr": config.lrs, "strategy": config.strategies},
        seeds=get_seeds(config),
        format_key="{strategy}, lr {lr:g}/{seed}".format,
    )


def compare_strategies_with_1f1b(
    config: BenchConfig,
    run: Run,
    costs: list[StrategyCostRow],
    *,
    status: RunStatus,
    has_accuracy: bool = True,
    accuracy_protocol: Mapping[str, str] | None = None,
    metric_names: Sequence[str] = (),
    loss_unit: str = "nats",
    trivial: TrivialBaseline | None = None,
    num_test_examples: int = 1,
) -> Result:
    """Compare the strategies over the completed training runs, and attach their measured costs.

    Args:
        config: The benchmark's configuration.
        run: Has the records of the training runs.
        costs: The result of `measure_costs`.
        status: The status of the sweep.
        has_accuracy: Whether the task reports accuracy. Otherwise the test loss is compared.
        accuracy_protocol: The result of `describe_accuracy`.
        metric_names: Names of the task's custom metrics.
        loss_unit: The unit of the test loss.
        trivial: The task's trivial baseline, which a model must beat to count as trained.
        num_test_examples: The size of the test set.
    """
    accuracy = name_accuracy("accuracy", accuracy_protocol or {})
    rows = _build_rows(config, run, metric_names)
    margin = config.accuracy_margin if has_accuracy else config.loss_margin
    findings: dict[str, str] = {}
    recommendation = "unknown: end-to-end training did not complete"
    if (baseline := rows.get(BASELINE_STRATEGY)) is not None:
        for row in rows.values():
            _add_baseline_comparison(row, baseline, margin)
        untrained = _withhold_verdicts(rows, trivial, num_test_examples)
        findings = {
            name: describe_strategy(row, accuracy)
            for name, row in rows.items()
            if row is not baseline
        }
        assessments = [
            StrategyAssessment(name, row["speedup"], row["noninferiority"])
            for name, row in rows.items()
        ]
        # A strategy without any completed run is still a candidate, with an unknown accuracy.
        assessments += [
            StrategyAssessment(name, predict_speedup(name, config), "inconclusive")
            for name in config.strategies
            if name not in rows
        ]
        recommendation = (
            f"unknown: end-to-end training {untrained}; {TRAIN_LONGER_ADVICE}"
            if untrained
            else recommend_strategy(
                assessments, margin, has_accuracy=has_accuracy, accuracy=accuracy
            )
        )
    versus = {}
    if config.versus not in (None, BASELINE_STRATEGY):
        versus["versus"] = config.versus
        for row in rows.values():
            _add_difference(row, rows.get(config.versus or ""))
    difference = f"{accuracy} difference" if has_accuracy else "relative test loss reduction"
    return Result(
        study=run.study,
        metrics={
            f"{name}/{key}": metric
            for name, row in rows.items()
            for key, metric in _make_metrics(row, loss_unit).items()
        },
        protocol={
            "task": config.task_label,
            "stages": config.stages,
            "epochs": config.epochs,
            "learning_rates": list(config.lrs),
            "chosen": describe_lr_selection(config.seeds, config.tuning_seeds),
            "speed-up": f"predicted relative to 1F1B with {config.micro_batches} micro-batches and "
            f"one worker per stage; an auxiliary head costs {config.head_time:g} of a forward pass",
            "confidence_interval": INTERVAL_METHOD,
            "local_loss_weight": config.local_loss_weight,
            "target_loss": DEFAULT_TARGET_LOSS
            if config.target_loss is None
            else config.target_loss,
            "accuracy_margin" if has_accuracy else "loss_margin": margin,
            "non-inferior": f"the interval of the {difference} from end-to-end training "
            "lies above minus the margin, and both strategies learned and completed every seed",
            **(accuracy_protocol or {}),
            **versus,
        },
        tables={
            "strategies": list(rows.values()),
            "answer": recommendation,
            "findings": findings,
            "costs": costs,
        },
        status=status,
    )


def _build_rows(
    config: BenchConfig, run: Run, metric_names: Sequence[str]
) -> dict[str, StrategyRow]:
    """Return a row for each strategy that has completed, at its best learning rate."""
    sweep = make_sweep(config)
    records = select_reported_records(sweep, run.records, config.tuning_seeds)
    rows: dict[str, StrategyRow] = {}
    for name in config.strategies:
        best = select_best_lr(
            _build_row(name, lr, runs, config, metric_names)
            for lr in config.lrs
            if (runs := sweep.group_by_seed(records, is_job_complete, strategy=name, lr=lr))
        )
        if best is not None:
            best["speedup"] = predict_speedup(name, config)
            rows[name] = best
            if best.get("activation_blowup"):
                run.note(_describe_blowup(best, config))
        num_completed = len(best["seeds"]) if best else 0
        if num_completed < config.seeds:
            run.note(f"{name}: only {num_completed} of {config.seeds} seeds completed")
    warn_if_lr_at_edge(run, {name: row["lr"] for name, row in rows.items()}, config.lrs)
    runs_by_strategy = {
        name: sweep.group_by_seed(records, is_job_complete, strategy=name, lr=row["lr"])
        for name, row in rows.items()
    }
    targets = {seed: _choose_target(seed, runs_by_strategy, config) for seed in sweep.seeds}
    for name, row in rows.items():
        _add_time_to_target(row, runs_by_strategy[name], targets, config)
        if name != LOCAL_STRATEGY and (local := rows.get(LOCAL_STRATEGY)):
            losses = (SeedValues(entry["seeds"], entry["test_loss"]) for entry in (row, local))
            row["loss_vs_local"] = compare_paired(*losses, higher_is_better=False).difference
    return rows


def _withhold_verdicts(
    rows: Mapping[str, StrategyRow], trivial: TrivialBaseline | None, num_examples: int
) -> str:
    """Call no untrained model non-inferior, and say how end-to-end training failed to learn.

    Models that have learned nothing are equally good under any strategy.
    """
    reasons = {name: _explain_untrained(row, trivial, num_examples) for name, row in rows.items()}
    for name, row in rows.items():
        is_untrained = reasons[name] or reasons[BASELINE_STRATEGY]
        if is_untrained and row["noninferiority"] == "non-inferior":
            row["noninferiority"] = "inconclusive"
    return reasons[BASELINE_STRATEGY]


def _explain_untrained(row: StrategyRow, trivial: TrivialBaseline | None, num_examples: int) -> str:
    """Say how a strategy has failed to learn, or return "" if it has learned."""
    accuracy = row["accuracy"]["mean"] if "accuracy" in row else None
    if trivial and not trivial.is_beaten(row["test_loss"]["mean"], accuracy, num_examples):
        return f"is not clearly better than {trivial.name}"
    curve = row["curve"]
    if len(curve) > 1 and max(curve) - min(curve) <= MIN_LOSS_CHANGE * abs(curve[0]):
        return "has not changed the test loss"
    return ""


def _build_row(
    strategy: str, lr: float, runs: RecordsBySeed, config: BenchConfig, metric_names: Sequence[str]
) -> StrategyRow:
    finals = [records[-1] for records in runs.values()]
    epochs = [record["epoch"] for record in next(iter(runs.values()))]
    row: StrategyRow = {
        "strategy": strategy,
        "lr": lr,
        "seeds": list(runs),
        "missing_seeds": [seed for seed in get_seeds(config) if seed not in runs],
        "validation_loss": summarize_values(final["validation_loss"] for final in finals),
        "test_loss": summarize_values(final["test_loss"] for final in finals),
        "curve": [
            sum(records[index]["test_loss"] for records in runs.values()) / len(runs)
            for index in range(len(epochs))
        ],
        "epochs": epochs,
    }
    if "accuracy" in finals[0]:
        row["accuracy"] = summarize_values(final["accuracy"] for final in finals)
    if metric_names:
        row["metrics"] = {
            name: summarize_values(final[name] for final in finals)
            for name in metric_names
            if all(final.get(name) is not None for final in finals)  # NaN is logged as None
        }
    if rms := [final["activation_rms"] for final in finals if final.get("activation_rms")]:
        row["activation_rms"] = max(rms)
        row["activation_blowup"] = any(final.get("activation_blowup") for final in finals)
    return row


def _choose_target(
    seed: int, runs_by_strategy: Mapping[str, RecordsBySeed], config: BenchConfig
) -> float | None:
    """Return a seed's target loss, or None if no run that could set the default has completed."""
    if config.target_loss is not None:
        return config.target_loss
    curves = {
        name: [record["test_loss"] for record in runs[seed]]
        for name, runs in runs_by_strategy.items()
        if seed in runs
    }
    references = [curves[name] for name in (LOCAL_STRATEGY, BASELINE_STRATEGY) if name in curves]
    candidates = [loss for losses in references for loss in (losses[-1], min(losses))]
    return choose_target_loss(candidates, list(curves.values())) if candidates else None


def _add_time_to_target(
    row: StrategyRow, runs: RecordsBySeed, targets: Mapping[int, float | None], config: BenchConfig
) -> None:
    """Add the predicted time to the target loss or its upper bound, if every seed reaches it."""
    row["time_to_target"] = None
    times = []
    is_bound = False
    for seed, records in runs.items():
        target = targets[seed]
        curve = [(record["epoch"], record["test_loss"]) for record in records]
        if target is not None and (epochs := find_cost_to_loss(curve, target)) is not None:
            times.append(predict_time(row["strategy"], config, epochs))
            is_bound = is_bound or records[0]["test_loss"] <= target
    if len(times) < config.seeds:
        return
    if is_bound:
        row["max_time_to_target"] = summarize_values(times)["mean"]
    else:
        row["time_to_target"] = summarize_values(times)


def _make_metrics(row: StrategyRow, loss_unit: str) -> dict[str, Metric]:
    """Return a strategy's headline metric, followed by the task's custom metrics."""
    headline = (
        {"accuracy": make_metric(row["accuracy"], ACCURACY_UNIT)}
        if "accuracy" in row
        else {"test_loss": make_metric(row["test_loss"], loss_unit)}
    )
    custom = row.get("metrics", {})
    return headline | {name: make_metric(summary, "") for name, summary in custom.items()}


def _describe_blowup(row: StrategyRow, config: BenchConfig) -> str:
    """Return the warning about a strategy whose activations are exploding."""
    name = row["strategy"]
    method = parse_method(row["strategy"])
    advice = "try lower --lrs"
    if config.training(name, row["lr"], config.seed).would_use_local_loss:
        advice = f"compare with {'+'.join(method.strategies)}@1, which adds each stage's own loss"
    return f"{name}: the activations of a stage were exploding during training; {advice}"


def predict_speedup(strategy: str, config: BenchConfig) -> float:
    """Predict a strategy's speedup over 1F1B, averaged over all epochs."""
    return 1 / predict_time(strategy, config, config.epochs)


def _add_difference(row: StrategyRow, reference: StrategyRow | None) -> None:
    """Set a row's paired difference and verdict. `reference` is None if it has not completed."""
    if row is reference or reference is None:
        row["difference"] = None
        row["verdict"] = REFERENCE_VERDICT if reference else ""
        return
    values = (
        SeedValues(entry["seeds"], entry.get("accuracy", entry["test_loss"]))
        for entry in (row, reference)
    )
    row["difference"], row["verdict"] = compare_paired(*values, higher_is_better="accuracy" in row)


def _add_baseline_comparison(row: StrategyRow, baseline: StrategyRow, margin: float) -> None:
    """Add the paired difference from end-to-end training and its verdicts to a row.

    For a task without accuracy, `margin` is a fraction of the baseline's mean test loss.
    """
    _add_difference(row, baseline)
    if row is baseline:
        row["noninferiority"] = None
        return
    paired = row["difference"]
    if "accuracy" not in row:
        margin *= abs(baseline["test_loss"]["mean"])
    noninferiority = assess_noninferiority(paired["ci95"] if paired else None, margin)
    # Diverged seeds are excluded from the interval, which would then favor the survivors.
    if noninferiority == "non-inferior" and (row["missing_seeds"] or baseline["missing_seeds"]):
        noninferiority = "inconclusive"
    row["noninferiority"] = noninferiority
