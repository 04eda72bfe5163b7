"""The second analysis pass, which measures per-layer and end-to-end error under each scheme.

A scheme looks too good on the examples that calibrated it. The probe therefore measures each half
of its examples with the calibration of the other half (two-fold cross-validation).
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch

from mlscale.quant.analysis.calibration import CalibrationStats
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.intercept import MatmulHandler
from mlscale.quant.analysis.model_error import (
    ModelComparison,
    add_to_comparisons,
    make_error_accumulator,
)
from mlscale.quant.analysis.output_error import ErrorAccumulator
from mlscale.quant.analysis.outputs import OutputSqnrPass
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME

if TYPE_CHECKING:
    from mlscale.quant.analysis.prober import Handler


class Candidate(NamedTuple):
    """A quantized model, its output on each batch, and the comparison that receives its error."""

    name: str
    outputs: Iterator[ForwardOutput]
    comparison: ModelComparison


def measure_schemes(
    prober: Prober,
    calibration: CalibrationStats,
    *,
    schemes: Sequence[str],
    end_to_end: Sequence[str],
) -> tuple[OutputSqnrPass, dict[str, ModelComparison]]:
    """Run the second pass and return the per-layer SQNR and the end-to-end error.

    Args:
        prober: Runs the model.
        calibration: Statistics from the first pass. If it has halves, each half of the examples
            is measured with the statistics of the other.
        schemes: Schemes to evaluate on each layer separately.
        end_to_end: Schemes to evaluate with all layers quantized.
    """
    outputs = OutputSqnrPass(
        calibration.inputs.by_name, calibration.scales, schemes, calibration.weights
    )
    pairs = [(prober.list_batches(), calibration)]
    if calibration.halves:
        pairs = list(zip(prober.list_half_batches(), reversed(calibration.halves), strict=True))
    batches = [batch for part, _ in pairs for batch in part]
    stats_of = {batch.numbers: stats for part, stats in pairs for batch in part}
    layer_handlers = {
        numbers: outputs.with_calibration(stats.inputs.by_name, stats.scales)
        for numbers, stats in stats_of.items()
    }
    cache = calibration.cache
    with torch.inference_mode():
        for numbers, calls in cache.calls.items() if cache else ():
            for call in calls:
                layer_handlers[numbers].add(call)
    references = prober.iter_outputs(
        batches, layer_handlers, observe=lambda *_: contextlib.nullcontext()
    )
    handlers = {
        name: {numbers: stats.make_quantizing_handler(name) for numbers, stats in stats_of.items()}
        for name in end_to_end
    }
    return outputs, compare_handlers(
        prober, batches, handlers, cache.outputs if cache else references
    )


def compare_handlers(
    prober: Prober,
    batches: Sequence[CalibrationBatch],
    handlers: Mapping[str, Handler],
    references: Iterable[ForwardOutput] | None = None,
) -> dict[str, ModelComparison]:
    """Measure the end-to-end error under each handler, in one progress step per batch of each.

    Args:
        prober: Runs the model.
        batches: The batches.
        handlers: Quantizing handlers by name.
        references: The unquantized model's outputs on the batches. Default: compute them.
    """
    candidates = [
        Candidate(name, prober.iter_outputs(batches, handler), ModelComparison(prober.kind))
        for name, handler in handlers.items()
    ]
    unquantized = prober.iter_outputs(batches) if references is None else references
    compare_candidates(prober, batches, candidates, unquantized)
    return {candidate.name: candidate.comparison for candidate in candidates}


def compare_candidates(
    prober: Prober,
    batches: Sequence[CalibrationBatch],
    candidates: Sequence[Candidate],
    references: Iterable[ForwardOutput],
) -> None:
    """Add each candidate's error to its comparison, given the unquantized model's outputs."""
    unquantized = iter(references)
    trim_heap = functools.partial(prober.memory.trim_heap, prober.saved_conv_bytes)

    def run_next(candidate: Candidate) -> ForwardOutput:
        prober.on_progress(f"measuring the end-to-end error of {candidate.name}")
        return next(candidate.outputs)

    with prober.memory.cache_weights(batches):
        for batch in batches:
            add_to_comparisons(
                [candidate.comparison for candidate in candidates],
                batch,
                next(unquantized),
                map(run_next, candidates),
                trim_heap,
            )
            if not isinstance(references, Sequence):
                trim_heap()


def compare_scheme(prober: Prober, calibration: CalibrationStats, scheme: str) -> ModelComparison:
    """Measure the end-to-end error of one scheme, without the per-layer SQNR."""
    handler = calibration.make_quantizing_handler(scheme)
    return compare_handlers(prober, prober.list_batches(), {scheme: handler})[scheme]


def measure_quantization_error(
    prober: Prober,
    calibration: CalibrationStats,
    *,
    scheme: str = PRIMARY_SCHEME,
    kept: Collection[str] = (),
) -> float:
    """Measure the end-to-end error with every layer quantized except those in `kept`."""
    accumulator = make_error_accumulator(prober.kind)
    batches = prober.list_batches()
    handler = calibration.make_quantizing_handler(scheme, kept)
    accumulate_error(prober, accumulator, batches, prober.iter_outputs(batches), handler)
    return accumulator.quantization_error


@torch.inference_mode()
def accumulate_error(
    prober: Prober,
    accumulator: ErrorAccumulator,
    batches: Sequence[CalibrationBatch],
    references: Iterable[ForwardOutput],
    handler: MatmulHandler | None = None,
) -> None:
    """Compare the model, as it is now or under a handler, with outputs on the same batches."""
    expected, actual = iter(references), prober.iter_outputs(batches, handler)
    with prober.memory.cache_weights(batches):
        for batch in batches:
            accumulator.add(batch, next(expected), next(actual))
