"""Calibrate linear layers and replace each with the quantized layer of its scheme.

Shape letters: O, I output and input features.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from mlscale.core.errors import WorkFailed
from mlscale.quant.equivalence import preserves_layer_output
from mlscale.quant.loading.formatting import format_name_list
from mlscale.quant.quantize.sequential import quantize_sequentially
from mlscale.quant.quantize.transforms import SkippedLayer
from mlscale.quant.runtime.convert import make_quantized_linear, quantize_layer
from mlscale.quant.runtime.layers import Int4Linear, pack_int4
from mlscale.quant.schemes.gptq import HessianError, quantize_gptq
from mlscale.quant.schemes.plain import choose_group_size
from mlscale.quant.schemes.smoothquant import compute_smoothquant_scales

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import Tensor, nn

    from mlscale.core.runs import Run
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import CalibrationBatch
    from mlscale.quant.linears import Linear
    from mlscale.quant.runtime.convert import QuantizedLayerInfo

CALIBRATED_SCHEMES = ("llm-int8", "smoothquant", "gptq")
"""Schemes that need activation statistics from calibration data."""
REASON_SCALES_CHANGE_OUTPUT = "the scales change the layer's output"


def quantize_layers(
    prober: Prober,
    layers: Sequence[Linear],
    schemes: Mapping[str, str],
    batches: Sequence[CalibrationBatch],
    *,
    alpha: float,
    run: Run,
    on_progress: Callable[[str], None],
) -> tuple[list[QuantizedLayerInfo], list[SkippedLayer]]:
    """Quantize linear layers in place.

    Args:
        prober: Holds the model, which is modified.
        layers: Layers to quantize.
        schemes: Quantization scheme by layer name.
        batches: Calibration batches.
        alpha: SmoothQuant migration strength.
        run: Receives a note about layers that calibration never reached.
        on_progress: Progress callback, called after each layer.

    Returns:
        The quantized layers in processing order, and the layers that could not be smoothed.

    Raises:
        WorkFailed: A layer's GPTQ Hessian is not finite or cannot be inverted.
    """
    records: list[QuantizedLayerInfo] = []
    used_schemes = set(schemes.values())
    maxima: dict[str, Tensor] = {}
    divisors: dict[str, Tensor] = {}
    if used_schemes & {"llm-int8", "smoothquant"}:
        maxima, divisors = calibrate_layers(prober, layers, alpha, run)
    skipped = []
    for linear in layers:
        if schemes[linear.name] == "smoothquant" and not _can_smooth(linear, divisors[linear.name]):
            divisors[linear.name] = divisors[linear.name].new_ones(linear.weight.shape[1])
            skipped.append(SkippedLayer(linear.name, "smoothing", REASON_SCALES_CHANGE_OUTPUT))

    def replace(linear: Linear, hessian_II: Tensor | None) -> None:
        scheme, name = schemes[linear.name], linear.name
        if scheme == "gptq" and hessian_II is not None:
            make: Callable[..., nn.Module] = partial(make_gptq_linear, hessian_II=hessian_II)
        else:  # GPTQ falls back to round-to-nearest for a layer without calibration inputs
            rtn_scheme = "w4-group" if scheme == "gptq" else scheme
            make = partial(
                make_quantized_linear,
                rtn_scheme,
                maxima_I=maxima.get(name),
                divisor_I=divisors.get(name),
            )
        try:
            records.extend(quantize_layer(prober.model, linear, make))
        except HessianError as error:
            raise WorkFailed(
                f"GPTQ failed for layer {name}: {error}",
                "check the checkpoint for divergence, or exclude the layer with --keep",
            ) from None
        on_progress(name)

    if "gptq" in used_schemes:
        quantize_sequentially(prober, layers, batches, replace)
    else:
        for linear in layers:
            replace(linear, None)
    return records, skipped


def _can_smooth(linear: Linear, divisor_I: Tensor) -> bool:
    w_OI = linear.weight
    return preserves_layer_output(w_OI, w_OI * divisor_I, lambda x_TI: x_TI / divisor_I)


def make_gptq_linear(w_OI: Tensor, bias_O: Tensor | None, *, hessian_II: Tensor) -> Int4Linear:
    """Quantize a weight with GPTQ and return the 4-bit layer."""
    group = choose_group_size(w_OI.shape[1])
    quantized = quantize_gptq(w_OI.float(), hessian_II, group)
    return Int4Linear(pack_int4(quantized.codes), quantized.scale, w_OI.shape[1], group, bias_O)


def calibrate_layers(
    prober: Prober, linears: Sequence[Linear], alpha: float, run: Run
) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the per-channel activation maxima and the SmoothQuant scales, each by layer name."""
    inputs = prober.calibrate().inputs.by_name
    layers = {linear.name: linear for linear in linears}
    maxima = {name: inputs[name].maxima_I for name in layers}
    if unseen := [name for name in layers if not prober.wiring.calls[name]]:
        run.note(f"layers that the calibration data never reached: {format_name_list(unseen, 3)}")
    divisors: dict[str, Tensor] = {}
    for group in prober.wiring.groups():
        members = [name for name in group if name in layers]
        if members:
            weights = [layers[name].weight for name in members]
            divisors |= dict.fromkeys(
                members, compute_smoothquant_scales(maxima[members[0]], weights, alpha)
            )
    return maxima, divisors
