"""Exact int8 matmul on AVX2 CPUs, for a weight that is used too rarely to be worth prepacking.

oneDNN prepacks one operand and reads the other as it is, so the activations are prepacked here.
AVX2 sums two adjacent byte products in int16, which saturates if both activations are large and
have the same sign. A token's scale is set by its largest value, so that is rare. The codes are
therefore split into a part for oneDNN's int8 kernel and a sparse excess.

Shape letters: T tokens; I input and O output features; E codes with an excess; K input features
of these codes.
"""

from __future__ import annotations

import functools

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.core.streaming.chunked import iter_row_chunks, list_row_ranges
from mlscale.quant.runtime.fbgemm import compute_saturation_excess, transpose_contiguous
from mlscale.quant.runtime.kernels import can_use_int_mm
from mlscale.quant.runtime.packing import LONG_ROW_FEATURES, OneDnnUnsignedWeight, is_backend_fast

CHUNK_NUMEL = 1 << 21
MIN_TOKENS, MIN_WEIGHTS = 32, 2**19
"""Below these sizes, packing and the sparse correction cost more than the int8 kernel saves."""


def prefers_split_matmul(x_TI: Tensor, codes_OI: Tensor) -> bool:
    """Return whether `multiply_split` is the fastest kernel for these operands."""
    is_large = len(x_TI) >= MIN_TOKENS and codes_OI.numel() >= MIN_WEIGHTS
    if not (x_TI.is_cpu and is_large) or can_use_int_mm(x_TI, codes_OI):
        return False
    return can_use_split_matmul()


def multiply_split(codes_TI: Tensor, codes_OI: Tensor) -> Tensor:
    """Multiply int8 activations by an int8 weight, and return the sums (T, O) in float32.

    The sums are exact up to 2^24, and rounded above that. The weight may be lazy.
    """
    num_tokens, num_in = codes_TI.shape
    excess_TI = compute_saturation_excess(codes_TI.contiguous())
    packed = OneDnnUnsignedWeight(codes_TI - excess_TI)
    (index_E,) = excess_TI.view(-1).nonzero(as_tuple=True)
    excess_E = excess_TI.view(-1)[index_E].float()
    features_K, row_E = torch.unique(index_E % num_in, return_inverse=True)
    offsets_T = torch.searchsorted(index_E, torch.arange(num_tokens) * num_in)
    sums_TO = torch.empty(num_tokens, len(codes_OI))
    for rows, chunk_OI in iter_row_chunks(codes_OI, list_row_ranges(codes_OI, CHUNK_NUMEL)):
        part_TO = transpose_contiguous(packed.matmul(chunk_OI, torch.ones(num_tokens)))
        if len(index_E):
            columns_OK = chunk_OI.gather(1, features_K.expand(len(chunk_OI), -1))
            columns_KO = transpose_contiguous(columns_OK.float())
            part_TO += F.embedding_bag(
                row_E, columns_KO, offsets_T, mode="sum", per_sample_weights=excess_E
            )
        sums_TO[:, rows] = part_TO
    return sums_TO


@functools.cache
def can_use_split_matmul() -> bool:
    """Return whether this is an AVX2 CPU on which `multiply_split` is correct and fast."""
    return (
        torch.backends.cpu.get_cpu_capability() == "AVX2"
        and is_split_matmul_correct()
        and is_backend_fast(OneDnnUnsignedWeight)
    )


def is_split_matmul_correct() -> bool:
    """Test whether oneDNN's private operators exist and are exact for the largest products."""
    rng = torch.Generator().manual_seed(0)
    codes_TI = torch.randint(-127, 128, (32, LONG_ROW_FEATURES), generator=rng)
    codes_OI = torch.randint(-127, 128, (48, LONG_ROW_FEATURES), generator=rng)
    for codes in (codes_TI, codes_OI):
        codes[0, :256] = 127
        codes[1, :256] = -127
    codes_TI[2] = 63  # inexact if the zero point is subtracted in float32
    try:
        sums_TO = multiply_split(codes_TI.to(torch.int8), codes_OI.to(torch.int8))
    except (AttributeError, NotImplementedError, RuntimeError):
        return False
    return torch.equal(sums_TO, (codes_TI @ codes_OI.T).float())
