"""Measure the latency of a forward pass for `--measure-speed`."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import torch

from mlscale.core.runs.results import Metric
from mlscale.quant.calibration.examples import CalibrationBatch, ModelInputs
from mlscale.quant.quantize.rows import LatencyRow, SpeedTable
from mlscale.quant.runtime.weight import defer_packing

if TYPE_CHECKING:
    from mlscale.quant.analysis.forward import ForwardOutput
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.quantize.formats.base import ExportedModel

MIN_REPEATS = 5
MAX_REPEATS = 200
MIN_DURATION_S = 1.0


@torch.inference_mode()
def measure_latency(
    forward: Callable[[ModelInputs], ForwardOutput], batch: CalibrationBatch
) -> LatencyRow:
    """Time the model in its current state on one batch. The first call, which packs, is omitted."""
    with defer_packing(keeps_codes=True, min_tokens=0):
        forward(batch.inputs)
    times_ms: list[float] = []
    deadline = time.perf_counter() + MIN_DURATION_S
    while len(times_ms) < (MAX_REPEATS if time.perf_counter() < deadline else MIN_REPEATS):
        start = time.perf_counter()
        float(forward(batch.inputs).values.flatten()[0])  # this waits for a GPU
        times_ms.append(1000 * (time.perf_counter() - start))
    low, median, high = statistics.quantiles(times_ms, n=4, method="inclusive")
    return {"median_ms": median, "quartiles_ms": (low, high), "repeats": len(times_ms)}


class SpeedComparison:
    """Times the unquantized model on construction, and the quantized model in `finish`."""

    def __init__(self, prober: Prober, batch: CalibrationBatch, setup: str) -> None:
        self._prober = prober
        self._batch = batch
        self._setup = setup
        self._before = measure_latency(prober.forward, batch)

    def finish(self, exported: ExportedModel | None = None) -> SpeedTable:
        """Return the `speed` table. An exported model is also timed in float32, in its runtime."""
        forward = exported.forward if exported else self._prober.forward
        table: SpeedTable = {
            "original": self._before,
            "quantized": measure_latency(forward, self._batch),
            "examples": len(self._batch.numbers),
            "setup": self._setup,
        }
        if exported is not None and exported.load_float32 is not None:
            table["onnx_float32"] = measure_latency(exported.load_float32(), self._batch)
        return table


def build_speed_metrics(table: SpeedTable) -> dict[str, Metric]:
    """Convert the `speed` table to result metrics."""
    before, after = table["original"], table["quantized"]
    metrics = {
        "latency_ms_before": Metric(before["median_ms"], "ms", before["repeats"]),
        "latency_ms": Metric(after["median_ms"], "ms", after["repeats"]),
        "latency_ratio": Metric(
            after["median_ms"] / before["median_ms"], "fraction of the original latency", 1
        ),
    }
    if row := table.get("onnx_float32"):
        metrics["latency_ms_onnx_float32"] = Metric(row["median_ms"], "ms", row["repeats"])
    return metrics
