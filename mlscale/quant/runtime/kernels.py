"""Integer products: tokens to codes, codes times codes, sums back to values.

`torch._int_mm` multiplies int8 by int8 and adds up in int32. It is private, so it is tried out
before it is used. Codes are multiplied as floats, to the same sums, where it is missing, wrong
(processors without the instructions, before torch 2.6, saturate), slow (later they loop, and take
17 times as long as float32) or not for a shape (CUDA wants more than 16 rows and multiples of 8).

Shape letters: T tokens; I input and O output features.
"""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.schemes.quantizers import row_scales

if TYPE_CHECKING:
    from collections.abc import Callable

CHUNK_VALUES = 1 << 17
"""Values turned into codes, or sums into values, at once: what fits into a processor's cache."""
LARGEST_SUM = 2**24 // 127
"""Of the magnitudes of a row of codes: with any other codes, float32 then adds up exactly."""
ALIASED_BYTES = 512
"""Rows that are a multiple of it long begin at places that share few lines of a cache."""
SPREAD_BYTES = 64
CUDA_ROWS = 17
CUDA_MULTIPLE = 8
TRIED_TOKENS, TRIED_FEATURES = 64, 512
"""Of the product by which kernels are timed: a loop without the instructions takes 8 ms for it."""
SLOW_CALL_S, MAX_SLOWDOWN = 0.05, 100
"""A kernel this much slower than float32 is a reference implementation, and is not timed again."""
MOST_TRIALS = 3


def quantise_tokens(x_TI: Tensor, kind: torch.dtype = torch.int8) -> tuple[Tensor, Tensor]:
    """Return codes (T, I) and steps (T, 1) of each token, as `quantise_rows` does.

    Args:
        x_TI: (T, I) float32. A token with NaN or infinity gets a step that is not finite, and codes
            without meaning.
        kind: What codes are returned as: int8, or float32 where they are multiplied as that.
    """
    if kind == torch.float32:
        scale_T1 = row_scales(x_TI)
        return (x_TI / scale_T1).round_(), scale_T1
    if x_TI.numel() <= CHUNK_VALUES:
        scale_T1 = row_scales(x_TI)
        return (x_TI / scale_T1).round_().to(torch.int8), scale_T1
    codes_TI = torch.empty(x_TI.shape, dtype=torch.int8, device=x_TI.device)
    scale_T1 = x_TI.new_empty(len(x_TI), 1)
    chunks = _chunks(x_TI)
    room_TI = torch.empty_like(x_TI[chunks[0]])  # new memory for each chunk takes longer
    for rows in chunks:
        chunk_TI = x_TI[rows]
        scale_T1[rows] = row_scales(chunk_TI)
        steps_TI = torch.div(chunk_TI, scale_T1[rows], out=room_TI[: len(chunk_TI)])
        codes_TI[rows] = steps_TI.round_()
    return codes_TI, scale_T1


def spread_rows(codes_OI: Tensor) -> Tensor:
    """Return the codes of a weight (O, I) with room between rows that would share cache lines.

    For a few tokens a product is four times as fast with 2,048 or 4,096 features, and for many a
    little: `torch._int_mm` brings weights into another order first, column by column.
    """
    num_out, num_in = codes_OI.shape
    if num_in % ALIASED_BYTES or not num_in or codes_OI.is_cuda:
        return codes_OI
    spread_OI = codes_OI.new_zeros(num_out, num_in + SPREAD_BYTES)[:, :num_in]
    return spread_OI.copy_(codes_OI)


def row_major(matrix: Tensor) -> Tensor:
    """Return a matrix with the canonical strides (columns, 1), copying it only if necessary.

    `Tensor.contiguous` ignores the stride of a dimension of size 1, but private kernels infer the
    layout from it: with AVX-512 VNNI, `torch._int_mm` returns wrong sums for a single row with
    strides (1, 1), such as a transposed column.
    """
    strides = (matrix.shape[1], 1)
    if matrix.stride() == strides:
        return matrix
    return matrix.contiguous().as_strided(matrix.shape, strides)


def _int_mm(codes_TI: Tensor, codes_OI: Tensor) -> Tensor:
    """Call `torch._int_mm` on row-major operands, keeping the row padding of `spread_rows`."""
    if codes_OI.stride() != (codes_OI.shape[1] + SPREAD_BYTES, 1):
        codes_OI = row_major(codes_OI)
    return torch._int_mm(row_major(codes_TI), codes_OI.T)


def int_product(codes_TI: Tensor, codes_OI: Tensor) -> Tensor:
    """Return the sums of products of codes (T, O), exact: as int32, or as float32 that hold them.

    Args:
        codes_TI: (T, I) int8.
        codes_OI: (O, I) int8.
    """
    if not len(codes_TI) or not _suits(codes_TI, codes_OI):
        return _float_product(codes_TI, codes_OI)
    num_rows = len(codes_TI)
    if codes_TI.is_cuda and num_rows < CUDA_ROWS:
        padded_TI = F.pad(codes_TI, (0, 0, 0, CUDA_ROWS - num_rows))
        return _int_mm(padded_TI, codes_OI)[:num_rows]
    return _int_mm(codes_TI, codes_OI)


def rescaled(sums_TO: Tensor, scale_T1: Tensor, scale_O: Tensor, bias_O: Tensor | None) -> Tensor:
    """Return values (T, O) float32: sums times the steps of their tokens and output features.

    Args:
        sums_TO: (T, O) as `int_product` gives them.
        scale_T1: (T, 1) steps of the tokens.
        scale_O: (O,) steps of the weight.
        bias_O: (O,) added at the end, or None.
    """
    if sums_TO.numel() <= CHUNK_VALUES:
        y_TO = sums_TO.to(torch.float32, copy=True).mul_(scale_O)
        return finish(y_TO, scale_T1, bias_O)
    y_TO = torch.empty(sums_TO.shape, device=sums_TO.device)
    for rows in _chunks(sums_TO):
        finish(y_TO[rows].copy_(sums_TO[rows]).mul_(scale_O), scale_T1[rows], bias_O)
    return y_TO


