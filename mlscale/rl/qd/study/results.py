"""Results of `mlscale qd study`: each batch size compared with a baseline, and a cost model.

Shape suffixes: N batch sizes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, NamedTuple, NotRequired, TypedDict

import numpy as np

from mlscale.core.report.numbers import format_count, format_fixed, format_magnitude
from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.statistics.comparison import SeedSummary, index_by_seed, summarize_values
from mlscale.core.sweeps.seed_sweep import (
    RecordsBySeed,
    SeedSweep,
    SeedValues,
    compare_paired,
    get_seeds,
    make_metric,
)
from mlscale.rl.qd.answer import HELD_OUT_DEFINITION
from mlscale.rl.qd.study.config import StudyConfig, uses_cpu_time
from mlscale.rl.qd.tasks.base import QdTask
from mlscale.rl.qd.tasks.user_task import UserTask

BASELINE_BATCH_SIZE = 256
EQUIVALENCE_MARGIN = 0.01
"""Relative QD-score difference below which two archives count as equivalent."""
MIN_USEFUL_GENERATIONS = 20
"""Below this many generations, a lower QD-score is attributed to too few generations."""
NEGLIGIBLE_OVERHEAD_FRACTION = 0.1
"""Fraction of a generation's time below which the fixed overhead is negligible."""


class EquivalenceVerdict(StrEnum):
    """The outcome of an equivalence test."""

    EQUIVALENT = "same within 1%"
    DIFFERENT = "differs"
    INCONCLUSIVE = "inconclusive"
    BASELINE = "baseline"


class BatchSizeRow(TypedDict):
    """A row of the `batch_sizes` table.

    `absolute_difference` is the 95% CI of the QD-score minus the baseline's. `difference` is that
    CI as a fraction of the magnitude of the baseline's score, or None if the score is near zero.
    `qd_score` is None in every row if one of the searches has none.
    """

    batch_size: int
    generations: int
    seeds: int
    qd_score: SeedSummary | None
    coverage: SeedSummary
    difference: list[float] | None
    absolute_difference: NotRequired[list[float] | None]
    verdict: EquivalenceVerdict
    seconds: float


class GenerationCostModel(NamedTuple):
    """Linear model of the time per generation of B solutions: `fixed_s + B * each_s`."""

    fixed_s: float
    each_s: float

    @property
    def min_efficient_batch_size(self) -> int | None:
        """The batch size above which the overhead is negligible; None if the fit is degenerate."""
        if self.each_s <= 0 or self.fixed_s <= 0:
            return None
        return round((1 / NEGLIGIBLE_OVERHEAD_FRACTION - 1) * self.fixed_s / self.each_s)


def make_sweep(config: StudyConfig) -> SeedSweep:
    """Define the sweep over batch sizes."""
    return SeedSweep(
        axes={"batch_size": config.batch_sizes},
        seeds=get_seeds(config),
        format_key="batch {batch_size:,}/{seed}".format,
        job_label="searches",
    )


