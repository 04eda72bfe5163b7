"""Results of `mlscale batch probe`: noise scale, batch size forecast and branch comparison."""

from __future__ import annotations

import math
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

import numpy as np

from mlscale.core.report.numbers import format_significant
from mlscale.core.runs.results import Metric, Result
from mlscale.core.statistics.comparison import compute_paired_difference
from mlscale.core.statistics.intervals import ratio_interval

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.batching.config import ProbeConfig
    from mlscale.batching.training.metrics import TaskMetrics
    from mlscale.core.runs.run import Run

    Records = Sequence[Mapping[str, Any]]

NUM_TRAINING_SEGMENTS = 8
"""Number of segments of the training run that each get a noise scale estimate."""
FORECAST_BATCH_FACTORS = (0.25, 0.5, 1, 2, 4, 8, 16, 32)
MAX_RELATIVE_LOSS_INCREASE = 0.01
"""Relative test loss increase below which a larger batch size counts as no degradation."""
FORECAST_CAVEAT = (
    "The forecast assumes a constant learning rate tuned for each batch size. Other schedules "
    "trade steps for samples differently. Test it with --branches 2,4,8."
)


class BranchVerdict(StrEnum):
    """Effect of a branch's batch size on the test loss. The values are stored in results."""

    BASELINE = "as before"
    NO_DEGRADATION = "no harm"
    DEGRADATION = "harm"
    INCONCLUSIVE = "not told"

    @property
    def label(self) -> str:
        """Human-readable label of the branch verdict."""
        return self.name.lower().replace("_", " ")


class NoiseScaleInterval(TypedDict):
    """A gradient noise scale in samples, with its 95% confidence interval."""

    noise_scale: float | None
    low: float | None
    high: float | None


class NoiseScaleRow(NoiseScaleInterval):
    """The noise scale of the training segment that ends at sample `until`."""

    until: int


class BatchSizeForecastRow(TypedDict):
    """Predicted steps and samples that a batch size needs to reach the probe's loss."""

    batch: int
    steps: float
    samples: float


class BatchSizeBranchRow(TypedDict):
    """A branch's mean test loss, and the 95% CI of its relative difference from the baseline.

    `metrics` holds the means of the user's metrics, if the task has any.
    """

    batch: int
    test_loss: float | None
    difference: list[float] | None
    verdict: str
    metrics: NotRequired[dict[str, float | None]]


def build_probe_result(
    config: ProbeConfig, run: Run, data_name: str, metrics: TaskMetrics
) -> Result:
    """Summarize the probe's log records as noise scale, forecast and branch tables."""
    measured = [record for record in run.records if record.get("trace") is not None]
    noise = estimate_noise_by_segment(measured)
    overall = estimate_noise_scale(measured)
    steps = sum("steps" in record for record in run.records)
    scale = overall["noise_scale"]
    rows = [] if scale is None else forecast_batch_sizes(config.batch, steps, scale)
    branches = compare_branches(
        [record for record in run.records if "branch" in record], config.batch, metrics.custom
    )
    low, high = overall["low"], overall["high"]
    ci95 = None if low is None or high is None else (low, high)
    return Result(
        study=run.study,
        metrics={
            "noise_scale": Metric(scale, "samples", len(measured), ci95),
            **metrics.collect_final(run.records),
        },
        protocol={
            "batch": config.batch,
            "data": data_name,
            "learning_rate": config.lr,
            "noise_scale": (
                "mean covariance trace divided by mean squared gradient norm over steps; "
                "computed from raw gradients, even with AdamW"
            ),
            "interval": (
                "95% Fieller interval over steps; for branches, a t-interval paired by data order"
            ),
        },
        tables={
            "noise": noise,
            "forecast": rows,
            "branches": branches,
            "found": describe_probe_findings(scale, branches),
        },
    )


def estimate_noise_by_segment(records: Records) -> list[NoiseScaleRow]:
    """Estimate the gradient noise scale in each segment of training."""
    segments = [
        segment
        for segment in np.array_split(np.arange(len(records)), NUM_TRAINING_SEGMENTS)
        if len(segment)
    ]
    return [
        {
            "until": records[segment[-1]]["step"],
            **estimate_noise_scale([records[k] for k in segment]),
        }
        for segment in segments
    ]


