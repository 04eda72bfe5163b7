"""Quantize a model with round-to-nearest, without running the `quant quantize` pipeline."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from mlscale.quant.runtime.convert import make_quantized_linear, quantize_layer

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch import Tensor, nn

    from mlscale.quant.linears import LinearRef
    from mlscale.quant.runtime.convert import QuantizedLayerInfo


def quantize_model(
    model: nn.Module,
    linears: Sequence[LinearRef],
    scheme: str,
    *,
    maxima: Mapping[str, Tensor],
    divisors: Mapping[str, Tensor],
) -> list[QuantizedLayerInfo]:
    """Quantize layers in place, given input maxima and SmoothQuant scales by layer name."""
    records = []
    for linear in linears:
        make_layer = functools.partial(
            make_quantized_linear,
            scheme,
            maxima_I=maxima.get(linear.name),
            divisor_I=divisors.get(linear.name),
        )
        records += quantize_layer(model, linear, make_layer)
    return records