def compare_batch_sizes(
    config: StudyConfig,
    run: Run,
    task: QdTask,
    task_protocol: Mapping[str, Any],
    *,
    status: RunStatus,
) -> Result:
    """Compare the batch sizes over the completed searches in `run.records`."""
    baseline = config.versus or (
        BASELINE_BATCH_SIZE
        if BASELINE_BATCH_SIZE in config.batch_sizes
        else min(config.batch_sizes)
    )
    sweep = make_sweep(config)
    final_records = [
        record
        for record in sweep.select_records(run.records)
        if "outcome" in record and record["step"] == config.evaluations
    ]
    definition = {}
    if final_records and all("held_out_qd_score" in record for record in final_records):
        if any(record["held_out_is_stochastic"] for record in final_records):
            definition["qd_score"] = HELD_OUT_DEFINITION
        final_records = [_use_held_out_score(record) for record in final_records]
    elif final_records and isinstance(task, UserTask):
        run.note(
            "some searches were not evaluated again, so all QD-scores are those of the searches' "
            "own evaluations; if the task is stochastic, start again with --overwrite"
        )
    runs = {
        batch_size: sweep.group_by_seed(final_records, bool, batch_size=batch_size)
        for batch_size in config.batch_sizes
    }
    batch_sizes = [batch_size for batch_size in sorted(config.batch_sizes) if runs[batch_size]]
    # Only a benchmark's score may fall as the archive fills.
    is_lowered = any("num_below_offset" in record for record in final_records)
    has_scores = task.is_benchmark or not is_lowered
    rows = [
        _build_row(batch_size, runs[batch_size], runs[baseline], has_scores=has_scores)
        for batch_size in batch_sizes
    ]
    costs = fit_cost_model(batch_sizes, [row["seconds"] / config.evaluations for row in rows])
    cost_table = {**costs._asdict(), "enough": costs.min_efficient_batch_size} if costs else None
    findings = describe_findings(rows, baseline, costs)
    if is_lowered or any("num_counted_as_zero" in record for record in final_records):
        text = task.describe_elites_below_offset("some elites")
        findings["offset"] = f"{text[0].upper()}{text[1:]}."
    return Result(
        study=run.study,
        metrics={
            f"batch_{row['batch_size']}/qd_score": make_metric(row["qd_score"], "QD-score")
            for row in rows
            if row["qd_score"] is not None
        },
        protocol={
            "task": task.name,
            "search": config.search,
            "evaluations": config.evaluations,
            "cells": config.cells,
            "start": config.start,
            "fitness": task.fitness,
            "offset": task.offset,
            "descriptors": [
                f"{axis.name}, {axis.low:g} to {axis.high:g}" for axis in task.descriptors
            ],
            **task_protocol,
            **definition,
            "seeds": config.seeds,
            "compared_with": f"batch {baseline:,}",
            "same": "the 95% CI of the mean difference over seeds lies within 1%",
            "seconds": "CPU time" if uses_cpu_time(config.task, run.device) else "wall time",
        },
        tables={
            "batch_sizes": rows,
            "costs": cost_table,
            "verdict": findings,
        },
        status=status,
    )


