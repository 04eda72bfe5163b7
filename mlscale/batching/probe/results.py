"""What a probe comes to: the noise scale along a training, a forecast, and what branches say."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.comparison import difference
from mlscale.core.intervals import ratio_interval
from mlscale.core.report.numbers import significant
from mlscale.core.results import Metric, Result

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.batching.config import ProbeConfig
    from mlscale.core.runs import Run

    Records = Sequence[Mapping[str, Any]]
    Row = dict[str, Any]

STRETCHES = 8
"""Of a training, each with a noise scale of its own."""
FACTORS = (0.25, 0.5, 1, 2, 4, 8, 16, 32)
HARM = 0.01
"""Share of the loss that a larger batch may cost and still counts as harmless."""
CAVEAT = (
    "A forecast by the noise scale holds for one constant learning rate tuned for each batch; with "
    "other schedules, steps and samples trade differently. --branches 2,4,8 tests it."
)


def result_of(config: ProbeConfig, run: Run, data: str) -> Result:
    """Summarize a run's records and write its page."""
    measured = [record for record in run.records if record.get("trace") is not None]
    noise = along(measured)
    whole = noise_scale(measured)
    steps = sum("steps" in record for record in run.records)
    scale = whole["noise_scale"]
    rows = [] if scale is None else forecast(config.batch, steps, scale)
    branches = judged([record for record in run.records if "branch" in record], config.batch)
    ends = (whole["low"], whole["high"]) if whole["high"] is not None else None
    result = Result(
        study=run.study,
        metrics={"noise_scale": Metric(scale, "samples", len(measured), ends)},
        protocol={
            "batch": config.batch,
            "data": data,
            "noise_scale": "trace of the covariance over the squared gradient, each a mean over "
            "steps; of plain gradients, also with adamw",
            "interval": "95% Fieller interval over steps; branches: t-interval paired by order",
        },
        tables={
            "noise": noise,
            "forecast": rows,
            "branches": branches,
            "found": sentences(scale, branches),
        },
    )
    if run.path is not None:
        from mlscale.batching.probe.report import write_report

        write_report(run, result)
    return result


def along(records: Records) -> list[Row]:
    """Return the noise scale in each stretch of the training."""
    parts = [part for part in np.array_split(np.arange(len(records)), STRETCHES) if len(part)]
    return [
        {"until": records[part[-1]]["step"], **noise_scale([records[k] for k in part])}
        for part in parts
    ]


def noise_scale(records: Records) -> Row:
    """Return the ratio of means over steps with its interval; None where noise hides gradients."""
    both_N2 = np.array([(one["trace"], one["squared_gradient"]) for one in records]).reshape(-1, 2)
    if not len(both_N2) or both_N2[:, 1].sum() <= 0:
        return {"noise_scale": None, "low": None, "high": None}
    low, high = ratio_interval(*both_N2.T) or (None, math.inf)
    trace, squared = both_N2.mean(axis=0)
    return {
        "noise_scale": float(trace / squared),
        "low": low,
        "high": high if math.isfinite(high) else None,
    }


def forecast(batch: int, steps: int, noise: float) -> list[Row]:
    """Return steps and samples that other batches need for the same loss.

    Steps over the fewest possible are 1 + noise / batch, samples over the fewest 1 + batch / noise
    (McCandlish et al. 2018, arXiv 1812.06162, equation 2.11).
    """
    fewest = steps / (1 + noise / batch)
    rows = []
    for factor in FACTORS:
        size = max(1, round(batch * factor))
        needed = fewest * (1 + noise / size)
        rows.append({"batch": size, "steps": needed, "samples": needed * size})
    return rows


def judged(records: Records, batch: int) -> list[Row]:
    """Return what each branch cost beside the one whose batch stayed, paired by order."""
    losses: dict[int, dict[int, float]] = {}
    for record in records:
        losses.setdefault(record["branch"], {})[record["order"]] = record["test_loss"]
    rows: list[Row] = []
    for size, own in sorted(losses.items()):
        row: Row = {"batch": size, "test_loss": float(np.mean([*own.values()]))}
        found = difference(own, losses[batch]) if size != batch else None
        ends = found["ci95"] if found else None
        share = None if ends is None else [end / abs(rows[0]["test_loss"]) for end in ends]
        verdict = "as before" if size == batch else _verdict(share)
        rows.append({**row, "difference": share, "verdict": verdict})
    return rows


def _verdict(share: Sequence[float] | None) -> str:
    if share is None:
        return "not told"
    return "no harm" if share[1] < HARM else "harm" if share[0] > 0 else "not told"


def sentences(noise: float | None, branches: Sequence[Row]) -> dict[str, str]:
    """Return what was found, in words."""
    if noise is None:
        return {"noise": "Noise hides the gradient: take a larger --batch to measure it."}
    found = {
        "noise": f"The noise scale is {significant(noise, 2)} samples: batches far below it cost "
        "steps, batches far above it cost samples.",
        "caveat": CAVEAT,
    }
    harmless = [row["batch"] for row in branches if row["verdict"] == "no harm"]
    if branches:
        del found["caveat"]
        sizes = " and ".join(f"{size:,}" for size in harmless)
        summary = f"{sizes} did no harm" if harmless else "none was shown harmless"
        found["branches"] = f"Of the larger batches tried from one checkpoint on, {summary}."
    return found
