"""Mixed precision for a size or KL target in the compressed-tensors and mlscale formats.

Each layer is stored in 4, 8 or 16 bits. Its quantization error is predicted independently, from one
backward pass per bit width. For a KL target, the size is found by bisection, evaluating the whole
model at each step. The layers of a fused group (q/k/v, gate/up, the experts of a layer) always have
the same bit width.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import format_bytes
from mlscale.core.runs.run import Run
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.gradients import estimate_sensitivity
from mlscale.quant.analysis.intercept import MatmulCall
from mlscale.quant.analysis.measurement import accumulate_error
from mlscale.quant.analysis.model_error import make_error_accumulator
from mlscale.quant.analysis.output_error import ErrorAccumulator
from mlscale.quant.analysis.outputs import simulate_uncalibrated
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import CalibrationBatch
from mlscale.quant.quantize.allocation import (
    Candidate,
    SizeErrorFrontier,
    check_size_budget,
    get_size_budget,
)
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.runtime.convert import choose_scheme_group_size, get_half_precision_params
from mlscale.quant.schemes.declarations import EXPORT_SCHEMES, GPTQ, PROXY_SCHEMES, W8A8
from mlscale.quant.structure.fused import FusedGroup, split_into_fused_units
from mlscale.quant.structure.linears import LinearRef

INT4_SCHEME, INT8_SCHEME, UNQUANTIZED = GPTQ.name, W8A8.name, ""
"""Scheme used for a layer at 4, 8 and 16 bits. `--scheme` can select another 8-bit scheme."""


def allocate_bits(
    config: QuantizeConfig,
    prober: Prober,
    layers: Sequence[LinearRef],
    groups: Sequence[FusedGroup],
    batches: Sequence[CalibrationBatch],
    reference_outputs: Sequence[ForwardOutput],
    run: Run,
) -> dict[str, str]:
    """Choose a scheme for each layer so that the model meets its size or KL target.

    Args:
        config: Config with a target.
        prober: Holds the model.
        layers: Layers that may be quantized.
        groups: The layers of each group get the same bit width.
        batches: Held-out batches for measuring the quantization error.
        reference_outputs: Outputs of the unquantized model on `batches`.
        run: Receives a note with the number of layers at each bit width.

    Returns:
        The scheme by layer name. Layers that stay in 16 bits are omitted.

    Raises:
        UserError: The target cannot be reached.
    """
    model = prober.model
    num_weights = sum(param.numel() for param in model.parameters())
    half_numel = sum(param.numel() for param in get_half_precision_params(model))
    fixed_bytes = 4 * num_weights - 2 * half_numel - 2 * sum(layer.num_weights for layer in layers)
    min_bytes = fixed_bytes + sum(compute_layer_bytes(layer, INT4_SCHEME) for layer in layers)
    check_size_budget(config, num_weights, min_bytes, "with every quantizable layer in 4 bits")
    budget = get_size_budget(config, num_weights)
    max_bytes = fixed_bytes + sum(compute_layer_bytes(layer, UNQUANTIZED) for layer in layers)
    if budget is not None and budget >= max_bytes:
        raise _make_trivial_target_error(config, max_bytes)
    errors: dict[str, dict[str, float]] = {
        scheme: estimate_sensitivity(prober, scheme=PROXY_SCHEMES[scheme])
        for scheme in (INT4_SCHEME, config.main_scheme)
    }
    candidates = list_candidates(layers, errors, groups)
    frontier = SizeErrorFrontier(list(candidates.values()), fixed_bytes)

    def get_schemes(chosen: Sequence[Candidate]) -> dict[str, str]:
        by_name = {
            name: candidate.name
            for unit, candidate in zip(candidates, chosen, strict=True)
            for name in unit
        }
        return {layer.name: by_name[layer.name] for layer in layers if by_name[layer.name]}

    def measure_error(index: int) -> float:
        comparison = make_error_accumulator(prober.kind)
        schemes = get_schemes(frontier[index])
        evaluate_fake_quantized(prober, schemes, batches, reference_outputs, comparison)
        return comparison.quantization_error

    if budget is not None:
        schemes = get_schemes(frontier.select_for_size(budget))
    else:
        index = _bisect_for_error(config.target_kl or 0.0, len(frontier), measure_error)
        schemes = get_schemes(frontier[index])
    if not schemes:
        raise _make_trivial_target_error(config, max_bytes)
    counts = {scheme: list(schemes.values()).count(scheme) for scheme in errors}
    run.note(
        f"bit allocation: {counts[INT4_SCHEME]} layers in 4 bits, "
        f"{counts[config.main_scheme]} in 8 bits, {len(layers) - len(schemes)} in 16 bits"
    )
    return schemes


def _make_trivial_target_error(config: QuantizeConfig, num_bytes: int) -> UserError:
    return UserError(
        f"the target is met with every layer in 16 bits ({format_bytes(num_bytes)}), so nothing "
        "would be quantized",
        f"use a smaller {'--target-bpw' if config.target_bpw else '--target-mb'}",
    )


def list_candidates(
    layers: Sequence[LinearRef],
    errors: Mapping[str, Mapping[str, float]],
    groups: Sequence[FusedGroup] = (),
) -> dict[FusedGroup, list[Candidate]]:
    """Return the 4-bit, 8-bit and 16-bit candidates of each fused group and each other layer.

    Args:
        layers: Layers to quantize, in whole fused groups.
        errors: Predicted quantization error by layer name, for the 4-bit and the 8-bit scheme.
        groups: Fused groups; the sizes and errors of their layers add up.
    """
    linears = {linear.name: linear for linear in layers}
    return {
        unit: [
            Candidate(
                scheme,
                sum(compute_layer_bytes(linears[name], scheme) for name in unit),
                sum(errors[scheme][name] for name in unit) if scheme != UNQUANTIZED else 0.0,
            )
            for scheme in (*errors, UNQUANTIZED)
        ]
        for unit in split_into_fused_units(linears, groups)
    }


def compute_layer_bytes(linear: LinearRef, scheme: str) -> int:
    """Return the stored size of a layer under a scheme, including its scales."""
    num_out, num_in = linear.weight.shape
    if scheme == UNQUANTIZED:
        return 2 * num_out * num_in
    declared = EXPORT_SCHEMES[scheme]
    group_size = choose_scheme_group_size(scheme, num_in)
    return num_out * (math.ceil(num_in * declared.bits / 8) + 4 * (num_in // group_size))


def _bisect_for_error(target: float, count: int, measure_error: Callable[[int], float]) -> int:
    """Return the index of the smallest allocation whose measured error is within the target."""
    too_small, enough = -1, count - 1  # the largest allocation has no error
    lowest_error = float("inf")
    while enough - too_small > 1:
        middle = (too_small + enough) // 2
        error = measure_error(middle)
        if error <= target:
            enough = middle
        else:
            too_small = middle
            lowest_error = min(lowest_error, error)
    if 0 < enough == count - 1:
        raise UserError(
            f"--target-kl {target:g} cannot be reached with any layer quantized: the lowest "
            f"measured value is {lowest_error:.2g}",
            f"try --target-kl {lowest_error:.2g}",
        )
    return enough


def evaluate_fake_quantized(
    prober: Prober,
    schemes: Mapping[str, str],
    batches: Sequence[CalibrationBatch],
    reference_outputs: Sequence[ForwardOutput],
    comparison: ErrorAccumulator,
) -> None:
    """Compare a fake-quantized model with the unquantized model, without modifying its weights.

    Args:
        prober: Holds the model.
        schemes: Scheme by name for the layers to fake-quantize.
        batches: Evaluation batches.
        reference_outputs: Outputs of the unquantized model on `batches`.
        comparison: Accumulates the comparison metrics.
    """

    def fake_quantize(product: MatmulCall) -> Tensor:
        if product.linear.name not in schemes or not len(product.inputs):
            return product.exact()
        scheme = PROXY_SCHEMES[schemes[product.linear.name]]
        return product.shaped(simulate_uncalibrated(scheme, product.inputs, product.load_weight()))

    accumulate_error(prober, comparison, batches, reference_outputs, fake_quantize)
