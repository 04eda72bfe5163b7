"""Simulated int8 weights, which are kept between the passes over a model if memory allows.

Shape letters: T tokens; I input and O output features; K selected input features.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from mlscale.core.streaming.files import load_unless_chunked
from mlscale.quant.runtime.kernels import (
    can_use_int_mm,
    dequantize_accumulators,
    int8_matmul,
    multiply_by_codes,
    quantize_per_token,
)
from mlscale.quant.runtime.split_matmul import multiply_split, prefers_split_matmul
from mlscale.quant.schemes.llm_int8 import add_outlier_matmul_
from mlscale.quant.schemes.quantizers import quantize_rows


class SimulatedInt8Weight:
    """A weight that is quantized per output channel, and multiplied by per-token int8 inputs.

    Args:
        w_OI: (O, I) float32 weight, which may be lazy.
        scale_I: (I,) SmoothQuant scales that multiply the weight, or None.

    Attributes:
        quantized: The codes and their scales.
    """

    def __init__(self, w_OI: Tensor, scale_I: Tensor | None = None) -> None:
        quantized = quantize_rows(w_OI, factor_C=scale_I)
        # GPT-2 stores its weights transposed.
        self.quantized = replace(quantized, codes=quantized.codes.contiguous())

    def matmul(self, x_TI: Tensor) -> Tensor:
        """Quantize the inputs per token, and return the rescaled product (T, O).

        Without a fast `torch._int_mm`, the sums are in float32. That rounds only sums above 2^24,
        by far less than the quantization error, and is faster than the exact `int8_matmul`.
        """
        codes_OI = self.quantized.codes
        scale_O = self.quantized.scale.flatten()
        x_TI = x_TI.contiguous()
        if not x_TI.is_cpu or can_use_int_mm(x_TI, codes_OI):
            codes_TI, scale_T1 = quantize_per_token(x_TI)
            return dequantize_accumulators(int8_matmul(codes_TI, codes_OI), scale_T1, scale_O, None)
        if prefers_split_matmul(x_TI, codes_OI):
            codes_TI, scale_T1 = quantize_per_token(x_TI)
            return multiply_split(codes_TI, codes_OI).mul_(scale_O).mul_(scale_T1)
        codes_TI, scale_T1 = quantize_per_token(x_TI, torch.float32)
        return multiply_by_codes(codes_TI, codes_OI).mul_(scale_O).mul_(scale_T1)

    def matmul_weight_only(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O) with inputs that are not quantized."""
        return multiply_by_codes(x_TI, self.quantized.codes).mul_(self.quantized.scale.flatten())

    def add_outlier_matmul_(self, y_TO: Tensor, x_TI: Tensor, outliers_K: Tensor) -> Tensor:
        """Add the product of the outlier features with the dequantized weight, as bitsandbytes."""
        return add_outlier_matmul_(
            y_TO, x_TI, self.quantized.codes, outliers_K, self.quantized.scale
        )


class Int8WeightCache:
    """Quantizes weights per output channel, and keeps the first results that fit in `max_bytes`."""

    def __init__(self, max_bytes: int = 0) -> None:
        self._free_bytes = max_bytes
        self._weights: dict[tuple[str, Tensor | None], SimulatedInt8Weight] = {}

    def quantize(
        self, name: str, w_OI: Tensor, scale_I: Tensor | None = None
    ) -> SimulatedInt8Weight:
        """Return a layer's int8 weight. `w_OI` must be the same in every call for a layer.

        Args:
            name: Name of the layer.
            w_OI: (O, I) float32 weight, which may be lazy.
            scale_I: (I,) SmoothQuant scales that multiply the weight, or None.
        """
        key = (name, scale_I)  # tensors are hashed by identity
        if key in self._weights:
            return self._weights[key]
        weight = SimulatedInt8Weight(load_unless_chunked(w_OI), scale_I)
        if weight.quantized.codes.nbytes <= self._free_bytes:
            self._free_bytes -= weight.quantized.codes.nbytes
            self._weights[key] = weight
        return weight

    def release(self) -> None:
        """Free the weights, and keep no further ones."""
        self._weights.clear()
        self._free_bytes = 0
