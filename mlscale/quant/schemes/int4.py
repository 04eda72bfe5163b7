"""4-bit GPTQ with symmetric group scales, as compressed-tensors and the mlscale format store it.

The scale search is that of the GGUF types, except that every scale is positive: vLLM's Marlin
kernel with int8 activations reportedly misreads negative scales (vllm-project/vllm#48905).

Shape letters: I input and O output features; G groups per row, of S values each.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from mlscale.core.streaming.chunked import split_rows
from mlscale.quant.schemes.ggml.scales import PEAK_SHIFTS, fit_scales
from mlscale.quant.schemes.gptq import (
    HessianFactor,
    ScaledWeight,
    invert_scales,
    select_levels_jointly,
)
from mlscale.quant.schemes.quantizers import (
    MIN_QUANTIZATION_SCALE,
    QuantizedTensor,
    divide_exactly,
    quantize_groups,
)

MIN_LEVEL, MAX_LEVEL = -8, 7


def search_int4_scales(w_OI: Tensor, factor: HessianFactor, group: int) -> ScaledWeight:
    """Prepare a weight for the levels -8 to 7, with searched positive scales.

    Args:
        w_OI: (O, I) finite float32 weight.
        factor: The factored Hessian.
        group: Number of input features that share a scale. It must divide I.
    """
    w_IO = w_OI.T.contiguous()
    scale_GO = search_positive_scales(w_IO, factor.compute_importance(), group)
    return ScaledWeight(w_IO, scale_GO, factor, _round_)


def compute_absmax_scales(w_OI: Tensor, factor: HessianFactor, group: int) -> ScaledWeight:
    """Like `search_int4_scales`, for the levels -7 to 7 and the scales of round-to-nearest."""
    scale_GO = quantize_groups(w_OI, group).scale.T.contiguous()
    return ScaledWeight(w_OI.T.contiguous(), scale_GO, factor, _round_symmetrically_)


def quantize_int4(weights: Sequence[ScaledWeight]) -> list[QuantizedTensor]:
    """Select the codes of some weights with GPTQ."""
    return [
        QuantizedTensor(
            levels_IO.to(torch.int8).T.contiguous(),
            weight.scale_GO.T.contiguous(),
            len(levels_IO) // len(weight.scale_GO),
        )
        for weight, levels_IO in zip(weights, select_levels_jointly(weights), strict=True)
    ]


def search_positive_scales(w_IO: Tensor, importance_I: Tensor, group: int) -> Tensor:
    """Return the scales (G, O) with the lowest sum of importance * error^2 among the trials."""
    importance_G1S = importance_I.view(-1, 1, group)
    importance_G1S = importance_G1S / importance_G1S.sum(2, keepdim=True)
    tiles = split_rows(torch.unflatten(w_IO, 0, (-1, group)))
    scales = []
    for w_GSO, importance in zip(tiles, torch.split(importance_G1S, len(tiles[0])), strict=True):
        low_G1O, high_G1O = w_GSO.amin(1, keepdim=True), w_GSO.amax(1, keepdim=True)
        trials = (
            torch.maximum(
                divide_exactly(low_G1O, MIN_LEVEL + shift),
                divide_exactly(high_G1O, MAX_LEVEL - shift),
            )
            for shift in PEAK_SHIFTS
        )
        scales.append(fit_scales(w_GSO, importance, map(invert_scales, trials), _round_))
    return torch.cat(scales).clamp_min_(MIN_QUANTIZATION_SCALE)


def _round_(values: Tensor) -> Tensor:
    return values.round_().clamp_(MIN_LEVEL, MAX_LEVEL)


def _round_symmetrically_(values: Tensor) -> Tensor:
    return values.round_().clamp_(-MAX_LEVEL, MAX_LEVEL)
