"""FP8 (E4M3) weights and activations, with per-channel and per-token scales as in W8A8.

E4M3 has three mantissa bits over the range 2^-6 to 448, so small values keep their relative
precision. In a row with an outlier, the other values lose less precision than in int8.

Shape letters: R rows; C columns; T tokens; I input and O output features.

Source: Micikevicius et al. 2022, FP8 Formats for Deep Learning.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from mlscale.core.streaming.sources import convert_values
from mlscale.quant.schemes.quantizers import MIN_QUANTIZATION_SCALE, absmax, divide_exactly

FP8_DTYPE = torch.float8_e4m3fn
FP8_MAX = torch.finfo(FP8_DTYPE).max


@dataclass(frozen=True, slots=True)
class FakeFp8Linear:
    """A fake-quantized linear layer with per-token E4M3 activations.

    Args:
        weight_OI: (O, I) fake-quantized weight.
    """

    weight_OI: Tensor

    def output(self, x_TI: Tensor) -> Tensor:
        """Quantize the inputs to FP8 and return the layer output (T, O)."""
        return fake_quantize_fp8(x_TI) @ self.weight_OI.T


def quantize_fp8(x_RC: Tensor) -> tuple[Tensor, Tensor]:
    """Quantize values (R, C) to E4M3, scaling each row's maximum to the largest FP8 value.

    Returns:
        The bit patterns (R, C) as uint8, and the scales (R, 1).
    """
    maxima_R1 = absmax(x_RC, dim=1, keepdim=True)
    scale_R1 = divide_exactly(maxima_R1, FP8_MAX).clamp_min_(MIN_QUANTIZATION_SCALE)
    codes_RC = _move_off_mps(x_RC / scale_R1).to(FP8_DTYPE).view(torch.uint8)
    return codes_RC.to(x_RC.device), scale_R1


def dequantize_fp8(codes_RC: Tensor, scale_R1: Tensor) -> Tensor:
    """Return the float32 values (R, C) for the result of `quantize_fp8`."""
    values_RC = convert_values(_move_off_mps(codes_RC).view(FP8_DTYPE), torch.float32)
    return values_RC.to(codes_RC.device).mul_(scale_R1)


def fake_quantize_fp8(x_RC: Tensor) -> Tensor:
    """Quantize values (R, C) to E4M3 with one scale per row, and dequantize them."""
    return dequantize_fp8(*quantize_fp8(x_RC))


def _move_off_mps(x: Tensor) -> Tensor:
    """Move a tensor from MPS, which has no FP8 dtypes, to the CPU."""
    return x.cpu() if x.device.type == "mps" else x