def estimate_noise_scale(records: Records) -> NoiseScaleInterval:
    """Estimate the noise scale and its CI as a ratio of means; all None if noise dominates."""
    estimates_N2 = np.array(
        [(record["trace"], record["squared_gradient"]) for record in records]
    ).reshape(-1, 2)
    if not len(estimates_N2) or estimates_N2[:, 1].sum() <= 0:
        return {"noise_scale": None, "low": None, "high": None}
    low, high = ratio_interval(*estimates_N2.T) or (None, math.inf)
    trace, squared = estimates_N2.mean(axis=0)
    return {
        "noise_scale": max(float(trace / squared), 0.0),
        "low": low,
        "high": high if math.isfinite(high) else None,
    }


def forecast_batch_sizes(batch: int, steps: int, noise: float) -> list[BatchSizeForecastRow]:
    """Predict the steps and samples that other batch sizes need to reach the same loss.

    Relative to their minimums, steps scale as 1 + noise / batch and samples as 1 + batch / noise
    (McCandlish et al. 2018, arXiv 1812.06162, equation 2.11).
    """
    min_steps = steps / (1 + noise / batch)
    rows: list[BatchSizeForecastRow] = []
    for factor in FORECAST_BATCH_FACTORS:
        size = max(1, round(batch * factor))
        needed = min_steps * (1 + noise / size)
        rows.append({"batch": size, "steps": needed, "samples": needed * size})
    return rows


def compare_branches(
    records: Records, batch: int, metric_keys: Sequence[str] = ()
) -> list[BatchSizeBranchRow]:
    """Compare each branch's test loss with the original batch size's, paired by data order.

    A branch that diverged has a test loss of None, and counts as a degradation.
    """
    losses: dict[int, dict[int, float]] = {}
    for record in records:
        losses.setdefault(record["branch"], {})[record["order"]] = record["test_loss"]
    baseline = _compute_mean([*losses.get(batch, {}).values()])
    rows: list[BatchSizeBranchRow] = []
    for size, loss_by_order in sorted(losses.items()):
        loss = _compute_mean([*loss_by_order.values()])
        relative_ci = None
        if size != batch and loss is not None and baseline:
            comparison = compute_paired_difference(loss_by_order, losses[batch])
            if comparison and comparison["ci95"] is not None:
                relative_ci = [end / abs(baseline) for end in comparison["ci95"]]
        verdict = BranchVerdict.DEGRADATION if loss is None else _classify_branch(relative_ci)
        row: BatchSizeBranchRow = {
            "batch": size,
            "test_loss": loss,
            "difference": relative_ci,
            "verdict": (BranchVerdict.BASELINE if size == batch else verdict).value,
        }
        for key in metric_keys:
            values = [record.get(key) for record in records if record["branch"] == size]
            row.setdefault("metrics", {})[key] = _compute_mean(values)
        rows.append(row)
    return rows


def _compute_mean(values: Sequence[Any]) -> float | None:
    return None if not values or None in values else float(np.mean(values))


def _classify_branch(relative_ci: Sequence[float] | None) -> BranchVerdict:
    if relative_ci is None:
        return BranchVerdict.INCONCLUSIVE
    if relative_ci[1] < MAX_RELATIVE_LOSS_INCREASE:
        return BranchVerdict.NO_DEGRADATION
    return BranchVerdict.DEGRADATION if relative_ci[0] > 0 else BranchVerdict.INCONCLUSIVE


def describe_probe_findings(
    noise: float | None, branches: Sequence[BatchSizeBranchRow]
) -> dict[str, str]:
    """Summarize the noise scale and the branch results in sentences, keyed by topic."""
    if noise is None:
        return {
            "noise": (
                "Noise dominates the gradient estimate. Increase --batch-size, or use more data, "
                "to measure the noise scale."
            )
        }
    findings = {
        "noise": (
            f"The gradient noise scale is {format_significant(noise, 2)} samples. Much smaller "
            "batches need more steps, and much larger batches need more samples."
        ),
        "caveat": FORECAST_CAVEAT,
    }
    safe_sizes = [
        row["batch"] for row in branches if row["verdict"] == BranchVerdict.NO_DEGRADATION
    ]
    if branches:
        del findings["caveat"]
        sizes = " and ".join(f"{size:,}" for size in safe_sizes)
        summary = (
            f"{sizes} did not degrade the test loss"
            if safe_sizes
            else "none was shown to preserve the test loss"
        )
        findings["branches"] = f"Among the larger batch sizes tested, {summary}."
    return findings
