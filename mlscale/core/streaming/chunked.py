"""Operators that read a large lazy weight in chunks, such as an embedding table or an LM head.

With a vocabulary of 128,000 tokens, either is ten times the size of any other layer. On a CPU,
chunks also save time: filling a new float32 copy of a weight takes longer than multiplying it by a
hundred tokens.

Shape letters: T tokens; I input and O output features; V vocabulary.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor

from mlscale.core.streaming.mode import get_mode, override_mode
from mlscale.core.streaming.product_cache import multiply_cached
from mlscale.core.streaming.read_cache import is_caching_reads

MAX_UNCHUNKED_NUMEL = 1 << 26
"""Weights up to this size (268 MB in float32) may be read whole."""
MATMUL_CHUNK_NUMEL = 1 << 22
SMALL_MATMUL_CHUNK_NUMEL = 1 << 20
"""Values that a CPU converts and multiplies while they are in its cache."""
CPU_CHUNK_NUMEL = 1 << 18
"""Values processed at a time by elementwise operators, few enough to stay in the CPU cache."""
GPU_CHUNK_NUMEL = 1 << 25


@runtime_checkable
class _StoredTensor(Protocol):
    """The methods of `LazyTensor` that its operators need."""

    def identify_values(self) -> Hashable: ...

    def get_held_values(self) -> Tensor | None: ...

    def iter_rows(self, ranges: Sequence[slice]) -> Iterator[Tensor]: ...


@contextlib.contextmanager
def allow_small_chunks() -> Iterator[None]:
    """Let a CPU multiply by any lazy weight in chunks, which changes how the sums are rounded."""
    with override_mode(allows_small_chunks=True):
        yield


def prefers_chunks(matrix: Tensor) -> bool:
    """Return whether to read a lazy matrix in small chunks. The read cache keeps it whole."""
    is_allowed = get_mode().allows_small_chunks and not is_caching_reads()
    return is_allowed and matrix.is_cpu and matrix.numel() > 2 * SMALL_MATMUL_CHUNK_NUMEL


def split_rows(tensor: Tensor, max_numel: int | None = None) -> tuple[Tensor, ...]:
    """Split a tensor along its first dimension into views of about `max_numel` elements."""
    if not tensor.dim() or not tensor.numel():
        return (tensor,)
    max_numel = max_numel or (CPU_CHUNK_NUMEL if tensor.is_cpu else GPU_CHUNK_NUMEL)
    return torch.split(tensor, max(1, max_numel * len(tensor) // tensor.numel()))


def list_row_ranges(matrix: Tensor, max_numel: int | None = None) -> list[slice]:
    """Return ranges of about equally many rows, each of which is a chunk for a matmul."""
    max_numel = max_numel or (SMALL_MATMUL_CHUNK_NUMEL if matrix.is_cpu else GPU_CHUNK_NUMEL)
    num_rows = len(matrix)
    count = max(1, min(num_rows, -(-matrix.numel() // max_numel)))
    return [slice(num_rows * k // count, num_rows * (k + 1) // count) for k in range(count)]


def iter_row_chunks(
    matrix: Tensor, ranges: Sequence[slice] | None = None
) -> Iterator[tuple[slice, Tensor]]:
    """Yield ranges of rows, by default `list_row_ranges`, with values that the next overwrites."""
    ranges = ranges or list_row_ranges(matrix)
    if isinstance(matrix, _StoredTensor):
        return zip(ranges, matrix.iter_rows(ranges), strict=True)
    return ((rows, matrix[rows]) for rows in ranges)


def are_values_equal(first: Tensor, second: Tensor) -> bool:
    """Like `torch.equal`, which takes at least four times as long as NumPy on a CPU."""
    dtypes = (torch.float32, torch.int8, torch.uint8)
    if all(type(x) is Tensor and x.is_cpu and x.dtype in dtypes for x in (first, second)):
        return np.array_equal(first.detach().numpy(), second.detach().numpy())
    return torch.equal(first, second)


def are_equal_in_chunks(first: Tensor, second: Tensor) -> bool:
    """Like `torch.equal`, for tensors that may be lazy."""
    if first.shape != second.shape:
        return False
    if not first.dim():
        return are_values_equal(first.clone(), second.clone())
    pairs = zip(iter_row_chunks(first), iter_row_chunks(second), strict=True)
    return all(are_values_equal(left, right) for (_, left), (_, right) in pairs)


def _multiply(x_TI: Tensor, w_IO: Tensor) -> Tensor:
    """Multiply by a weight, in chunks along the dimension that is outermost in its file."""
    x_TI = x_TI if type(x_TI) is Tensor else x_TI.clone()
    if prefers_chunks(w_IO) and isinstance(w_IO, _StoredTensor):
        key = w_IO.identify_values()
        return multiply_cached(key, x_TI, lambda x_TI: _multiply_in_small_chunks(x_TI, w_IO))
    if w_IO.stride(0) < w_IO.stride(1):
        y_TO = x_TI.new_empty(len(x_TI), w_IO.shape[1])
        chunks = split_rows(w_IO.T, MATMUL_CHUNK_NUMEL if x_TI.is_cpu else None)
        for chunk_OI, part_TO in zip(chunks, torch.split(y_TO, len(chunks[0]), 1), strict=True):
            part_TO.copy_(x_TI @ chunk_OI.clone().T)
        return y_TO
    y_TO = x_TI.new_zeros(len(x_TI), w_IO.shape[1])
    chunks = split_rows(w_IO, MATMUL_CHUNK_NUMEL if x_TI.is_cpu else None)
    for chunk_IO, part_TI in zip(chunks, torch.split(x_TI, len(chunks[0]), 1), strict=True):
        y_TO.addmm_(part_TI, chunk_IO.clone())
    return y_TO


def _multiply_in_small_chunks(x_TI: Tensor, w_IO: Tensor) -> Tensor:
    if w_IO.stride(0) >= w_IO.stride(1):
        y_TO = x_TI.new_zeros(len(x_TI), w_IO.shape[1])
        for rows, chunk_IO in iter_row_chunks(w_IO):
            y_TO.addmm_(x_TI[:, rows], chunk_IO)
        return y_TO
    # With the weight first, MKL is up to twice as fast for few tokens.
    x_IT = x_TI.T.contiguous()
    w_OI = w_IO.T
    y_OT = x_TI.new_empty(len(w_OI), len(x_TI))
    for rows, chunk_OI in iter_row_chunks(w_OI):
        torch.mm(chunk_OI, x_IT, out=y_OT[rows])
    return y_OT.T.contiguous()


def _multiply_add(
    bias: Tensor, x_TI: Tensor, w_IO: Tensor, *, beta: float = 1, alpha: float = 1
) -> Tensor:
    return _multiply(x_TI, w_IO).mul_(alpha).add_(bias, alpha=beta)


def _look_up(table_VI: Tensor, ids: Tensor, *_: Any) -> Tensor:
    """Look up embeddings, reading only the rows of the tokens that occur."""
    if isinstance(table_VI, _StoredTensor) and (held_VI := table_VI.get_held_values()) is not None:
        return torch.embedding(held_VI, ids).to(table_VI.dtype)
    unique_ids, index = torch.unique(ids, return_inverse=True)
    if not len(unique_ids):
        return torch.empty(*ids.shape, table_VI.shape[1], dtype=table_VI.dtype, device=ids.device)
    if int(unique_ids[0]) < 0:
        raise IndexError("index out of range in self")
    return torch.stack([table_VI[token].clone() for token in unique_ids.tolist()])[index]


CHUNKED_OPERATORS: dict[Any, Callable[..., Any]] = {
    torch.ops.aten.mm.default: _multiply,
    torch.ops.aten.addmm.default: _multiply_add,
    torch.ops.aten.embedding.default: _look_up,
    torch.ops.aten.equal.default: are_equal_in_chunks,
}
MATMUL_OPERATORS = (
    torch.ops.aten.linear.default,
    torch.ops.aten.matmul.default,
    torch.ops.aten.mm.default,
    torch.ops.aten.addmm.default,
)
