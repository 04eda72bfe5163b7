"""The input of a matmul as rows, which for a convolution are unfolded only a tile at a time.

The patches of a 5 x 5 kernel take 25 times the memory of its input, and simulating a scheme copies
them several times. Tiles also stay in the processor's cache.

Shape letters: R rows; S selected rows; T rows of a tile; I, O input and output features; B batch; C
input channels.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.runtime.convolution import CONVOLUTION_FUNCTIONS
from mlscale.quant.schemes.quantizers import absmax

CPU_TILE_NUMEL = 1 << 18
ACCELERATOR_TILE_NUMEL = 1 << 24
"""Larger than on a CPU, because each tile launches several kernels."""
MIN_TILE_ROWS = 256
"""With fewer rows, reading a wide layer's weight for each tile would take most of the time."""


class LayerInput:
    """The input (..., I) of a linear layer. All methods return float32.

    Attributes:
        source: The tensor that the model passed.
    """

    def __init__(self, source: Tensor) -> None:
        self.source = source

    @property
    def shape(self) -> torch.Size:
        """The shape (..., I) of `values`."""
        return self.source.shape

    @property
    def values(self) -> Tensor:
        """The whole input (..., I) in the model's dtype."""
        return self.source

    def __len__(self) -> int:
        """Return the number of rows."""
        return self.shape[:-1].numel()

    @functools.cached_property
    def rows(self) -> Tensor:
        """All rows (R, I) at once."""
        return self.values.reshape(-1, self.shape[-1]).float()

    def iter_tiles(self) -> Iterator[Tensor]:
        """Yield the rows in consecutive tiles (T, I), which may be column-major."""
        yield self.rows

    def select_rows(self, index_S: Tensor) -> Tensor:
        """Return some rows (S, I)."""
        return self.rows[index_S]

    @functools.cached_property
    def maxima(self) -> Tensor:
        """The maximum magnitude (I,) of each feature. There must be at least one row."""
        return self.compute_maxima(0, len(self))

    def compute_maxima(self, start: int, stop: int) -> Tensor:
        """Return the maximum magnitude (I,) of each feature in `rows[start:stop]`."""
        return absmax(self.rows[start:stop], dim=0)

    def compute_row_norms(self) -> Tensor:
        """Return the L2 norm (R,) of each row."""
        norm_R: Tensor = torch.linalg.vector_norm(self.rows, dim=1)
        return norm_R

    def map_rows(self, function: Callable[[Tensor], Tensor]) -> Tensor:
        """Apply a function (T, I) -> (T, O) that treats each row separately. Returns (R, O)."""
        return function(self.rows).contiguous()


@dataclass(frozen=True, slots=True)
class _Axis:
    """The geometry of a convolution along one spatial dimension."""

    width: int
    stride: int
    dilation: int
    padding: int
    """The sum of both sides."""

    @property
    def span(self) -> int:
        return self.dilation * (self.width - 1) + 1

    def unfold(self, x: Tensor, dim: int) -> Tensor:
        """Return a view in which `dim` counts output positions, with the kernel's taps last."""
        return x.unfold(dim, self.span, self.stride)[..., :: self.dilation]


