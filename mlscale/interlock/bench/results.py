"""Results of `mlscale interlock bench`: accuracy loss and speedup relative to end-to-end 1F1B."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, NotRequired

from mlscale.core.comparison import (
    INTERVAL_METHOD,
    MeanDifference,
    assess_noninferiority,
    summarize_values,
)
from mlscale.core.report.numbers import format_fixed, format_mean_with_ci, format_percentage_points
from mlscale.core.results import Result
from mlscale.core.sweep import (
    LR_SELECTION_METHOD,
    LearningRateRow,
    SeedSweep,
    SeedValues,
    compare_paired,
    get_seeds,
    is_job_complete,
    make_metric,
    select_best_lr,
)
from mlscale.interlock.config import parse_strategy_reach
from mlscale.interlock.plan.simulation import compute_1f1b_period, simulate_pipeline

if TYPE_CHECKING:
    from mlscale.core.results import RunStatus
    from mlscale.core.runs import Run
    from mlscale.core.sweep import RecordsBySeed
    from mlscale.interlock.bench.costs import StrategyCostRow
    from mlscale.interlock.config import BenchConfig

BASELINE_STRATEGY = "end-to-end"
BASELINE_VERDICT = "reference"
ACCURACY_UNIT = "of the test's targets"


class StrategyRow(LearningRateRow):
    """A row of the `strategies` table: a training strategy at its best learning rate.

    `curve` is the mean test loss after each epoch. The comparison fields are present if end-to-end
    training completed.
    """

    strategy: str
    missing_seeds: list[int]
    curve: list[float]
    speedup: NotRequired[float]
    difference: NotRequired[MeanDifference | None]
    verdict: NotRequired[str]
    noninferiority: NotRequired[str | None]


class StrategyAssessment(NamedTuple):
    """A strategy's predicted speedup over 1F1B and its non-inferiority verdict."""

    strategy: str
    speedup: float
    noninferiority: str | None


def make_sweep(config: BenchConfig) -> SeedSweep:
    """Define the sweep over learning rates and training strategies."""
    return SeedSweep(
        axes={"lr": config.lrs, "strategy": config.strategies},
        seeds=get_seeds(config),
        format_key="{strategy}, lr {lr:g}/{seed}".format,
    )


