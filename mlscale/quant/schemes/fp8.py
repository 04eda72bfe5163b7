"""fp8: weights and activations as eight-bit floating point (e4m3), with scales as w8a8 has them.

Small values keep their precision, since steps grow with the value: three bits of it, from 448 down
to 2^-6. Where a row has a large value, the others lose less than as integers.

Shape letters: R rows; C columns; T tokens; I input and O output features.

Source: Micikevicius et al. 2022, FP8 Formats for Deep Learning (the number format).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from mlscale.quant.schemes.quantizers import SMALLEST_SCALE, magnitude

LARGEST = torch.finfo(torch.float8_e4m3fn).max


@dataclass(frozen=True, slots=True)
class Fp8Tokens:
    """Tokens rounded to e4m3, each with its own scale.

    Args:
        weight_OI: (O, I) the weight after its round trip.
    """

    weight_OI: Tensor

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O)."""
        return round_trip_fp8(x_TI) @ self.weight_OI.T


@dataclass(frozen=True, slots=True)
class Fp8:
    """Weights and activations."""

    name: str = "fp8"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> Fp8Tokens:
        """Return the weight side; maxima are not used."""
        return Fp8Tokens(round_trip_fp8(w_OI))


def round_trip_fp8(x_RC: Tensor) -> Tensor:
    """Return what e4m3 leaves of values (R, C), the largest of each row at its limit."""
    scale_R1 = magnitude(x_RC, dim=1, keepdim=True).div_(LARGEST).clamp_min_(SMALLEST_SCALE)
    return (x_RC / scale_R1).to(torch.float8_e4m3fn).float().mul_(scale_R1)