def _split_into_boxes(start: int, stop: int, shape: Sequence[int]) -> Iterator[tuple[slice, ...]]:
    """Cover a range of flat indices with boxes: part of a line, whole lines, and part of a line."""
    line_size = math.prod(shape[1:])
    while start < stop:
        line, offset = divmod(start, line_size)
        if not offset and (num_lines := (stop - start) // line_size):
            yield slice(line, line + num_lines), *(slice(0, size) for size in shape[1:])
            start += num_lines * line_size
        else:
            length = min(line_size - offset, stop - start)
            for box in _split_into_boxes(offset, offset + length, shape[1:]):
                yield slice(line, line + 1), *box
            start += length


class ConvPatches(LayerInput):
    """The patches of audio, images or volumes (B, C, *spatial), as an input (B, positions, I).

    The other arguments are those of `torch.conv1d`, `torch.conv2d` or `torch.conv3d`.
    """

    def __init__(
        self, source: Tensor, kernel: Sequence[int], stride: Any, padding: Any, dilation: Any
    ) -> None:
        super().__init__(source)
        self._options = stride, padding, dilation
        strides, dilations = (
            np.broadcast_to(item, len(kernel)).tolist() for item in (stride, dilation)
        )
        if padding == "same":
            totals = [step * (width - 1) for step, width in zip(dilations, kernel, strict=True)]
        else:
            totals = (
                2 * np.broadcast_to(0 if padding == "valid" else padding, len(kernel))
            ).tolist()
        self._axes = [_Axis(*item) for item in zip(kernel, strides, dilations, totals, strict=True)]
        self.output_size = torch.Size(
            (length + axis.padding - axis.span) // axis.stride + 1
            for length, axis in zip(source.shape[2:], self._axes, strict=True)
        )
        self._num_features = source.shape[1] * torch.Size(kernel).numel()

    @property
    def shape(self) -> torch.Size:
        """The shape (B, positions, I) of `values`."""
        return torch.Size((len(self.source), self.output_size.numel(), self._num_features))

    @functools.cached_property
    def values(self) -> Tensor:
        """All patches (B, positions, I), in the model's dtype."""
        return self._unfold(self._pad(self.source)).reshape(self.shape)

    def _pad(self, x: Tensor) -> Tensor:
        totals = [axis.padding for axis in reversed(self._axes)]
        return F.pad(x, [pad for total in totals for pad in (total // 2, total - total // 2)])

    def _unfold(self, padded: Tensor) -> Tensor:
        """Return the view (B, *output_size, C, *kernel) of a padded tensor (B, C, *spatial)."""
        x = padded.movedim(1, -1)
        for dim, axis in enumerate(self._axes, start=1):
            x = axis.unfold(x, dim)
        return x

    @functools.cached_property
    def _padded(self) -> Tensor:
        return self._pad(self.source.float()).contiguous()

    def iter_tiles(self) -> Iterator[Tensor]:
        """Yield tiles (T, I) of whole examples, or of slices of an example's first dimension."""
        max_numel = CPU_TILE_NUMEL if self.source.is_cpu else ACCELERATOR_TILE_NUMEL
        max_rows = max(MIN_TILE_ROWS, max_numel // self._num_features)
        patches = self._unfold(self._padded)
        if self.output_size.numel() <= max_rows:
            tiles = list(patches.split(max_rows // self.output_size.numel()))  # type: ignore[no-untyped-call]
        else:
            num_lines = max(1, max_rows // self.output_size[1:].numel())
            tiles = [tile for example in patches for tile in example.split(num_lines)]
        for tile in tiles:
            # Copying whole lines of pixels is several times as fast as gathering each patch.
            feature_dims = tuple(range(-1 - len(self._axes), 0))
            tile_IT = tile.movedim(feature_dims, tuple(range(len(feature_dims))))
            x_TI = tile_IT.contiguous().view(self._num_features, -1).T
            yield x_TI if x_TI.is_cpu else x_TI.contiguous()

    def map_rows(self, function: Callable[[Tensor], Tensor]) -> Tensor:
        """Apply a function to each tile. The result (R, O) may be column-major, like an image."""
        y_RO = None
        start = 0
        for x_TI in self.iter_tiles():
            y_TO = function(x_TI)
            if len(y_TO) == len(self):
                return y_TO
            if y_RO is None:
                y_RO = y_TO.new_empty(y_TO.shape[1], len(self)).T
            y_RO[start : start + len(y_TO)] = y_TO
            start += len(y_TO)
        assert y_RO is not None  # noqa: S101 - there is at least one tile
        return y_RO

    def select_rows(self, index_S: Tensor) -> Tensor:
        """Return some patches (S, I)."""
        position = np.unravel_index(index_S.numpy(), (len(self.source), *self.output_size))
        return self._unfold(self._padded)[tuple(map(torch.tensor, position))].flatten(1)

    def compute_maxima(self, start: int, stop: int) -> Tensor:
        """Return the maximum magnitude (I,) of each feature in some patches, without unfolding."""
        shape = (len(self.source), *self.output_size)
        boxes = _split_into_boxes(start, min(stop, len(self)), shape)
        return functools.reduce(torch.maximum, map(self._compute_box_maxima, boxes))

    def _compute_box_maxima(self, box: Sequence[slice]) -> Tensor:
        """Return the maxima (I,) over a range of examples and of positions on each axis."""
        examples, *positions = box
        covered = (
            slice(part.start * axis.stride, (part.stop - 1) * axis.stride + axis.span)
            for part, axis in zip(positions, self._axes, strict=True)
        )
        x = self._padded[examples, :, *covered]
        x = x[0].abs() if len(x) == 1 else absmax(x, dim=0)
        # Each step replaces a spatial dimension with the kernel's taps.
        for dim, axis in enumerate(self._axes, start=1):
            x = torch.stack([tap.amax(dim) for tap in axis.unfold(x, dim).unbind(-1)], dim)
        return x.flatten()

    def compute_row_norms(self) -> Tensor:
        """Return the L2 norm (R,) of each patch."""
        x = self._padded.square().sum(dim=1)
        for dim, axis in enumerate(self._axes, start=1):
            x = axis.unfold(x, dim).sum(dim=-1)
        return x.flatten().sqrt()

    def convolve(self, x: Tensor, w_OI: Tensor) -> Tensor:
        """Return the product (R, O) of a weight with the patches of another input like `source`."""
        convolve = CONVOLUTION_FUNCTIONS[len(self._axes)]
        weight = w_OI.reshape(len(w_OI), -1, *(axis.width for axis in self._axes))
        return convolve(x, weight, None, *self._options).movedim(1, -1).flatten(0, -2)