def finish(y_TO: Tensor, scale_T1: Tensor, bias_O: Tensor | None) -> Tensor:
    """Multiply values (T, O) by the steps of their tokens and add a bias, in place; return them."""
    if bias_O is None:
        return y_TO.mul_(scale_T1)
    return torch.addcmul(bias_O, y_TO, scale_T1, out=y_TO)


def _chunks(x_TI: Tensor) -> list[slice]:
    rows = max(1, CHUNK_VALUES // x_TI.shape[1])
    return [slice(start, start + rows) for start in range(0, len(x_TI), rows)]


def _suits(codes_TI: Tensor, codes_OI: Tensor) -> bool:
    """Return whether integers can be multiplied on this device, and in these shapes."""
    # A single input feature has strides that torch 2.13 takes for another layout: wrong sums.
    device = codes_TI.device.type
    if codes_OI.shape[1] < 2 or not integers_work(device) or not integers_keep_up(device):
        return False
    return not codes_TI.is_cuda or not any(size % CUDA_MULTIPLE for size in codes_OI.shape)


@functools.cache
def integers_work(device: str) -> bool:
    """Return whether `torch._int_mm` is there and right on a kind of device, by trying it."""
    rng = torch.Generator().manual_seed(0)
    largest_TI = torch.full((32, 64), 127, dtype=torch.int8)  # where 16 bit in between overflow
    mixed_TI = torch.randint(-128, 128, (32, 64), generator=rng).to(torch.int8)
    pairs = ((largest_TI, largest_TI), (mixed_TI, mixed_TI), (-largest_TI, mixed_TI))
    rows = (32,) if device == "cuda" else (32, 1)
    try:
        return all(
            torch.equal(
                _int_mm(x_TI[:num].to(device), w_OI.to(device)).cpu().long(),
                x_TI[:num].long() @ w_OI.long().T,
            )
            for num in rows
            for x_TI, w_OI in pairs
        )
    except (AttributeError, NotImplementedError, RuntimeError):
        return False


@functools.cache
def integers_keep_up(device: str) -> bool:
    """Return whether `torch._int_mm` is about as fast as floats on a kind of device, or faster."""
    return device != "cpu" or keeps_up(_int_mm)


def keeps_up(product: Callable[[Tensor, Tensor], Tensor]) -> bool:
    """Return whether a product of codes takes at most twice the time that floats take on the CPU.

    Kernels for which a processor has instructions are faster than floats, the others ten times as
    slow and more. Both are timed on one thread, by the time that it ran: threads that wait for a
    busy processor made floats look slow, and a probe then took minutes. Caches that others fill can
    still make a fast kernel look slow, so it gets more than one trial.

    Args:
        product: Of codes (T, I) and (O, I), int8.
    """
    codes_TI = torch.ones(TRIED_TOKENS, TRIED_FEATURES, dtype=torch.int8)
    codes_OI = torch.ones(TRIED_FEATURES, TRIED_FEATURES, dtype=torch.int8)
    x_TI, w_OI = codes_TI.float(), codes_OI.float()
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        for _ in range(MOST_TRIALS):
            kernel_s = _seconds(lambda: product(codes_TI, codes_OI))
            float_s = _seconds(lambda: x_TI @ w_OI.T)
            if kernel_s <= 2 * float_s:
                return True
            if kernel_s > SLOW_CALL_S and kernel_s > MAX_SLOWDOWN * float_s:
                break
        return False
    finally:
        torch.set_num_threads(num_threads)


def _seconds(work: Callable[[], object]) -> float:
    """Return the shortest time of a few tries, the first of which may have to prepare things.

    It is that in which this thread ran, whatever else the machine does.
    """
    times = []
    for _ in range(5):
        start = time.thread_time()
        work()
        times.append(time.thread_time() - start)
        if len(times) > 1 and min(times) > SLOW_CALL_S:
            break
    return min(times)


def exact_parts(codes_OI: Tensor) -> list[int]:
    """Return sizes of parts of the rows of a weight (O, I) whose products float32 adds up exactly.

    Most weights are one part up to some thousand features.
    """
    num_features = codes_OI.shape[1]
    if 127 * num_features <= LARGEST_SUM or not len(codes_OI):
        return [num_features]
    magnitudes_OI = codes_OI.abs()
    parts: tuple[Tensor, ...] = (magnitudes_OI,)
    while any(int(part.sum(dim=1).max()) > LARGEST_SUM for part in parts):
        parts = torch.split(magnitudes_OI, -(-num_features // (len(parts) + 1)), dim=1)
    return [part.shape[1] for part in parts]


def _float_product(codes_TI: Tensor, codes_OI: Tensor) -> Tensor:
    """Return the sums (T, O): of parts that float32 holds exactly, added up as integers."""
    sizes = exact_parts(codes_OI)
    if len(sizes) <= 1:
        return codes_TI.float() @ codes_OI.float().T
    sums_TO = codes_TI.new_zeros(len(codes_TI), len(codes_OI), dtype=torch.int32)
    parts = (torch.split(one, sizes, dim=1) for one in (codes_TI, codes_OI))
    for part_TI, part_OI in zip(*parts, strict=True):
        sums_TO += (part_TI.float() @ part_OI.float().T).int()
    return sums_TO