def compare_strategies_with_1f1b(
    config: BenchConfig, run: Run, costs: list[StrategyCostRow], *, status: RunStatus
) -> Result:
    """Compare the strategies over the completed training runs, and attach their measured costs."""
    sweep = make_sweep(config)
    rows: dict[str, StrategyRow] = {}
    for name in config.strategies:
        best = select_best_lr(
            _build_row(name, lr, runs, config)
            for lr in config.lrs
            if (runs := sweep.group_by_seed(run.records, is_job_complete, strategy=name, lr=lr))
        )
        if best is not None:
            best["speedup"] = predict_speedup(name, config)
            rows[name] = best
        num_completed = len(best["seeds"]) if best else 0
        if num_completed < config.seeds:
            run.note(f"{name}: only {num_completed} of {config.seeds} seeds completed")
    findings: dict[str, str] = {}
    recommendation = "unknown: end-to-end training did not complete"
    if (baseline := rows.get(BASELINE_STRATEGY)) is not None:
        for row in rows.values():
            _add_baseline_comparison(row, baseline, config.accuracy_margin)
        findings = {
            name: _describe_strategy(row) for name, row in rows.items() if row is not baseline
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
        recommendation = recommend_strategy(assessments, config.accuracy_margin)
    return Result(
        study=run.study,
        metrics={
            f"{name}/accuracy": make_metric(row["accuracy"], ACCURACY_UNIT)
            for name, row in rows.items()
        },
        protocol={
            "task": config.task,
            "stages": config.stages,
            "epochs": config.epochs,
            "learning_rates": list(config.lrs),
            "chosen": LR_SELECTION_METHOD,
            "speed-up": f"predicted relative to 1F1B with {config.micro_batches} micro-batches and "
            f"one worker per stage; an auxiliary head costs {config.head:g} of a forward pass",
            "interval": INTERVAL_METHOD,
            "accuracy_margin": config.accuracy_margin,
            "non-inferior": "the interval of the accuracy difference from end-to-end training "
            "lies above minus the margin, and both strategies completed every seed",
        },
        tables={
            "strategies": list(rows.values()),
            "answer": recommendation,
            "found": findings,
            "costs": costs,
        },
        status=status,
    )


def _build_row(strategy: str, lr: float, runs: RecordsBySeed, config: BenchConfig) -> StrategyRow:
    return {
        "strategy": strategy,
        "lr": lr,
        "seeds": list(runs),
        "missing_seeds": [seed for seed in get_seeds(config) if seed not in runs],
        "test_loss": summarize_values(records[-1]["test_loss"] for records in runs.values()),
        "accuracy": summarize_values(records[-1]["accuracy"] for records in runs.values()),
        "curve": [
            sum(records[epoch]["test_loss"] for records in runs.values()) / len(runs)
            for epoch in range(config.epochs)
        ],
    }


def predict_speedup(strategy: str, config: BenchConfig) -> float:
    """Predict a strategy's speedup over 1F1B, averaged over all epochs."""
    halves = strategy.split("+")
    periods = [
        simulate_pipeline(
            config.stages,
            parse_strategy_reach(half, config.stages),
            num_parts=config.micro_batches,
            head=config.head,
        ).period
        for half in halves
    ]
    return compute_1f1b_period(config.stages, config.micro_batches) / (sum(periods) / len(periods))


def _add_baseline_comparison(row: StrategyRow, baseline: StrategyRow, margin: float) -> None:
    """Add the paired accuracy difference from end-to-end training and its verdicts to a row."""
    if row is baseline:
        row["difference"], row["verdict"], row["noninferiority"] = None, BASELINE_VERDICT, None
        return
    paired, verdict = compare_paired(
        SeedValues(row["seeds"], row["accuracy"]),
        SeedValues(baseline["seeds"], baseline["accuracy"]),
    )
    noninferiority = assess_noninferiority(paired["ci95"] if paired else None, margin)
    # Diverged seeds are excluded from the interval, which would then favor the survivors.
    if noninferiority == "non-inferior" and (row["missing_seeds"] or baseline["missing_seeds"]):
        noninferiority = "inconclusive"
    row["difference"], row["verdict"], row["noninferiority"] = paired, verdict, noninferiority


def recommend_strategy(assessments: list[StrategyAssessment], margin: float) -> str:
    """Return a sentence on whether any faster strategy is non-inferior to 1F1B.

    `margin` is the largest acceptable accuracy loss, as a fraction.
    """
    faster = sorted(
        (entry for entry in assessments if entry.speedup > 1 and entry.noninferiority),
        key=lambda entry: -entry.speedup,
    )
    if not faster:
        return "no: no strategy compared is faster than 1F1B in this configuration"
    limit = f"the {100 * margin:g}-point margin"
    for entry in faster:
        if entry.noninferiority == "non-inferior":
            return (
                f"yes, for {entry.strategy}: {format_fixed(entry.speedup)} times as fast "
                "(predicted), "
                f"and an accuracy loss beyond {limit} is ruled out"
            )
    undecided = [entry.strategy for entry in faster if entry.noninferiority == "inconclusive"]
    if undecided:
        return (
            f"inconclusive: an accuracy loss beyond {limit} is neither shown nor ruled out for "
            f"{', '.join(undecided)}"
        )
    return f"only at a loss of accuracy: every faster strategy loses more than {limit}"


def _describe_strategy(row: StrategyRow) -> str:
    """Describe a strategy's speed and accuracy relative to 1F1B."""
    if row["difference"] is None:
        return "no completed seed in common with end-to-end training"
    quality = (
        f"accuracy {format_mean_with_ci(row['difference'], format_percentage_points, ' points')}, "
        f"{row['noninferiority']}"
    )
    if row["speedup"] <= 1:
        return f"no faster than 1F1B (speedup {format_fixed(row['speedup'])}); {quality}"
    return f"{format_fixed(row['speedup'])} times as fast as 1F1B; {quality}"
