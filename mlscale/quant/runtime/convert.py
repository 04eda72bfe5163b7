"""A model whose matrices are replaced by layers of integers.

Shape letters: I input and O output features.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.core.errors import unknown_name
from mlscale.quant.equivalence import TOLERANCE, make_test_rows, relative_error
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.runtime.convolution import IntegerConvolution
from mlscale.quant.runtime.layers import (
    Int4Linear,
    Int8Linear,
    MixedInt8Linear,
    SmoothedInt8Linear,
)
from mlscale.quant.schemes.plain import group_of
from mlscale.quant.schemes.smoothquant import need_maxima, smoothing_scale

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from mlscale.quant.linears import Linear


REPLACED = ("linear", "conv1d")
"""Kinds of matrices, beside convolutions, whose module a layer of integers can replace."""
TEST_SCALES = (1.0, 1000.0)
"""Input magnitudes for testing a module; the large one exposes clipping."""


@dataclass(frozen=True, slots=True)
class Replaced:
    """One matrix that is integers now.

    Args:
        name: Of its module.
        features_in: I.
        features_out: O.
        is_transposed: Whether the module kept it as (I, O).
        weight_sqnr_db: Of the weight itself, as a token that is not rounded would meet it.
        num_bytes: Of the layer.
        num_bytes_before: The same in float32.
    """

    name: str
    features_in: int
    features_out: int
    is_transposed: bool
    weight_sqnr_db: float
    num_bytes: int
    num_bytes_before: int


def can_be_replaced(linear: Linear) -> bool:
    """Return whether calling the layer's module computes exactly its linear map.

    The output projection of `nn.MultiheadAttention` is never called. Some convolutions pad by
    reflection or standardize their kernels. Subclasses of `nn.Linear` are tested numerically:
    Falcon's is a plain linear map, while Llama 4's router also selects experts.
    """
    module = linear.module
    if isinstance(module, nn.Conv1d | nn.Conv2d):
        is_plain = type(module).forward in (nn.Conv1d.forward, nn.Conv2d.forward)
        return is_plain and module.padding_mode == "zeros"
    if isinstance(module, nn.modules.linear.NonDynamicallyQuantizableLinear):
        return False
    return linear.kind in REPLACED and all(_is_linear_map(linear, scale) for scale in TEST_SCALES)


@torch.inference_mode()
def _is_linear_map(linear: Linear, scale: float) -> bool:
    w_OI = linear.weight
    x_TI = scale * make_test_rows(w_OI.shape[1]).to(w_OI)
    try:
        actual = linear.module(x_TI)
    except Exception:  # noqa: BLE001 - a subclass may need other arguments or shapes
        return False
    expected = F.linear(x_TI, w_OI, getattr(linear.module, "bias", None))
    return isinstance(actual, Tensor) and relative_error(actual, expected) <= TOLERANCE


def quantise_model(
    model: nn.Module,
    linears: Sequence[Linear],
    scheme: str,
    *,
    maxima: Mapping[str, Tensor],
    divisors: Mapping[str, Tensor],
    tell: Callable[[str], None] = lambda name: None,
) -> list[Replaced]:
    """Put layers of integers in place of matrices, one after another, and return what was done.

    Args:
        model: Changed in place; float weights are freed as they are replaced.
        linears: The matrices, of kinds that can be replaced.
        scheme: As for `int8_linear`.
        maxima: Calibrated largest magnitudes (I,), by the name of a matrix, for llm-int8.
        divisors: What smoothquant divides by (I,), by the name of a matrix.
        tell: Called with the name of each matrix after it was replaced.
    """
    done = []
    for linear in linears:
        make = functools.partial(
            int8_linear,
            scheme,
            maxima_I=maxima.get(linear.name),
            divisor_I=divisors.get(linear.name),
        )
        done += quantise_matrix(model, linear, make)
        tell(linear.name)
    return done


def quantise_matrix(
    model: nn.Module, linear: Linear, make: Callable[[Tensor, Tensor | None], nn.Module]
) -> list[Replaced]:
    """Put a layer of integers in place of a matrix, wherever the model has it.

    Args:
        model: Changed in place; the float weight is freed.
        linear: The matrix, of a kind that can be replaced.
        make: From its weight (O, I) and a bias (O,) or None to the layer.
    """
    w_OI = linear.weight.contiguous()
    layers = []
    for name, module in find_modules_sharing_weight(model, linear):
        layer = make(w_OI, _bias_of(module))
        layers.append((name, layer))
        is_convolution = isinstance(module, nn.Conv1d | nn.Conv2d)
        replace(model, module, IntegerConvolution.like(module, layer) if is_convolution else layer)
    setattr(linear.module, linear.parameter, None)  # others hold the module, as hooks do
    return [_replaced(linear, name, w_OI, layer) for name, layer in layers]


def round_others(model: nn.Module) -> None:
    """Round tables, heads and matrices that are no integers to 16 bit, which they are stored in.

    They stay float32 in memory, where models compute in it.
    """
    for parameter in stored_in_half(model):
        parameter.data.copy_(in_half(parameter.data))


def stored_in_half(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that are stored in 16 bit: all but vectors, as gains and biases are."""
    return [one for one in model.parameters() if one.dim() > 1 and one.is_floating_point()]


