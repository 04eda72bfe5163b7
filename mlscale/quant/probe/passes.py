"""Run the passes of the probe: calibration, measurement and ranking."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from mlscale.core.runs.run import Run
from mlscale.quant.analysis.calibration import CalibrationStats, calibrate
from mlscale.quant.analysis.measurement import measure_schemes
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.outputs import OutputSqnrPass
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.sensitivity import select_gradient_inputs
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.planning.placement import Placement
from mlscale.quant.probe.comparison import KnownOutputs
from mlscale.quant.probe.config import ProbeConfig
from mlscale.quant.probe.evaluation_data import EvaluationData, select_evaluation_data
from mlscale.quant.probe.ranking import (
    Ranking,
    needs_measured_ranking,
    rank_by_gradients,
    rank_by_measurement,
    rank_by_sqnr,
)
from mlscale.quant.schemes.declarations import (
    BITSANDBYTES,
    DEFAULT_SCHEMES,
    END_TO_END_SCHEMES,
    FULL_SCHEMES,
    PRIMARY_SCHEME,
    SCHEMES,
)

GRADIENT_BATCH_BYTES = 2**29
"""Memory that may be spent to run the sequences of the backward pass in batches."""


class CacheSizes(NamedTuple):
    """Bytes for the unquantized outputs, the int8 weights and the batches of the backward pass."""

    references: int
    weights: int
    gradients: int


class ProbePasses(NamedTuple):
    """The results of the passes over the calibration data.

    Attributes:
        calibration: Input statistics of each layer.
        outputs: Output SQNR of each layer.
        comparisons: End-to-end error by scheme.
        references: The unquantized model's outputs, if they were kept.
        ranking: Sensitivity of each layer.
        selector: A prober of the examples that may select the layers to keep.
        held_out: The examples that measure that selection.
    """

    calibration: CalibrationStats
    outputs: OutputSqnrPass
    comparisons: dict[str, ModelComparison]
    references: KnownOutputs
    ranking: Ranking
    selector: Prober
    held_out: EvaluationData


def run_passes(
    config: ProbeConfig, run: Run, checkpoint: Checkpoint, prober: Prober, caches: CacheSizes
) -> ProbePasses:
    """Collect input statistics, measure the error of each scheme, and rank the layers."""
    per_layer, end_to_end = select_schemes(config, prober)
    schemes = (*per_layer, BITSANDBYTES.name)
    calibration = calibrate(
        prober, cache_bytes=caches.references, weight_bytes=caches.weights, by_halves=True
    )
    outputs, comparisons = measure_schemes(
        prober, calibration, schemes=schemes, end_to_end=end_to_end
    )
    references = KnownOutputs(prober, calibration.cache.outputs if calibration.cache else ())
    calibration = replace(calibration, cache=None)  # the backward pass reuses its memory

    gradient_bytes = max(0, caches.gradients - references.num_bytes)
    ranking, selector, held_out = _rank_and_split(
        config, checkpoint, prober, calibration, comparisons[PRIMARY_SCHEME], run, gradient_bytes
    )
    # An SQNR that selects the layers must leave out a second half that measures them.
    if selector is not prober and (ranking is None or config.min_sqnr_db is not None):
        outputs, _ = measure_schemes(
            selector, calibration.halves[1], schemes=schemes, end_to_end=()
        )
    ranking = ranking or rank_by_sqnr(outputs)
    return ProbePasses(calibration, outputs, comparisons, references, ranking, selector, held_out)


def plan_caches(prober: Prober, placement: Placement | None, cache_bytes: int) -> CacheSizes:
    """Divide the spare host memory. On another device, only `cache_bytes` is known to be free."""
    if placement is None or placement.device != "cpu":
        return CacheSizes(cache_bytes, cache_bytes, GRADIENT_BATCH_BYTES if cache_bytes else 0)
    # Each weight has plain codes and those of SmoothQuant for each half of the examples.
    num_codes = 3 * sum(linear.weight.numel() for linear in prober.coverage.linears)
    weight_bytes = placement.reserve_cache(num_codes)
    # The sampled rows are freed before the backward pass.
    shared_bytes = placement.reserve_cache(GRADIENT_BATCH_BYTES)
    return CacheSizes(shared_bytes, weight_bytes, shared_bytes)


def select_schemes(config: ProbeConfig, prober: Prober) -> tuple[list[str], list[str]]:
    """Return the schemes that are measured per layer, and those that are measured end to end."""

    def is_measurable(name: str) -> bool:
        # The simulation of LLM.int8() finds the outliers of a linear layer again in each call.
        is_dynamic = SCHEMES[name].keeps_outliers and not prober.wiring.num_conv_outputs
        return not SCHEMES[name].calibration or is_dynamic or len(prober.examples.inputs) > 1

    per_layer = FULL_SCHEMES if config.full else DEFAULT_SCHEMES
    end_to_end = FULL_SCHEMES if config.full else END_TO_END_SCHEMES
    return list(filter(is_measurable, per_layer)), list(filter(is_measurable, end_to_end))


def count_steps(prober: Prober, num_end_to_end_schemes: int) -> int:
    """Return the number of progress steps of a probe."""
    num_batches = sum(map(len, prober.list_half_batches())) or prober.num_batches()
    return (
        (1 + num_end_to_end_schemes) * num_batches
        + len(select_gradient_inputs(prober.examples))
        + 2  # the weight statistics and the recommendation
    )


def _rank_and_split(
    config: ProbeConfig,
    checkpoint: Checkpoint,
    prober: Prober,
    calibration: CalibrationStats,
    probed: ModelComparison,
    run: Run,
    batch_bytes: int,
) -> tuple[Ranking | None, Prober, EvaluationData]:
    """Return the ranking by output error, if there is one, and the result of `_split_examples`."""
    examples = prober.examples
    if needs_measured_ranking(probed):
        split = _split_examples(config, checkpoint, prober, probed, len(examples.inputs))
        return rank_by_measurement(split[0], calibration), *split
    used = select_gradient_inputs(examples) if config.uses_budget else examples.inputs
    selector, held_out = _split_examples(config, checkpoint, prober, probed, len(used))
    ranking = rank_by_gradients(selector, calibration, run, config.seed, batch_bytes)
    num_inputs = len(examples.inputs)
    if ranking is None and len(used) < num_inputs:  # a ranking by SQNR uses all examples
        selector, held_out = _split_examples(config, checkpoint, prober, probed, num_inputs)
    return ranking, selector, held_out


def _split_examples(
    config: ProbeConfig,
    checkpoint: Checkpoint,
    prober: Prober,
    probed: ModelComparison,
    num_used: int,
) -> tuple[Prober, EvaluationData]:
    """Return a prober of the examples that may select the layers, and those that measure them."""
    data = select_evaluation_data(config, checkpoint, prober.examples, num_used, probed)
    first_half, _ = prober.examples.split_in_half()
    if data.is_held_out or not first_half.inputs:
        return prober, data
    return prober.with_examples(first_half), data._replace(is_held_out=True)
