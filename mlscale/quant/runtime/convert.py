"""Replace the linear layers of a model with quantized layers.

Shape letters: I input and O output features.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from mlscale.core.errors import make_unknown_name_error
from mlscale.core.streaming.chunked import are_values_equal, split_rows
from mlscale.core.streaming.files import iter_chunks, iter_matmul_chunks, load_unless_chunked
from mlscale.core.streaming.tensor import get_stored_dtype, materialize
from mlscale.quant.metrics.outputs import SqnrAccumulator
from mlscale.quant.runtime.convolution import make_replacement
from mlscale.quant.runtime.experts import ExpertLinear
from mlscale.quant.runtime.fp8 import Fp8Linear
from mlscale.quant.runtime.layers import (
    Int4Linear,
    Int8Linear,
    Int8WeightOnlyLinear,
    LlmInt8Linear,
    SmoothedInt8Linear,
)
from mlscale.quant.runtime.standalone import replace_modules
from mlscale.quant.schemes.declarations import EXPORT_SCHEMES, Scheme
from mlscale.quant.schemes.plain import choose_group_size
from mlscale.quant.schemes.smoothquant import compute_smoothquant_scales, require_calibration_maxima
from mlscale.quant.structure.custom_linears import computes_linear_map
from mlscale.quant.structure.experts import find_routers
from mlscale.quant.structure.linears import Convolution

if TYPE_CHECKING:
    from mlscale.quant.runtime.base import QuantizedLinear
    from mlscale.quant.structure.linears import LinearRef

    LayerFactory = Callable[[Tensor, Tensor | None], QuantizedLinear]


REPLACEABLE_LINEAR_KINDS = ("linear", "conv1d", "custom")
"""Layer kinds, other than convolutions, whose module a quantized layer can replace."""


@dataclass(frozen=True, slots=True)
class QuantizedLayerInfo:
    """The shape, size and weight error of one quantized layer.

    Args:
        name: Module name.
        features_in: Number of input features.
        features_out: Number of output features.
        is_transposed: Whether the original module stored its weight as (I, O).
        weight_sqnr_db: SQNR of the dequantized weight, without activation quantization.
        num_bytes: Size of the quantized layer.
        num_bytes_before: Size of the layer in float32.
    """

    name: str
    features_in: int
    features_out: int
    is_transposed: bool
    weight_sqnr_db: float
    num_bytes: int
    num_bytes_before: int


def is_layer_replaceable(linear: LinearRef) -> bool:
    """Return whether a layer's module is a plain linear map that a quantized layer can replace.

    The output projection of `nn.MultiheadAttention` is never called. Some convolutions pad by
    reflection or standardize their kernels. Subclasses of `nn.Linear` are tested numerically:
    Falcon's is a plain linear map, but others compute more.
    """
    module = linear.module
    has_hooks = module._forward_hooks or module._forward_pre_hooks or "forward" in vars(module)
    if type(module) in (nn.Linear, ExpertLinear) and not has_hooks:
        return True
    if isinstance(module, Convolution):
        is_plain = type(module).forward in (nn.Conv1d.forward, nn.Conv2d.forward, nn.Conv3d.forward)
        return is_plain and module.padding_mode == "zeros"
    if isinstance(module, nn.modules.linear.NonDynamicallyQuantizableLinear):
        return False
    return linear.kind in REPLACEABLE_LINEAR_KINDS and computes_linear_map(
        module, linear.weight, getattr(module, "bias", None)
    )


def build_quantized_layers(
    model: nn.Module, linear: LinearRef, make_layer: LayerFactory, w_OI: Tensor | None = None
) -> list[tuple[QuantizedLinear, QuantizedLayerInfo]]:
    """Build and describe a quantized layer for each module that uses a linear layer's weight.

    The weight that `make_layer` receives may be lazy. Pass `w_OI` if it has already been read.
    """
    w_OI = (load_unless_chunked(linear.weight) if w_OI is None else w_OI).contiguous()
    layers = {
        name: make_layer(w_OI, _copy_bias(module))
        for name, module in find_modules_sharing_weight(model, linear)
    }
    return [
        (layer, _describe_quantized_layer(linear, name, w_OI, layer))
        for name, layer in layers.items()
    ]


def install_quantized_layers(
    model: nn.Module, linears: Iterable[LinearRef], layers: Mapping[str, QuantizedLinear]
) -> None:
    """Replace the named modules with quantized layers, and free the weights of `linears`."""
    replacements: dict[nn.Module, nn.Module] = {}
    for name, layer in layers.items():
        module = model.get_submodule(name)
        replacements[module] = make_replacement(module, layer)
    replace_modules(model, replacements)
    for linear in linears:
        setattr(linear.module, linear.parameter, None)  # hooks may still hold the module


def round_unquantized_weights(model: nn.Module) -> None:
    """Round embeddings, heads and unquantized layers to the 16-bit precision they are saved in.

    They remain float32 in memory, which is the compute dtype.
    """
    for parameter in get_half_precision_params(model):
        parameter.data.copy_(to_half_precision(parameter.data))


def get_half_precision_params(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that are saved in 16 bits: all except vectors and MoE routers."""
    routers = {
        id(param) for router in find_routers(model).values() for param in router.parameters()
    }
    return [
        param
        for param in model.parameters()
        if param.dim() > 1 and param.is_floating_point() and id(param) not in routers
    ]