LOOKED_AT_ONCE = 1 << 18
"""Values of a table: whole copies of it would be the peak of memory."""


def in_half(values: Tensor) -> Tensor:
    """Return values in bfloat16 where it has them all or float16 is too small, else in float16."""
    parts = torch.split(values.flatten(), LOOKED_AT_ONCE)
    is_brain = all(torch.equal(one.bfloat16().float(), one.float()) for one in parts) or any(
        one.half().isinf().any() for one in parts
    )
    return values.bfloat16() if is_brain else values.half()


def replace(model: nn.Module, old: nn.Module, new: nn.Module) -> None:
    """Put a module in place of another wherever the model holds it."""
    replace_all(model, {old: new})


def replace_all(model: nn.Module, replacements: Mapping[nn.Module, nn.Module]) -> None:
    """Replace each key module with its value, under every name that the model holds it."""
    for parent in list(model.modules()):
        for name, child in list(parent._modules.items()):
            if child is not None and child in replacements:
                setattr(parent, name, replacements[child])


def find_modules_sharing_weight(model: nn.Module, linear: Linear) -> list[tuple[str, nn.Module]]:
    """Return the layer's module and the modules of its class that share its weight, by name."""
    tensor = getattr(linear.module, linear.parameter)
    return [
        (name, module)
        for name, module in model.named_modules()
        if type(module) is type(linear.module) and getattr(module, linear.parameter, None) is tensor
    ]


def _bias_of(module: nn.Module) -> Tensor | None:
    bias = getattr(module, "bias", None)
    return None if bias is None else bias.detach().float().clone()


def _replaced(linear: Linear, name: str, w_OI: Tensor, layer: nn.Module) -> Replaced:
    weight = layer.weight
    assert isinstance(weight, Tensor)  # noqa: S101 - all layers of integers have one
    num_out, num_in = w_OI.shape
    biases = num_out if layer.bias is not None else 0
    return Replaced(
        name=name,
        features_in=num_in,
        features_out=num_out,
        is_transposed=linear.transposed,
        weight_sqnr_db=sqnr_db(w_OI, weight),
        num_bytes=sum(one.numel() * one.element_size() for one in layer.buffers()),
        num_bytes_before=4 * (num_out * num_in + biases),
    )


RUNTIMES = ("w8a8", "llm-int8", "smoothquant", "w4-group")
"""Schemes that have a layer of integers."""


def int8_linear(
    scheme: str,
    w_OI: Tensor,
    bias_O: Tensor | None = None,
    *,
    maxima_I: Tensor | None = None,
    divisor_I: Tensor | None = None,
) -> nn.Module:
    """Return a layer that computes as a scheme does, in integers.

    Args:
        scheme: One of `RUNTIMES`.
        w_OI: (O, I) the weight.
        bias_O: (O,) or None.
        maxima_I: (I,) calibrated largest magnitude of each input feature, for llm-int8, which can
            do without, and smoothquant.
        divisor_I: (I,) smoothquant's, where layers share it; found from maxima otherwise.

    Raises:
        UserError: The scheme has no such layer.
        ValueError: smoothquant is given neither maxima nor divisor.
    """
    if scheme == "w8a8":
        return Int8Linear.rounded(w_OI, bias_O)
    if scheme == "llm-int8":
        return MixedInt8Linear.mixed(w_OI, maxima_I, bias_O)
    if scheme == "w4-group":
        return Int4Linear.rounded(w_OI, bias_O, group_of(w_OI.shape[1]))
    if scheme != "smoothquant":
        raise unknown_name("scheme", scheme, RUNTIMES, listing=f"schemes: {', '.join(RUNTIMES)}")
    if divisor_I is None:
        divisor_I = smoothing_scale(need_maxima(maxima_I, scheme), [w_OI.float()])
    return SmoothedInt8Linear.smoothed(w_OI, divisor_I, bias_O)
