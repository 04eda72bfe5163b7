"""Symmetric rounding to b bits: a scale per row, per tensor, or per group of a row.

The limit is q = 2^(b-1) - 1, halves are rounded to even, and a scale is a largest magnitude over
q. Where a scale covers a NaN or an infinity, all that it covers is dequantized to NaN: nothing
broken is hidden behind an integer.

Shape letters: R rows (tokens of an activation, output features of a weight); C columns; O, I
output and input features of a weight; G groups of a row; S scales down the rows, R or 1.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

FEW_VALUES = 1 << 14
"""Up to so many, fewer operations are worth more than fewer passes."""
SMALLEST_SCALE = torch.finfo(torch.float32).tiny
"""Scales are no smaller, so that zeros stay zeros and nothing is divided by zero."""


@dataclass(frozen=True, slots=True)
class Quantised:
    """Integers and what they count.

    Args:
        codes: (R, C) int8, within plus and minus the limit.
        scale: (S, G) float32, the step of each group of `group` columns.
        group: Columns that share a scale; the last group may have fewer.
    """

    codes: Tensor
    scale: Tensor
    group: int

    def dequantise(self) -> Tensor:
        """Return the values (R, C) float32 that the codes stand for."""
        values_RC = self.codes.to(self.scale.dtype)
        num_columns, num_groups = values_RC.shape[1], self.scale.shape[1]
        if num_groups == 1:
            return values_RC.mul_(self.scale)
        if num_groups * self.group == num_columns:
            values_RC.view(-1, num_groups, self.group).mul_(self.scale.unsqueeze(2))
            return values_RC
        return values_RC.mul_(self.scale.repeat_interleave(self.group, dim=1)[:, :num_columns])


def magnitude(x: Tensor, dim: int, *, keepdim: bool = False) -> Tensor:
    """Return the largest |x| along a dimension, NaN where there is one."""
    if x.numel() <= FEW_VALUES:
        return x.abs().amax(dim, keepdim)
    # Two vectorized reductions: torch.aminmax is twenty times slower, |x| writes a tensor first.
    return torch.maximum(x.amax(dim, keepdim), -x.amin(dim, keepdim))


def limit(bits: int) -> int:
    """Return the largest code of so many bits: 127 of 8, 7 of 4.

    Raises:
        ValueError: Codes of so many bits do not fit into int8, or are but one.
    """
    if not 2 <= bits <= 8:
        raise ValueError(f"expected 2 to 8 bits, got {bits}")
    return int(2 ** (bits - 1) - 1)


def quantise_rows(x_RC: Tensor, bits: int = 8) -> Quantised:
    """Return codes with one scale a row: activations by token, weights by output channel.

    Args:
        x_RC: (R, C) float values.
        bits: Of a code.

    Source: Dettmers et al. 2022 (vector-wise quantization); Ahmadian et al. 2023, equation 1.
    """
    scale_R1 = row_scales(x_RC, bits)
    return Quantised(_codes(x_RC, scale_R1, bits), scale_R1, x_RC.shape[1])


def quantise_groups(w_OI: Tensor, group: int, bits: int = 4) -> Quantised:
    """Return codes with a scale for every so many features of each row; the last may be fewer.

    Args:
        w_OI: (O, I) weights.
        group: Features that share a scale.
        bits: Of a code.
    """
    num_out, num_in = w_OI.shape
    grouped_OGg = F.pad(w_OI, (0, -num_in % group)).view(num_out, -1, group)
    scale_OG1 = row_scales(grouped_OGg, bits)
    codes_OI = _codes(grouped_OGg, scale_OG1, bits).view(num_out, -1)[:, :num_in].contiguous()
    return Quantised(codes_OI, scale_OG1.squeeze(2), group)


def round_trip_rows(x_RC: Tensor, bits: int = 8) -> Tensor:
    """Return what `quantise_rows` leaves of the values (R, C), without making integers."""
    scale_R1 = row_scales(x_RC, bits)
    return (x_RC / scale_R1).round_().mul_(scale_R1)


def round_trip_tensor(x_RC: Tensor, scale: Tensor, bits: int = 8) -> Tensor:
    """Return what a given scale leaves of the values (R, C); those beyond it are cut off.

    Args:
        x_RC: (R, C) float values.
        scale: () or (1, 1), the step.
        bits: Of a code.
    """
    return (x_RC / scale).round_().clamp_(-limit(bits), limit(bits)).mul_(scale)


def row_scales(x: Tensor, bits: int = 8) -> Tensor:
    """Return the step of each row (..., 1): its largest magnitude over the limit.

    That of a row of zeros, or of nothing, is the smallest there is.
    """
    if x.shape[-1] == 0:
        return x.new_full((*x.shape[:-1], 1), SMALLEST_SCALE)
    return magnitude(x, dim=-1, keepdim=True).div_(limit(bits)).clamp_min_(SMALLEST_SCALE)


def _codes(x: Tensor, scale: Tensor, bits: int) -> Tensor:
    """Return int8 codes; those of a scale that is not finite are 0, and stand for NaN anyway."""
    q = limit(bits)
    return (x / scale).round_().clamp_(-q, q).nan_to_num_(0.0).to(torch.int8)
