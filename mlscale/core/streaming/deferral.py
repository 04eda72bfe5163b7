"""Sources that run a deferred operator whenever its result is read.

The operands are captured as snapshots, so a later in-place operator on one of them does not change
the result. Where possible, reading a part of the result reads only the matching parts of them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from mlscale.core.streaming.sources import (
    ConcatenatedSource,
    OperatorSource,
    RowwiseSource,
    TensorSource,
    compute_span,
)
from mlscale.core.trees import map_instances

aten = torch.ops.aten
MIN_CONCATENATED_RANGE_NUMEL = 256
"""Parts that interleave more finely than this are concatenated whole on each read."""
ROWWISE_OPERATORS = (aten.add.Tensor, aten.sub.Tensor, aten.mul.Tensor, aten.div.Tensor)
"""Deferred operators that are computed only for the rows read, e.g. to dequantize a weight. Their
rounding does not depend on the position of a value, as that of vectorized `exp` does."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A strided view of a source, which later in-place operators do not change."""

    source: TensorSource
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    def read(self, device: torch.device) -> Tensor:
        """Return the values as an ordinary tensor."""
        if not math.prod(self.shape):
            return torch.empty(self.shape, dtype=self.source.dtype, device=device)
        span = compute_span(self.shape, self.strides)
        values = self.source.read(self.offset, self.offset + span, device)
        return values.as_strided(self.shape, self.strides)

    @property
    def has_seekable_rows(self) -> bool:
        """Whether a range of rows can be read without the other rows."""
        row_span = compute_span(self.shape[1:], self.strides[1:])
        return self.source.is_seekable and self.strides[0] >= row_span

    def select_rows(self, start: int, stop: int) -> Snapshot:
        """Return the view of a range of rows."""
        offset = self.offset + start * self.strides[0]
        return replace(self, shape=(stop - start, *self.shape[1:]), offset=offset)


def read_snapshots(arguments: Any, device: torch.device) -> Any:
    """Replace each snapshot in nested arguments with its values."""
    return map_instances(Snapshot, lambda snapshot: snapshot.read(device), arguments)


def make_operator_source(
    func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], layout: Tensor
) -> TensorSource:
    """Return the source of an operator's result.

    Args:
        func: The operator.
        args: Its positional arguments, with snapshots in place of tensors.
        kwargs: Its keyword arguments, in the same form.
        layout: A meta tensor with the shape and dtype of the result.
    """
    is_rowwise = func in ROWWISE_OPERATORS and not kwargs and layout.dim() == 2 and layout.numel()
    if is_rowwise and (source := _make_rowwise_source(func, args, layout)):
        return source

    def compute(device: torch.device) -> Tensor:
        result: Tensor = func(*read_snapshots(args, device), **read_snapshots(kwargs, device))
        return result

    return OperatorSource(compute, layout.dtype)


def _make_rowwise_source(func: Any, args: tuple[Any, ...], layout: Tensor) -> TensorSource | None:
    """Return the result of an elementwise operator, if its operands can be read row by row."""

    def has_rows(operand: Any) -> bool:  # Any other operand is broadcast, and read whole.
        is_matrix = isinstance(operand, Snapshot) and len(operand.shape) == 2
        return is_matrix and operand.shape[0] == len(layout)

    if not all(operand.has_seekable_rows for operand in filter(has_rows, args)):
        return None

    def compute(start: int, stop: int, device: torch.device) -> Tensor:
        operands = [arg.select_rows(start, stop) if has_rows(arg) else arg for arg in args]
        result: Tensor = func(*read_snapshots(operands, device))
        return result

    return RowwiseSource(compute, layout.shape[1], layout.dtype)


def make_concatenated_source(
    parts: Sequence[Snapshot], dim: int, layout: Tensor
) -> TensorSource | None:
    """Return the result of `cat` or `stack` as ranges of its contiguous parts, if that is cheap.

    Each index of the dimensions before `dim` is a row, which has one range from each part.
    """
    num_rows = math.prod(layout.shape[: dim % layout.dim()])
    are_ranges_readable = all(
        part.source.dtype == layout.dtype
        and math.prod(part.shape) >= MIN_CONCATENATED_RANGE_NUMEL * num_rows
        and (num_rows == 1 or part.source.is_seekable)
        for part in parts
    )
    if not are_ranges_readable:
        return None
    lengths = [math.prod(part.shape) // num_rows for part in parts]
    return ConcatenatedSource(
        [
            (part.source, part.offset + row * length, length)
            for row in range(num_rows)
            for part, length in zip(parts, lengths, strict=True)
        ]
    )


def make_edited_source(
    view: Snapshot, edit: Callable[[Tensor], object], source_numel: int, *, is_compact: bool
) -> TensorSource:
    """Return the whole source of a view, with an in-place function applied to the view's values.

    Args:
        view: The values to edit.
        edit: Modifies its argument.
        source_numel: The number of values in the view's source.
        is_compact: Whether the view has no gaps. Only its own range is then recomputed, e.g. one
            expert of a fused weight.
    """
    start, length = (view.offset, math.prod(view.shape)) if is_compact else (0, source_numel)
    stop = start + length

    def compute(device: torch.device) -> Tensor:
        values = view.source.read(start, stop, device)
        edit(values.as_strided(view.shape, view.strides, view.offset - start))
        return values

    edited: TensorSource = OperatorSource(compute, view.source.dtype)
    if length >= source_numel:
        return edited
    ranges = [
        (view.source, 0, start),
        (edited, 0, length),
        (view.source, stop, source_numel - stop),
    ]
    return ConcatenatedSource(
        [(source, offset, numel) for source, offset, numel in ranges if numel]
    )
