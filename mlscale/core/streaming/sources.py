"""Sources of the values of a `LazyTensor`. A source is an immutable, flat array."""

from __future__ import annotations

import bisect
import functools
import itertools
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

CPU_CONVERSION_CHUNK_NUMEL = 1 << 20
"""Values converted at a time on a CPU, so that the stored values stay in its cache."""
GPU_CONVERSION_CHUNK_NUMEL = 1 << 25
MAX_PINNED_BYTES = 1 << 24
E4M3_NAN_BITS = 0x7F


def compute_span(shape: Sequence[int], strides: Sequence[int]) -> int:
    """Return the number of values from the first to the last element of a non-empty view."""
    return 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))


def select_compute_device(device: torch.device) -> torch.device:
    """Return where to compute stored values for a device. MPS lacks FP8 and float64."""
    return device if device.type == "cuda" else torch.device("cpu")


def convert_values(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Like `values.to(dtype)`, but vectorized for E4M3, which a CPU converts value by value."""
    is_e4m3_on_cpu = (
        values.dtype == torch.float8_e4m3fn and type(values) is Tensor and values.is_cpu
    )
    if not (is_e4m3_on_cpu and dtype == torch.float32 and values.numel()):
        return values.to(dtype)
    bits = values.view(torch.int8)
    if int((bits & E4M3_NAN_BITS).amax()) == E4M3_NAN_BITS:
        return values.to(dtype)
    # Align the mantissa with float16's, and clear the copy of the sign in the top exponent bit.
    # The exponent's bias is then 15 instead of 7.
    shifted = bits.short().mul_(2**7).bitwise_and_(~(1 << 14))
    return shifted.view(torch.float16).float().mul_(2**8)


class TensorSource(Hashable, Protocol):
    """A flat array whose values are produced on demand."""

    @property
    def dtype(self) -> torch.dtype:
        """Dtype of the values."""

    @property
    def is_seekable(self) -> bool:
        """Whether reading a range costs time and memory in proportion to its length."""

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Return a new 1-D tensor with the values in [start, stop)."""


SourceRange = tuple[TensorSource, int, int]
"""A source, the index of a value in it, and a number of values."""


class ByteReader(Protocol):
    """A file that supports reads at any offset."""

    def read_into(self, buffer: memoryview, offset: int) -> None:
        """Fill the buffer with the bytes that start at `offset`."""


@dataclass(frozen=True, slots=True)
class FileSource:
    """Values stored in a file, starting at a byte offset.

    The file is read, not memory-mapped: mapped pages count toward the process's resident memory,
    and Linux rejects a private mapping that is larger than the machine's memory.

    Attributes:
        is_read_once: Whether caching the values would be useless, as for saved activations.
    """

    file: ByteReader
    offset: int
    dtype: torch.dtype
    is_read_once: bool = False
    is_seekable = True

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Read the values in [start, stop) and move them to the device."""
        offset = self.offset + start * self.dtype.itemsize
        num_bytes = (stop - start) * self.dtype.itemsize
        if device.type != "cuda":
            return self._read_bytes(offset, num_bytes).view(self.dtype).to(device)
        # Pinned buffers are reused without page faults, and are copied during the next read.
        data = torch.empty(num_bytes, dtype=torch.uint8, device=device)
        for first in range(0, num_bytes, MAX_PINNED_BYTES):
            part = data[first : first + MAX_PINNED_BYTES]
            part.copy_(self._read_bytes(offset + first, len(part), pin=True), non_blocking=True)
        return data.view(self.dtype)

    def _read_bytes(self, offset: int, num_bytes: int, *, pin: bool = False) -> Tensor:
        data = torch.empty(num_bytes, dtype=torch.uint8, pin_memory=pin)
        self.file.read_into(data.numpy().data, offset)
        return data


@dataclass(frozen=True, slots=True, eq=False)
class MemorySource:
    """Values held by an ordinary 1-D tensor."""

    values: Tensor
    is_seekable = True

    @property
    def dtype(self) -> torch.dtype:
        """Dtype of the values."""
        return self.values.dtype

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Copy the values in [start, stop) to the device."""
        return self.values[start:stop].to(device, copy=True)


@dataclass(frozen=True, slots=True)
class ZeroSource:
    """Any number of zeros."""

    dtype: torch.dtype
    is_seekable = True

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Return `stop - start` zeros."""
        return torch.zeros(stop - start, dtype=self.dtype, device=device)


@dataclass(frozen=True, slots=True)
class ConvertedSource:
    """The values of another source in a different dtype. They are converted on the device."""

    source: TensorSource
    dtype: torch.dtype

    @property
    def is_seekable(self) -> bool:
        """Whether the underlying source is seekable."""
        return self.source.is_seekable

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Read and convert the values in [start, stop), in chunks if possible."""
        chunk = CPU_CONVERSION_CHUNK_NUMEL if device.type == "cpu" else GPU_CONVERSION_CHUNK_NUMEL
        if stop - start <= chunk or not self.is_seekable:
            return convert_values(self.source.read(start, stop, device), self.dtype)
        values = torch.empty(stop - start, dtype=self.dtype, device=device)
        for first in range(start, stop, chunk):
            last = min(stop, first + chunk)
            values[first - start : last - start] = self.source.read(first, last, device)
        return values


def iter_ranges(source: TensorSource, ranges: Sequence[range]) -> Iterator[Tensor]:
    """Yield the values in each range on the CPU. Each tensor may overwrite the previous one.

    Reused buffers stay in the CPU cache, and cause no page faults with any allocator.
    """
    if not isinstance(source, FileSource | ConvertedSource):
        for indices in ranges:
            yield source.read(indices.start, indices.stop, torch.device("cpu"))
        return
    buffer = torch.empty(max(map(len, ranges)), dtype=source.dtype, device="cpu")
    if isinstance(source, ConvertedSource):
        for stored in iter_ranges(source.source, ranges):
            yield buffer[: len(stored)].copy_(stored)
        return
    data = buffer.view(torch.uint8).numpy().data
    size = source.dtype.itemsize
    for indices in ranges:
        source.file.read_into(data[: len(indices) * size], source.offset + indices.start * size)
        yield buffer[: len(indices)]


class ConcatenatedSource:
    """Ranges of other sources of one dtype, end to end, e.g. the experts of a fused weight."""

    is_seekable = True

    def __init__(self, ranges: Sequence[SourceRange]) -> None:
        self._ranges: list[SourceRange] = []
        for source, start, length in ranges:
            if isinstance(source, ConcatenatedSource):  # repeated edits must not nest
                self._ranges += source._iter_ranges(start, start + length)
            else:
                self._ranges.append((source, start, length))
        self._starts = [0, *itertools.accumulate(length for _, _, length in self._ranges)]
        self.dtype = ranges[0][0].dtype

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Read the values in [start, stop) from the parts that contain them."""
        values = torch.empty(stop - start, dtype=self.dtype, device=device)
        position = 0
        for source, first, length in self._iter_ranges(start, stop):
            values[position : position + length] = source.read(first, first + length, device)
            position += length
        return values

    def _iter_ranges(self, start: int, stop: int) -> Iterator[SourceRange]:
        first_part = bisect.bisect_right(self._starts, start) - 1
        for index in range(first_part, bisect.bisect_left(self._starts, stop)):
            source, offset, length = self._ranges[index]
            part_start = self._starts[index]
            first, last = max(start, part_start), min(stop, part_start + length)
            yield source, offset + first - part_start, last - first


@dataclass(frozen=True, slots=True)
class ComputedSource:
    """Values that a function computes on the CPU, all at once, on every read."""

    compute: Callable[[], Tensor]
    dtype: torch.dtype
    is_seekable = False

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Compute all values and return those in [start, stop)."""
        values = self.compute().contiguous().view(-1)  # reshape may return a strided view
        return values[start:stop].to(device, copy=stop - start < len(values))


@dataclass(frozen=True, slots=True)
class OperatorSource:
    """Like `ComputedSource`, for a function that takes the device on which to compute."""

    compute: Callable[[torch.device], Tensor]
    dtype: torch.dtype
    is_seekable = False

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Compute all values and return those in [start, stop)."""
        compute = functools.partial(self.compute, select_compute_device(device))
        return ComputedSource(compute, self.dtype).read(start, stop, device)


@dataclass(frozen=True, slots=True)
class RowwiseSource:
    """A matrix whose rows a function computes, given the first row, the end row and a device."""

    compute: Callable[[int, int, torch.device], Tensor]
    num_columns: int
    dtype: torch.dtype
    is_seekable = True

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Compute the rows that contain the values in [start, stop), and return those values."""
        first_row, skip = divmod(start, self.num_columns)
        end_row = -(-stop // self.num_columns)
        values = self.compute(first_row, end_row, select_compute_device(device))
        values = values.contiguous().view(-1)
        return values[skip : skip + stop - start].to(device, copy=stop - start < len(values))
