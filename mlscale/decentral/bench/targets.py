"""The steps and bytes that each method of `decentral bench` needs to reach a common test loss."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, cast

from mlscale.core.report.answers import format_names
from mlscale.core.report.numbers import format_magnitude, get_scaled_mean
from mlscale.core.statistics.comparison import (
    SeedSummary,
    compute_paired_difference,
    index_by_seed,
    summarize_seeds,
)
from mlscale.decentral.bench.comparison import DEFAULT_COMPARISON, Comparison
from mlscale.decentral.rows import BenchCellKeys, TargetRow, find_reference_row, format_method_name
from mlscale.supervised.sweeps.targets import choose_target_loss, find_cost_to_loss

if TYPE_CHECKING:
    from mlscale.decentral.bench.training_runs import BenchCell, TrainingRun


def build_target_rows(
    training_runs: Sequence[TrainingRun],
    target_loss: float | None,
    comparison: Comparison = DEFAULT_COMPARISON,
) -> list[TargetRow]:
    """Return the cost of reaching the target for each configuration.

    By default, the target is the lowest loss that all runs with the same number of replicas reach.
    If one configuration is so slow that others pass its loss before their first evaluation, the
    loss of a faster one is used. A mean is given only if every seed reaches the target, since the
    others would bias it.
    """
    groups: dict[tuple[str, int], dict[BenchCell, list[TrainingRun]]] = {}
    diverged: defaultdict[BenchCell, list[int]] = defaultdict(list)
    for training in sorted(training_runs, key=lambda training: training.seed):
        if training.outcome == "diverged":
            diverged[training.cell].append(training.seed)
        if training.outcome == "trained" and _list_losses(training, "step"):
            cells = groups.setdefault((training.cell.variant, training.cell.n), {})
            cells.setdefault(training.cell, []).append(training)
    rows: list[TargetRow] = []
    for cells in groups.values():
        target = _choose_default_target(cells.values()) if target_loss is None else target_loss
        group_rows = [
            _build_row(comparison.make_row_keys(cell), runs, diverged[cell], target)
            for cell, runs in cells.items()
        ]
        for row in group_rows:
            if reference := find_reference_row(row, group_rows):
                row["steps_ratio"] = _compute_ratio(row, reference, "steps")
                row["bytes_ratio"] = _compute_ratio(row, reference, "bytes")
        rows += group_rows
    return rows


def _choose_default_target(runs_by_cell: Iterable[Sequence[TrainingRun]]) -> float:
    curves: list[list[float]] = []
    reached = []
    for runs in runs_by_cell:
        cell_curves = [[loss for _, loss in _list_losses(item, "step")] for item in runs]
        curves += cell_curves
        reached.append(max(min(losses) for losses in cell_curves))
    return choose_target_loss(reached, curves)


def _list_losses(training: TrainingRun, cost: str) -> list[tuple[float, float]]:
    """Return pairs of the "step" or the "sent_bytes" so far, and the finite test loss."""
    pairs = zip(training.compute_costs()[cost], training.epochs, strict=True)
    losses = ((value, record.get("test_loss")) for value, record in pairs)
    return [(value, loss) for value, loss in losses if loss is not None and math.isfinite(loss)]


def _build_row(
    keys: BenchCellKeys, runs: Sequence[TrainingRun], diverged: Sequence[int], target: float
) -> TargetRow:
    steps = [find_cost_to_loss(_list_losses(item, "step"), target) for item in runs]
    sent = [find_cost_to_loss(_list_losses(item, "sent_bytes"), target) for item in runs]
    is_bound = any(_list_losses(item, "step")[0][1] <= target for item in runs)
    mean_steps = None if diverged else _summarize_costs(steps)
    mean_bytes = None if diverged else _summarize_costs(sent)
    row = {
        **keys,
        "target_loss": target,
        "seeds": sorted([*(training.seed for training in runs), *diverged]),
        "num_reached": sum(value is not None for value in steps),
        "num_ending_above": sum(_list_losses(item, "step")[-1][1] > target for item in runs),
        "is_reached_at_once": is_bound,
        "steps": None if is_bound else mean_steps,
        "bytes": None if is_bound else mean_bytes,
        "steps_ratio": None,
        "bytes_ratio": None,
        "max_steps": get_scaled_mean(mean_steps) if is_bound else None,
        "max_bytes": get_scaled_mean(mean_bytes) if is_bound else None,
    }
    return cast("TargetRow", row)


def _summarize_costs(values: Sequence[float | None]) -> SeedSummary | None:
    summary = summarize_seeds(values)
    if summary is not None and summary["ci95"] is not None:
        summary["ci95"] = (max(0.0, summary["ci95"][0]), summary["ci95"][1])
    return summary


def _compute_ratio(row: Any, reference: Any, cost: str) -> SeedSummary | None:
    """Return the geometric mean of the ratios by seed, with the t-interval of their logarithms."""
    costs = [index_by_seed(item["seeds"], item[cost]) for item in (row, reference)]
    if not all(value > 0 for by_seed in costs for value in by_seed.values()):
        return None
    first, second = ({seed: math.log(x) for seed, x in by_seed.items()} for by_seed in costs)
    logs = compute_paired_difference(first, second)
    if logs is None:
        return None
    return {
        "values": [math.exp(value) for value in logs["values"]],
        "mean": math.exp(logs["mean"]),
        "ci95": logs["ci95"] and (math.exp(logs["ci95"][0]), math.exp(logs["ci95"][1])),
    }


def describe_targets(rows: Sequence[TargetRow]) -> list[dict[str, Any]]:
    """Name the target and the limits of its costs, in one entry per variant and world size."""
    entries = []
    for variant, n in dict.fromkeys((row["variant"], row["n"]) for row in rows):
        group_rows = [row for row in rows if (row["variant"], row["n"]) == (variant, n)]
        sentence = f"The target is a test loss of {format_magnitude(group_rows[0]['target_loss'])}."
        relapsed = [
            format_method_name(row, group_rows)
            for row in group_rows
            if row["steps"] and 2 * row["num_ending_above"] > len(row["seeds"])
        ]
        if relapsed:
            sentence += (
                f" In most seeds, the loss rises above the target again for "
                f"{format_names(relapsed)}."
            )
        if any(row["is_reached_at_once"] for row in group_rows):
            sentence += (
                " Methods that pass it before their first evaluation have only upper bounds, and "
                "no ratios; use a lower --target-loss or more --epochs."
            )
        entries.append({"variant": variant, "n": n, "sentence": sentence})
    return entries
