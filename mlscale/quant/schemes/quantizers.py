"""Symmetric absmax quantization with per-row, per-tensor or group-wise scales.

For b bits, qmax = 2^(b-1) - 1 and scale = max|x| / qmax. Ties round to even. If a scale covers a
NaN or an infinity, all of its values dequantize to NaN, so quantization never hides invalid values.
"Codes" are the quantized integers.

Shape letters: R rows (tokens of an activation, or output features of a weight); C columns; O output
and I input features; G groups per row; S scale rows, R or 1.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.streaming.chunked import split_rows
from mlscale.core.streaming.files import iter_chunks
from mlscale.core.streaming.tensor import LazyTensor

SMALL_TENSOR_NUMEL = 1 << 14
"""Up to this size, the overhead per operation matters more than the number of memory passes."""
LARGE_TENSOR_NUMEL = 1 << 21
"""Above this size, rows are processed in chunks, so that all passes read from the cache."""
MIN_BLOCKED_NUMEL = 1 << 20
"""Above this size, column maxima are reduced in blocks of rows, which keeps reads sequential."""
COLUMN_BLOCK_ROWS = 16
MIN_QUANTIZATION_SCALE = torch.finfo(torch.float32).tiny
"""Lower bound on scales, so that all-zero rows stay zero without a division by zero."""


@dataclass(frozen=True, slots=True)
class QuantizedTensor:
    """A matrix of quantized integers with its scales.

    Args:
        codes: (R, C) int8 values.
        scale: (S, G) float32 scale of each group of columns.
        group: Number of columns that share a scale; the last group may be smaller.
    """

    codes: Tensor
    scale: Tensor
    group: int

    def dequantize(self) -> Tensor:
        """Return the dequantized float32 values (R, C)."""
        values_RC = self.codes.to(self.scale.dtype)
        num_columns = values_RC.shape[1]
        num_groups = self.scale.shape[1]
        if num_groups == 1:
            return values_RC.mul_(self.scale)
        if num_groups * self.group == num_columns:
            values_RC.view(-1, num_groups, self.group).mul_(self.scale.unsqueeze(2))
            return values_RC
        return values_RC.mul_(self.scale.repeat_interleave(self.group, dim=1)[:, :num_columns])


def absmax(x: Tensor, dim: int, *, keepdim: bool = False) -> Tensor:
    """Return the maximum absolute value along a dimension. NaN propagates."""
    if x.numel() <= SMALL_TENSOR_NUMEL:
        return x.abs().amax(dim, keepdim)
    if x.dim() == 2 and x.is_cpu and x.numel() > MIN_BLOCKED_NUMEL:
        x_RC = x.movedim(dim, 0)
        if x_RC.shape[1] > 1 and x_RC.is_contiguous() and not len(x_RC) % COLUMN_BLOCK_ROWS:
            blocks = x_RC.view(-1, COLUMN_BLOCK_ROWS, x_RC.shape[1])
            return absmax(blocks, dim=1).movedim(0, dim).amax(dim, keepdim)
    # Two vectorized reductions: torch.aminmax is 20 times slower, and abs() allocates a tensor.
    return torch.maximum(x.amax(dim, keepdim), -x.amin(dim, keepdim))


def get_qmax(bits: int) -> int:
    """Return the largest quantized value for a bit width: 127 for 8 bits, 7 for 4 bits.

    Raises:
        ValueError: `bits` is not between 2 and 8.
    """
    if not 2 <= bits <= 8:
        raise ValueError(f"expected 2 to 8 bits, got {bits}")
    return int(2 ** (bits - 1) - 1)


def quantize_rows(x_RC: Tensor, bits: int = 8, factor_C: Tensor | None = None) -> QuantizedTensor:
    """Quantize a matrix (R, C) with one scale per row: per token, or per output channel.

    The matrix may be lazy. `factor_C` multiplies its columns first, without a full-size copy.

    Source: Dettmers et al. 2022 (vector-wise quantization); Ahmadian et al. 2023, equation 1.
    """
    if isinstance(x_RC, LazyTensor) or _is_large(x_RC):
        return _quantize_rows_in_chunks(x_RC, bits, factor_C)
    x_RC = x_RC if factor_C is None else x_RC * factor_C
    scale_R1 = compute_row_scales(x_RC, bits)
    return QuantizedTensor(_round_to_codes(x_RC, scale_R1, bits), scale_R1, x_RC.shape[1])


def _quantize_rows_in_chunks(x_RC: Tensor, bits: int, factor_C: Tensor | None) -> QuantizedTensor:
    codes_RC = torch.empty(x_RC.shape, dtype=torch.int8, device=x_RC.device)
    scales: list[Tensor] = []
    start = 0
    for rows_RC in iter_chunks(x_RC):
        chunk_RC = rows_RC if factor_C is None else rows_RC * factor_C
        scale_R1 = compute_row_scales(chunk_RC, bits)
        if x_RC.is_cpu and chunk_RC.dtype == torch.float32 and bool(scale_R1.isfinite().all()):
            rounded_RC = (chunk_RC / scale_R1).round_()  # no value can be out of range
        else:
            rounded_RC = _round_to_codes(chunk_RC, scale_R1, bits)
        codes_RC[start : start + len(chunk_RC)] = rounded_RC
        start += len(chunk_RC)
        scales.append(scale_R1)
    return QuantizedTensor(codes_RC, torch.cat(scales), x_RC.shape[1])


def quantize_groups(w_OI: Tensor, group: int, bits: int = 4) -> QuantizedTensor:
    """Quantize a weight (O, I) with one scale per `group` input features.

    The last group of a row may be smaller.
    """
    num_out, num_in = w_OI.shape
    grouped_OGg = F.pad(w_OI, (0, -num_in % group)).view(num_out, -1, group)
    scale_OG1 = compute_row_scales(grouped_OGg, bits)
    codes_OI = (
        _round_to_codes(grouped_OGg, scale_OG1, bits).view(num_out, -1)[:, :num_in].contiguous()
    )
    return QuantizedTensor(codes_OI, scale_OG1.squeeze(2), group)


def fake_quantize_rows(x_RC: Tensor, bits: int = 8) -> Tensor:
    """Quantize and dequantize a matrix (R, C) with per-row scales, staying in floating point."""
    if _is_large(x_RC) and len(chunks := split_rows(x_RC)) > 1:
        rounded_RC = torch.empty_like(x_RC)
        for chunk_RC, out_RC in zip(chunks, split_rows(rounded_RC), strict=True):
            out_RC.copy_(fake_quantize_rows(chunk_RC, bits))
        return rounded_RC
    scale_R1 = compute_row_scales(x_RC, bits)
    return (x_RC / scale_R1).round_().mul_(scale_R1)


def fake_quantize_per_tensor(x_RC: Tensor, scale: Tensor, bits: int = 8) -> Tensor:
    """Quantize and dequantize a matrix (R, C) with one given scale, clipping larger values."""
    return (x_RC / scale).round_().clamp_(-get_qmax(bits), get_qmax(bits)).mul_(scale)


def compute_row_scales(x: Tensor, bits: int = 8) -> Tensor:
    """Return the scale (..., 1) of each row: max|x| / qmax.

    An empty or all-zero row gets `MIN_QUANTIZATION_SCALE`.
    """
    if x.shape[-1] == 0:
        return x.new_full((*x.shape[:-1], 1), MIN_QUANTIZATION_SCALE)
    maxima = absmax(x, dim=-1, keepdim=True)
    return divide_exactly(maxima, get_qmax(bits)).clamp_min_(MIN_QUANTIZATION_SCALE)


def divide_exactly(x: Tensor, divisor: float) -> Tensor:
    """Return x / divisor, with the same rounding on every device.

    CUDA multiplies by the inverse of a Python number. That changes the last bit of a scale, and
    with it the codes of the many 16-bit values that lie halfway between two levels.
    """
    return x / (divisor if x.is_cpu else x.new_full((), divisor))


def _is_large(x_RC: Tensor) -> bool:
    is_large = x_RC.numel() > LARGE_TENSOR_NUMEL and x_RC.is_cpu and x_RC.is_contiguous()
    return is_large and not x_RC.requires_grad


def _round_to_codes(x: Tensor, scale: Tensor, bits: int) -> Tensor:
    """Round to int8. Values with a non-finite scale become 0, and dequantize to NaN."""
    qmax = get_qmax(bits)
    return (x / scale).round_().clamp_(-qmax, qmax).nan_to_num_(0.0).to(torch.int8)
