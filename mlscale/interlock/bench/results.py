"""What the benchmark comes to: quality lost to end-to-end training, beside the time won."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.comparison import (
    BETTER,
    INTERVAL_METHOD,
    assess_noninferiority,
    by_seed,
    difference,
    over_seeds,
    side,
)
from mlscale.core.report.numbers import estimate, fixed, points
from mlscale.core.results import Metric, Result
from mlscale.interlock.config import reach_of
from mlscale.interlock.plan.simulation import pipeline_period, simulate

if TYPE_CHECKING:
    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.interlock.config import BenchConfig

    Row = dict[str, Any]


def compare(config: BenchConfig, run: Run, costs: list[Row], *, status: Status) -> Result:
    """Compare the strategies over the training runs that are complete.

    Args:
        config: The benchmark.
        run: Holds the records; takes the page.
        costs: What each strategy keeps and sends.
        status: "failed" when some training runs are missing.
    """
    rows = [row for name in config.strategies if (row := best_rate(name, config, run.records))]
    whole = next((row for row in rows if row["strategy"] == "end-to-end"), None)
    found: dict[str, str] = {}
    in_short = "not known: end-to-end training did not end"
    for row in rows:
        row["speedup"] = speedup(row["strategy"], config)
        if whole is not None:
            row.update(_against(row, whole, config.accuracy_margin))
    if whole is not None:
        found = {row["strategy"]: _sentence(row) for row in rows if row is not whole}
        # A strategy without any completed run is still a candidate, with an unknown accuracy.
        failed = [
            {"strategy": name, "speedup": speedup(name, config), "noninferiority": "inconclusive"}
            for name in config.strategies
            if all(row["strategy"] != name for row in rows)
        ]
        in_short = answer([*rows, *failed], config.accuracy_margin)
    for name in config.strategies:
        num_completed = sum(len(row["seeds"]) for row in rows if row["strategy"] == name)
        if num_completed < config.seeds:
            run.note(f"{name}: only {num_completed} of {config.seeds} seeds completed")
    result = Result(
        study=run.study,
        metrics={
            f"{row['strategy']}/accuracy": Metric(
                row["accuracy"]["mean"],
                "of the test's targets",
                len(row["seeds"]),
                row["accuracy"]["ci95"],
            )
            for row in rows
        },
        protocol={
            "task": config.task,
            "stages": config.stages,
            "epochs": config.epochs,
            "learning_rates": list(config.lrs),
            "chosen": "the learning rate with the least mean loss at the end, on the test examples",
            "speed-up": f"predicted, over 1F1B with {config.micro_batches} micro-batches, of "
            f"stages on workers of their own; a head takes {config.head:g} of a forward pass",
            "interval": INTERVAL_METHOD,
            "accuracy_margin": config.accuracy_margin,
            "non-inferior": "the interval of the accuracy difference from end-to-end training "
            "lies above minus the margin, and both strategies completed every seed",
        },
        tables={"strategies": rows, "answer": in_short, "found": found, "costs": costs},
        status=status,
    )
    if run.path is not None and rows:
        from mlscale.interlock.bench.report import write_report

        write_report(run, result)
    return result


def best_rate(name: str, config: BenchConfig, records: list[Row]) -> Row | None:
    """Return a strategy at the learning rate that is best over all seeds; None without one."""
    rows: list[Row] = []
    for lr in config.lrs:
        own = [
            record
            for record in records
            if (record["strategy"], record["lr"]) == (name, lr)
            and record["seed"] < config.seed + config.seeds
        ]
        last = {record["seed"]: record for record in own if record.get("outcome") == "complete"}
        if last:
            seeds = sorted(last)
            curves = {seed: [one for one in own if one["seed"] == seed] for seed in seeds}
            missing = sorted(set(range(config.seed, config.seed + config.seeds)) - set(seeds))
            row: Row = {"strategy": name, "lr": lr, "seeds": seeds, "missing_seeds": missing}
            for key in ("test_loss", "accuracy"):
                row[key] = over_seeds([last[seed][key] for seed in seeds])
            row["curve"] = [
                sum(curves[seed][epoch]["test_loss"] for seed in seeds) / len(seeds)
                for epoch in range(config.epochs)
            ]
            rows.append(row)
    return min(rows, key=lambda row: (-len(row["seeds"]), row["test_loss"]["mean"]), default=None)


def speedup(strategy: str, config: BenchConfig) -> float:
    """Return how many times as fast as 1F1B a strategy is predicted to be, over all epochs."""
    halves = strategy.split("+")
    periods = [
        simulate(
            config.stages,
            reach_of(half, config.stages),
            num_parts=config.micro_batches,
            head=config.head,
        ).period
        for half in halves
    ]
    return pipeline_period(config.stages, config.micro_batches) / (sum(periods) / len(periods))


def _against(row: Row, reference: Row, margin: float) -> Row:
    """Return the paired accuracy difference from end-to-end training, and its verdicts."""
    if row is reference:
        return {"difference": None, "verdict": "reference", "noninferiority": None}
    paired = difference(
        by_seed(row["seeds"], row["accuracy"]), by_seed(reference["seeds"], reference["accuracy"])
    )
    ci95 = paired["ci95"] if paired else None
    noninferiority = assess_noninferiority(ci95, margin)
    # Diverged seeds are excluded from the interval, which would then favor the survivors.
    if noninferiority == "non-inferior" and (row["missing_seeds"] or reference["missing_seeds"]):
        noninferiority = "inconclusive"
    return {"difference": paired, "verdict": BETTER[side(ci95)], "noninferiority": noninferiority}


def answer(rows: list[Row], margin: float) -> str:
    """Return a sentence on whether any faster strategy is non-inferior to 1F1B.

    Args:
        rows: One row per strategy.
        margin: Largest acceptable accuracy loss, as a fraction.
    """
    faster = sorted(
        (row for row in rows if row["speedup"] > 1 and row["noninferiority"]),
        key=lambda row: -row["speedup"],
    )
    if not faster:
        return "no: no strategy compared is faster here"
    limit = f"the {100 * margin:g}-point margin"
    for row in faster:
        if row["noninferiority"] == "non-inferior":
            return (
                f"yes, for {row['strategy']}: {fixed(row['speedup'])} times the speed, predicted, "
                f"and an accuracy loss beyond {limit} is ruled out"
            )
    undecided = [row["strategy"] for row in faster if row["noninferiority"] == "inconclusive"]
    if undecided:
        return (
            f"inconclusive: an accuracy loss beyond {limit} is neither shown nor ruled out for "
            f"{', '.join(undecided)}"
        )
    return f"only at a loss of accuracy: every faster strategy loses more than {limit}"


def _sentence(row: Row) -> str:
    """Return a strategy's speed and accuracy relative to 1F1B, in words."""
    if row["difference"] is None:
        return "shares no seed with end-to-end training"
    quality = f"accuracy {estimate(row['difference'], points, ' points')}, {row['noninferiority']}"
    if row["speedup"] <= 1:
        return f"no faster than 1F1B here ({fixed(row['speedup'])} times); {quality}"
    return f"{fixed(row['speedup'])} times as fast as 1F1B; {quality}"