def _use_held_out_score(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a search's final record as if its elites had their new fitness."""
    counts = ("num_below_offset", "num_counted_as_zero")
    updated = {name: value for name, value in record.items() if name not in counts}
    updated["qd_score"] = record["held_out_qd_score"]
    if record["held_out_num_below"] or updated["qd_score"] is None:
        name = "num_below_offset" if updated["qd_score"] is None else "num_counted_as_zero"
        updated[name] = record["held_out_num_below"]
    return updated


def _summarize_qd_scores(runs: RecordsBySeed) -> SeedSummary:
    return summarize_values(records[-1]["qd_score"] for records in runs.values())


def _build_row(
    batch_size: int, runs: RecordsBySeed, baseline_runs: RecordsBySeed, *, has_scores: bool
) -> BatchSizeRow:
    """Summarize the searches of one batch size and compare their QD-score with the baseline's."""
    final_records = [records[-1] for records in runs.values()]
    qd_score = _summarize_qd_scores(runs) if has_scores else None
    absolute_ci = relative_ci = None
    if has_scores and baseline_runs and runs is not baseline_runs:
        baseline = SeedValues(list(baseline_runs), _summarize_qd_scores(baseline_runs))
        paired, _ = compare_paired(SeedValues(list(runs), qd_score), baseline)
        if paired and paired["ci95"]:
            scores = index_by_seed(*baseline)
            absolute_ci = list(paired["ci95"])
            relative_ci = normalize_interval(
                absolute_ci, [scores[seed] for seed in paired["seeds"]]
            )
    return {
        "batch_size": batch_size,
        "generations": final_records[0]["generation"],
        "seeds": len(runs),
        "qd_score": qd_score,
        "coverage": summarize_values(record["coverage"] for record in final_records),
        "difference": relative_ci,
        "absolute_difference": absolute_ci,
        "verdict": EquivalenceVerdict.BASELINE
        if runs is baseline_runs
        else assess_equivalence(
            relative_ci if len(runs) >= len(baseline_runs) else None, absolute_ci
        ),
        "seconds": float(np.median([record["seconds"] for record in final_records])),
    }


def normalize_interval(
    absolute_ci: Sequence[float], baseline_scores: Sequence[float]
) -> list[float] | None:
    """Divide a CI by the magnitude of the mean baseline score, which keeps its sign and order.

    Returns None if the mean is near zero, i.e. no larger than the scores' standard deviation.
    """
    magnitude = abs(float(np.mean(baseline_scores)))
    if magnitude <= np.std(baseline_scores, ddof=1):
        return None
    return [bound / magnitude for bound in absolute_ci]


def assess_equivalence(
    relative_ci: Sequence[float] | None, absolute_ci: Sequence[float] | None = None
) -> EquivalenceVerdict:
    """Classify the confidence interval of a QD-score difference.

    A relative interval inside the margin shows equivalence, which a test for a difference cannot.
    Any other interval that excludes zero shows a difference. An absolute interval has no margin,
    so it can only show a difference.
    """
    interval = relative_ci or absolute_ci
    if interval is None:
        return EquivalenceVerdict.INCONCLUSIVE
    low, high = interval
    if relative_ci and max(-low, high) < EQUIVALENCE_MARGIN:
        return EquivalenceVerdict.EQUIVALENT
    return EquivalenceVerdict.DIFFERENT if low > 0 or high < 0 else EquivalenceVerdict.INCONCLUSIVE


def fit_cost_model(
    batch_sizes: Sequence[int], seconds_per_evaluation: Sequence[float]
) -> GenerationCostModel | None:
    """Fit the per-generation overhead and per-solution cost by least squares on relative errors.

    Returns None if there are fewer than two batch sizes or a time is not positive.
    """
    if len(batch_sizes) < 2 or min(seconds_per_evaluation) <= 0:
        return None
    time_N = np.array(seconds_per_evaluation)
    design_N2 = (
        np.stack([1 / np.array(batch_sizes), np.ones(len(batch_sizes))], axis=1) / time_N[:, None]
    )
    fixed_s, each_s = np.linalg.lstsq(design_N2, np.ones(len(batch_sizes)), rcond=None)[0]
    return GenerationCostModel(float(fixed_s), float(each_s))


def describe_findings(
    rows: Sequence[BatchSizeRow], baseline: int, costs: GenerationCostModel | None
) -> dict[str, str]:
    """Describe which batch sizes match the baseline, which differ, and the fixed overhead."""
    findings = {}
    for equivalence in (EquivalenceVerdict.EQUIVALENT, EquivalenceVerdict.INCONCLUSIVE):
        batch_sizes = [f"{row['batch_size']:,}" for row in rows if row["verdict"] == equivalence]
        if batch_sizes:
            findings[equivalence.value] = (
                f"Batch size {', '.join(batch_sizes)} compared with {baseline:,}."
            )
    for row in rows:
        interval = row["difference"] or row.get("absolute_difference")
        if row["verdict"] != EquivalenceVerdict.DIFFERENT or interval is None:
            continue
        low, high = (
            f"{format_fixed(100 * bound, 1)}%" if row["difference"] else format_magnitude(bound)
            for bound in interval
        )
        text = f"The QD-score differs by {low} to {high} from that of batch size {baseline:,}"
        is_lower = row["batch_size"] > baseline and interval[1] < 0
        if is_lower and row["generations"] < MIN_USEFUL_GENERATIONS:
            text += (
                f", possibly because the budget allows only "
                f"{format_count(row['generations'], 'generation')}"
            )
        findings[f"batches of {row['batch_size']:,}"] = f"{text}."
    if any(row.get("absolute_difference") and not row["difference"] for row in rows):
        findings["baseline"] = (
            f"The QD-score of batch size {baseline:,} is too close to zero for differences in "
            "percent."
        )
    if costs and costs.min_efficient_batch_size:
        rounded = float(f"{costs.min_efficient_batch_size:.2g}")
        findings["fixed costs"] = (
            f"Under 10% of the time above a batch size of about {rounded:,.0f}, by a linear fit."
        )
    return findings