def to_half_precision(values: Tensor) -> Tensor:
    """Convert to bfloat16 if that is lossless or float16 would overflow, otherwise to float16."""
    use_bfloat16 = is_lossless_in(values, torch.bfloat16) or any(
        chunk.half().isinf().any() for chunk in iter_chunks(values)
    )
    return values.bfloat16() if use_bfloat16 else values.half()


def is_lossless_in(values: Tensor, dtype: torch.dtype) -> bool:
    """Return whether a dtype represents all values exactly, without copying the whole tensor."""
    return get_stored_dtype(values) == dtype or all(
        are_values_equal(chunk.to(dtype).float(), chunk.float()) for chunk in iter_chunks(values)
    )


def find_modules_sharing_weight(model: nn.Module, linear: LinearRef) -> list[tuple[str, nn.Module]]:
    """Return the layer's module and the modules of its class that share its weight, by name."""
    if isinstance(linear.module, ExpertLinear) or not linear.may_be_tied:
        return [(linear.module_name, linear.module)]
    tensor = getattr(linear.module, linear.parameter)
    return [
        (name, module)
        for name, module in model.named_modules()
        if type(module) is type(linear.module) and getattr(module, linear.parameter, None) is tensor
    ]


def _copy_bias(module: nn.Module) -> Tensor | None:
    bias = getattr(module, "bias", None)
    return None if bias is None else bias.detach().float().clone()


def _describe_quantized_layer(
    linear: LinearRef, name: str, w_OI: Tensor, layer: QuantizedLinear
) -> QuantizedLayerInfo:
    sqnr = SqnrAccumulator()
    chunks = zip(iter_matmul_chunks(w_OI), layer.iter_weight_chunks(), strict=True)
    for (_, chunk_OI), (_, rounded_OI) in chunks:
        for pair in zip(split_rows(chunk_OI), split_rows(rounded_OI), strict=True):
            sqnr.add(*pair)
    num_out, num_in = w_OI.shape
    num_biases = num_out if layer.bias is not None else 0
    return QuantizedLayerInfo(
        name=name,
        features_in=num_in,
        features_out=num_out,
        is_transposed=linear.transposed,
        weight_sqnr_db=sqnr.db,
        num_bytes=sum(buffer.numel() * buffer.element_size() for buffer in layer.buffers()),
        num_bytes_before=4 * (num_out * num_in + num_biases),
    )


def choose_scheme_group_size(scheme: str, num_in: int) -> int:
    """Return the number of a layer's input features that share a scale under a scheme."""
    max_size = EXPORT_SCHEMES[scheme].group_size
    return choose_group_size(num_in, max_size) if max_size else num_in


def make_quantized_linear(
    scheme: str,
    w_OI: Tensor,
    bias_O: Tensor | None = None,
    *,
    maxima_I: Tensor | None = None,
    divisor_I: Tensor | None = None,
) -> QuantizedLinear:
    """Quantize a weight with round-to-nearest and return the layer that implements a scheme.

    Args:
        scheme: The name of a scheme in `EXPORT_SCHEMES` that needs no Hessian.
        w_OI: (O, I) weight, which may be lazy.
        bias_O: (O,) bias, or None.
        maxima_I: (I,) maximum magnitude of each input feature in calibration. Used by smoothquant,
            and optional for llm-int8.
        divisor_I: (I,) SmoothQuant scales shared by several layers. Default: computed from
            `maxima_I`.

    Raises:
        UserError: The scheme is unknown.
        ValueError: No layer implements its declaration, or it smooths and both `maxima_I` and
            `divisor_I` are None.
    """
    names = [name for name, item in EXPORT_SCHEMES.items() if item.calibration != "hessians"]
    if scheme not in names:
        raise make_unknown_name_error(
            "scheme", scheme, names, listing=f"schemes: {', '.join(names)}"
        )
    declared = EXPORT_SCHEMES[scheme]
    match declared:
        case Scheme(
            bits=4, group_size=int(max_size), is_weight_only=True, is_float=False, calibration=None
        ):
            group = choose_group_size(w_OI.shape[1], max_size)
            return Int4Linear.from_float(materialize(w_OI), bias_O, group)
        case Scheme(bits=8, group_size=None, input_scale="token", is_float=True, calibration=None):
            return Fp8Linear.from_float(w_OI, bias_O)
        case Scheme(has_int8_weights=True, input_scale="token", rotates=False, calibration=None):
            return Int8Linear.from_float(w_OI, bias_O)
        case Scheme(has_int8_weights=True, is_weight_only=True, calibration=None):
            return Int8WeightOnlyLinear.from_float(w_OI, bias_O)
        case Scheme(computes_in_int8=True, keeps_outliers=True, smooths=False):
            return LlmInt8Linear.from_float_with_outliers(materialize(w_OI), maxima_I, bias_O)
        case Scheme(computes_in_int8=True, keeps_outliers=False, smooths=True):
            w_OI = materialize(w_OI)
            if divisor_I is None:
                divisor_I = compute_smoothquant_scales(
                    require_calibration_maxima(maxima_I, scheme), [w_OI.float()]
                )
            return SmoothedInt8Linear.from_float_smoothed(w_OI, divisor_I, bias_O)
    raise ValueError(f"no layer implements {declared}")
