"""The first analysis pass, which collects the statistics of each layer's inputs.

Shape letters: I features.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.quant.analysis.inputs import InputStatisticsPass, ResidualStreamMonitor
from mlscale.quant.analysis.outputs import (
    QuantizingHandler,
    ReferenceCache,
    compute_smoothing_scales,
    compute_weight_maxima,
)
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.weight_cache import Int8WeightCache
from mlscale.quant.calibration.examples import CalibrationBatch


@dataclass(frozen=True, slots=True)
class CalibrationStats:
    """Statistics collected by the first analysis pass.

    Args:
        inputs: Input statistics of the linear layers.
        residual: Statistics of the block outputs.
        scales: SmoothQuant scales (I,) by layer name.
        cache: The unquantized model's outputs, if they were kept.
        weights: The int8 weights that later passes keep.
        halves: The feature maxima and scales of each half of the examples, if they were requested.
    """

    inputs: InputStatisticsPass
    residual: ResidualStreamMonitor
    scales: dict[str, Tensor]
    cache: ReferenceCache | None = None
    weights: Int8WeightCache = field(default_factory=Int8WeightCache)
    halves: tuple[CalibrationStats, ...] = ()

    def make_quantizing_handler(self, scheme: str, kept: Collection[str] = ()) -> QuantizingHandler:
        """Create a matmul handler that quantizes every layer except those in `kept`."""
        return QuantizingHandler(scheme, self.inputs.by_name, self.scales, kept, self.weights)


def calibrate(
    prober: Prober, *, cache_bytes: int = 0, weight_bytes: int = 0, by_halves: bool = False
) -> CalibrationStats:
    """Run the first pass and return the input statistics of every layer.

    Args:
        prober: Runs the model.
        cache_bytes: Memory for the unquantized model's outputs, which `measure_schemes` would
            otherwise compute again.
        weight_bytes: Memory for the int8 weights that later passes share.
        by_halves: Whether to also calibrate on each half of the examples.

    Raises:
        WorkFailed: The unquantized model produces non-finite activations.
    """
    features_in = {name: linear.weight.shape[1] for name, linear in prober.linears.items()}
    inputs = InputStatisticsPass(prober.wiring, features_in, prober.device)
    residual = ResidualStreamMonitor(prober.model, prober.wiring.blocks)
    cache = ReferenceCache(inputs, cache_bytes)
    parts = prober.list_half_batches() if by_halves else []
    halves = [InputStatisticsPass(prober.wiring, features_in, prober.device) for _ in parts]
    half_of = {
        batch.numbers: half for half, part in zip(halves, parts, strict=True) for batch in part
    }

    def observe(batch: CalibrationBatch, is_repeating: Callable[[], bool]) -> Any:
        inputs.begin(half_of.get(batch.numbers))
        cache.begin(batch.numbers)
        return residual.record(batch.numbers, is_repeating)

    batches = [batch for part in parts for batch in part] or prober.list_batches()
    with prober.memory.cache_weights(batches):
        for output in prober.iter_outputs(batches, cache, observe=observe):
            cache.add_output(output, is_reusable=prober.has_compact_outputs)
            prober.on_progress("collecting input statistics")
            del output  # before the next batch runs
    _check_finite(inputs, prober.dtype)
    weight_maxima = compute_weight_maxima(prober.linears, prober.wiring)
    weights = Int8WeightCache(weight_bytes)

    def summarize(part: InputStatisticsPass) -> CalibrationStats:
        scales = compute_smoothing_scales(weight_maxima, part.by_name)
        return CalibrationStats(part, residual, scales, weights=weights)

    return replace(
        summarize(inputs),
        cache=cache if cache.is_complete else None,
        halves=tuple(map(summarize, halves)),
    )


def _check_finite(inputs: InputStatisticsPass, dtype: str) -> None:
    for name, stats in inputs.by_name.items():
        if not bool(stats.maxima_I.isfinite().all()):
            raise WorkFailed(
                f"the input of {name} is NaN or infinite in {dtype}",
                "the unquantized model already produces non-finite values on this calibration data"
                if dtype == "float32"
                else "use --dtype float32",
            )
