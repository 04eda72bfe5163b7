"""Read two tensors of the same shape in matching chunks, to compare them in little memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.quant.streaming.chunked import CPU_CHUNK_NUMEL, split_rows
from mlscale.quant.streaming.files import READ_CHUNK_NUMEL
from mlscale.quant.streaming.tensor import LazyTensor, materialize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import Tensor


def iter_chunk_pairs(first: Tensor, second: Tensor, device: str) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the same rows of both tensors, as ordinary tensors on the device.

    A lazy tensor whose rows cannot be read separately, such as a dequantized layer, is read whole.
    """
    first, second = first.detach(), second.detach()
    if first.dim() > 2 and first[:1].numel() > READ_CHUNK_NUMEL:  # e.g. fused experts
        for pair in zip(first.unbind(), second.unbind(), strict=True):
            yield from iter_chunk_pairs(*pair, device)
        return
    chunk_numel = CPU_CHUNK_NUMEL if device == "cpu" else READ_CHUNK_NUMEL
    first_chunks, second_chunks = (
        _iter_rows(tensor, device, chunk_numel) for tensor in (first, second)
    )
    yield from zip(first_chunks, second_chunks, strict=True)


def _iter_rows(tensor: Tensor, device: str, chunk_numel: int) -> Iterator[Tensor]:
    if isinstance(tensor, LazyTensor) and not (
        tensor.lazy_storage.source.is_seekable and tensor.is_contiguous()
    ):
        tensor = materialize(tensor)
    for rows in split_rows(tensor, READ_CHUNK_NUMEL):
        yield from split_rows(materialize(rows).to(device), chunk_numel)
