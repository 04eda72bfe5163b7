"""Mixed-precision bit allocation for `--target-mb` and `--target-kl`.

All layers start at 4 bits and are greedily upgraded to 8 and 16 bits, in order of error reduction
per byte. Each layer's quantization error is predicted independently, from one backward pass, so the
order does not depend on the target. For a size target, the number of upgrades follows from the
layer sizes. For a KL target, it is found by bisection, evaluating the whole model at each step. The
layers of a fused group (q/k/v, gate/up, the experts of a layer) are always upgraded together.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from mlscale.core.errors import UserError
from mlscale.quant.analysis.intercept import intercept_matmuls
from mlscale.quant.analysis.output_error import make_error_accumulator
from mlscale.quant.fused import FusedGroup, split_into_fused_units
from mlscale.quant.loading.formatting import format_bytes
from mlscale.quant.runtime.compressed import COMPRESSED_TENSORS
from mlscale.quant.runtime.convert import get_half_precision_params
from mlscale.quant.runtime.experts import ExpertLinear
from mlscale.quant.schemes.plain import choose_group_size
from mlscale.quant.schemes.registry import SCHEMES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.forward import ForwardOutput
    from mlscale.quant.analysis.intercept import MatmulCall
    from mlscale.quant.analysis.output_error import ErrorAccumulator
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import CalibrationBatch
    from mlscale.quant.linears import Linear
    from mlscale.quant.quantize.config import QuantizeConfig

INT4_SCHEME, INT8_SCHEME, UNQUANTIZED = "gptq", "w8a8", ""
"""Scheme used for a layer at 4, 8 and 16 bits."""
PROXY_SCHEMES = {INT4_SCHEME: "w4-group", INT8_SCHEME: "w8a8"}
"""Fake-quantization schemes used during the search. GPTQ has lower error than its proxy."""


@dataclass(frozen=True, slots=True)
class PrecisionUpgrade:
    """An increase in precision for one layer or one fused group.

    Args:
        names: Layer names.
        scheme: Scheme after the upgrade.
        num_bytes: Increase in model size.
        gain: Predicted decrease in quantization error.
    """

    names: FusedGroup
    scheme: str
    num_bytes: int
    gain: float


def allocate_bits(
    config: QuantizeConfig,
    prober: Prober,
    layers: Sequence[Linear],
    batches: Sequence[CalibrationBatch],
    reference_outputs: Sequence[ForwardOutput],
    run: Run,
) -> dict[str, str]:
    """Choose a scheme for each layer so that the model meets its size or KL target.

    Args:
        config: Config with `target_mb` or `target_kl`.
        prober: Holds the model.
        layers: Layers that may be quantized.
        batches: Held-out batches for measuring the quantization error.
        reference_outputs: Outputs of the unquantized model on `batches`.
        run: Receives a note with the number of layers at each bit width.

    Returns:
        The scheme by layer name. Layers that stay in 16 bits are omitted.

    Raises:
        UserError: The target cannot be reached.
    """
    errors = {scheme: prober.predict(scheme=proxy) for scheme, proxy in PROXY_SCHEMES.items()}
    groups = list(prober.wiring.fused)
    if config.format == COMPRESSED_TENSORS:  # Transformers loads all experts with one scheme
        experts = tuple(layer.name for layer in layers if isinstance(layer.module, ExpertLinear))
        groups = [group for group in groups if group[0] not in experts] + [experts]
    upgrades = rank_upgrades(layers, errors, groups)
    if config.target_mb:
        applied = _select_upgrades_for_size(config, prober.model, layers, upgrades)
    else:
        applied = _select_upgrades_for_kl(
            config, prober, layers, upgrades, batches, reference_outputs
        )
    schemes = _apply_upgrades(layers, applied)
    if not schemes:
        raise UserError(
            "the target is met with every layer in 16 bits, so nothing would be quantized",
            "use a smaller --target-mb",
        )
    counts = {scheme: list(schemes.values()).count(scheme) for scheme in PROXY_SCHEMES}
    run.note(
        f"bit allocation: {counts[INT4_SCHEME]} layers in 4 bits, {counts[INT8_SCHEME]} in 8 bits, "
        f"{len(layers) - len(schemes)} in 16 bits"
    )
    return schemes


def rank_upgrades(
    layers: Sequence[Linear],
    errors: Mapping[str, Mapping[str, float]],
    groups: Sequence[FusedGroup] = (),
) -> list[PrecisionUpgrade]:
    """Return the precision upgrades from 4 bits, sorted by decreasing error reduction per byte.

    Args:
        layers: Layers to quantize, in whole fused groups.
        errors: Predicted quantization error by scheme and layer name.
        groups: Fused groups; the sizes and errors of their layers add up.
    """
    linears = {linear.name: linear for linear in layers}
    upgrades = []
    for unit in split_into_fused_units(linears, groups):
        int4_bytes, int8_bytes, half_bytes = (
            sum(compute_layer_bytes(linears[name], scheme) for name in unit)
            for scheme in (INT4_SCHEME, INT8_SCHEME, UNQUANTIZED)
        )
        int4_error, int8_error = (
            sum(max(0.0, errors[scheme][name]) for name in unit)
            for scheme in (INT4_SCHEME, INT8_SCHEME)
        )
        to_int8 = PrecisionUpgrade(
            unit, INT8_SCHEME, int8_bytes - int4_bytes, int4_error - int8_error
        )
        to_half = PrecisionUpgrade(unit, UNQUANTIZED, half_bytes - int8_bytes, int8_error)
        if compute_gain_per_byte(to_half) > compute_gain_per_byte(
            to_int8
        ):  # go directly from 4 to 16 bits
            upgrades.append(
                PrecisionUpgrade(unit, UNQUANTIZED, half_bytes - int4_bytes, int4_error)
            )
        else:
            upgrades += [to_int8, to_half]
    return sorted(upgrades, key=compute_gain_per_byte, reverse=True)


def compute_gain_per_byte(upgrade: PrecisionUpgrade) -> float:
    """Return the predicted error reduction per byte that an upgrade adds."""
    return upgrade.gain / max(1, upgrade.num_bytes)


def compute_layer_bytes(linear: Linear, scheme: str) -> int:
    """Return the stored size of a layer under a scheme, including its scales."""
    num_out, num_in = linear.weight.shape
    if scheme == INT4_SCHEME:
        return num_out * (-(-num_in // 2) + 4 * (num_in // choose_group_size(num_in)))
    return num_out * (num_in + 4) if scheme == INT8_SCHEME else 2 * num_out * num_in


def _apply_upgrades(
    layers: Sequence[Linear], upgrades: Sequence[PrecisionUpgrade]
) -> dict[str, str]:
    """Return the scheme of each quantized layer after the given upgrades."""
    schemes = {linear.name: INT4_SCHEME for linear in layers}
    schemes |= {name: upgrade.scheme for upgrade in upgrades for name in upgrade.names}
    return {name: scheme for name, scheme in schemes.items() if scheme != UNQUANTIZED}


def _select_upgrades_for_size(
    config: QuantizeConfig,
    model: torch.nn.Module,
    layers: Sequence[Linear],
    upgrades: Sequence[PrecisionUpgrade],
) -> list[PrecisionUpgrade]:
    half_ids = {id(param) for param in get_half_precision_params(model)}
    total = sum((2 if id(param) in half_ids else 4) * param.numel() for param in model.parameters())
    size = total - sum(
        compute_layer_bytes(layer, UNQUANTIZED) - compute_layer_bytes(layer, INT4_SCHEME)
        for layer in layers
    )
    budget = int(1e6 * (config.target_mb or 0)) - size
    if budget < 0:
        raise UserError(
            f"--target-mb {config.target_mb:g} is too small: {config.ckpt} takes "
            f"{format_bytes(size)} "
            "with every quantizable layer in 4 bits",
            f"use at least --target-mb {-(-size // 10**6)}",
        )
    applied: list[PrecisionUpgrade] = []
    rejected: set[FusedGroup] = set()
    for upgrade in upgrades:  # a smaller upgrade may fit after a larger one was rejected
        if upgrade.num_bytes <= budget and upgrade.names not in rejected:
            applied.append(upgrade)
            budget -= upgrade.num_bytes
        else:
            rejected.add(upgrade.names)
    return applied


def _select_upgrades_for_kl(
    config: QuantizeConfig,
    prober: Prober,
    layers: Sequence[Linear],
    upgrades: Sequence[PrecisionUpgrade],
    batches: Sequence[CalibrationBatch],
    reference_outputs: Sequence[ForwardOutput],
) -> list[PrecisionUpgrade]:
    """Bisect for the fewest upgrades that bring the measured error below `--target-kl`."""
    target = config.target_kl or 0.0
    too_few, enough = -1, len(upgrades)  # with all upgrades, no layer is quantized
    lowest_error = float("inf")
    while enough - too_few > 1:
        middle = (too_few + enough) // 2
        comparison = make_error_accumulator(prober.kind)
        schemes = _apply_upgrades(layers, upgrades[:middle])
        evaluate_fake_quantized(prober, layers, schemes, batches, reference_outputs, comparison)
        error = comparison.quantization_error
        if error <= target:
            enough = middle
        else:
            too_few, lowest_error = middle, min(lowest_error, error)
    if enough == len(upgrades):
        raise UserError(
            f"--target-kl {target:g} cannot be reached with any layer quantized: the lowest "
            f"measured value is {lowest_error:.2g}",
            f"try --target-kl {lowest_error:.2g}",
        )
    return list(upgrades[:enough])


@torch.inference_mode()
def evaluate_fake_quantized(
    prober: Prober,
    layers: Sequence[Linear],
    schemes: Mapping[str, str],
    batches: Sequence[CalibrationBatch],
    reference_outputs: Sequence[ForwardOutput],
    comparison: ErrorAccumulator,
) -> None:
    """Compare a fake-quantized model with the unquantized model, without modifying its weights.

    Args:
        prober: Holds the model.
        layers: Layers that may be quantized.
        schemes: Scheme by name for the layers to fake-quantize.
        batches: Evaluation batches.
        reference_outputs: Outputs of the unquantized model on `batches`.
        comparison: Accumulates the comparison metrics.
    """

    def fake_quantize(product: MatmulCall) -> Tensor:
        scheme = SCHEMES[PROXY_SCHEMES[schemes[product.linear.name]]]
        if not len(product.rows):
            return product.exact()
        prepared = scheme.prepare(product.load_weight(), None)
        return product.shaped(prepared.output(product.rows))

    quantized = [layer for layer in layers if layer.name in schemes]
    for batch, reference in zip(batches, reference_outputs, strict=True):
        with intercept_matmuls(prober.model, quantized, fake_quantize):
            comparison.add(batch, reference, prober.lazy_logits_forward(batch.inputs))
