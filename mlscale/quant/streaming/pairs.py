"""Read two tensors of the same shape in matching chunks, to compare them in little memory."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from mlscale.core.streaming.chunked import split_rows
from mlscale.core.streaming.files import GPU_READ_CHUNK_NUMEL, READ_CHUNK_NUMEL
from mlscale.core.streaming.tensor import LazyTensor, materialize


def iter_chunk_pairs(first: Tensor, second: Tensor, device: str) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the same rows of both tensors, as ordinary float32 tensors on the device."""
    return zip(_iter_rows(first, device), _iter_rows(second, device), strict=True)


def count_unchunked_values(tensor: Tensor) -> int:
    """Return the number of values that `iter_chunk_pairs` must read at once, beyond one chunk."""
    if _must_read_whole(tensor):
        return tensor.numel()
    return count_unchunked_values(tensor[0]) if tensor.dim() > 2 and len(tensor) else 0


def _must_read_whole(tensor: Tensor) -> bool:
    """Return whether a lazy tensor's rows cannot be read separately, e.g. if it is transposed."""
    if not isinstance(tensor, LazyTensor):
        return False
    has_row_order = tensor.is_contiguous() or tensor.stride(0) == max(tensor.stride())
    return not (tensor.lazy_storage.source.is_seekable and has_row_order)


def _read_whole(tensor: Tensor) -> Tensor:
    """Like `materialize`, whose two operators take several times as long as reading a bias."""
    if isinstance(tensor, LazyTensor) and tensor.dim():
        return next(tensor.iter_rows([slice(0, len(tensor))]))
    return materialize(tensor)


def _iter_rows(tensor: Tensor, device: str) -> Iterator[Tensor]:
    chunk_numel = READ_CHUNK_NUMEL if device == "cpu" else GPU_READ_CHUNK_NUMEL
    # Slicing a lazy tensor takes longer than reading a small one.
    if _must_read_whole(tensor) or tensor.numel() <= chunk_numel:
        tensor = _read_whole(tensor)
    for rows in split_rows(tensor.detach(), chunk_numel):
        if rows.dim() > 2 and len(rows) == 1:  # e.g. one expert of a fused weight
            yield from _iter_rows(rows[0], device)
        else:
            yield from split_rows(materialize(rows).to(device, torch.float32))
