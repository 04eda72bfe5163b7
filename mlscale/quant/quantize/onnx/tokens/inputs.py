"""Make the batches on which the shapes of a graph are measured, and its rewrites are verified.

They are resized copies of an example, with other masks. A graph may reject some of them, e.g. for
being too long, and its fixed axes keep their sizes.

Shape letters: B examples; N positions.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import onnx_ir as ir
import torch
from numpy.typing import NDArray
from torch import Tensor

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

    type Axis = tuple[str, int]
    """The name of an input, and the index of one of its axes."""

MASK_INPUT = "attention_mask"
SHORT_LENGTH = 13
LONG_LENGTHS = (270, 100, 40)
"""The first that a graph accepts has more padding than a window of local attention covers."""
UNTRUNCATED_LENGTH = 521
"""Reveals a model that truncates its input, whose tokens then are not those of the mask."""
NUM_MASKS = 8
SYNTHETIC_INTEGERS = {"input_ids": (3, 16), "token_type_ids": (0, 1), MASK_INPUT: (1, 2)}
"""The range of each input if there are no examples. Other integers are 0 or 1."""


def get_mask_input(graph: ir.Graph) -> ir.Value | None:
    """Return the input `attention_mask`, unless it has other axes than (B, N)."""
    inputs = (value for value in graph.inputs if value.name == MASK_INPUT)
    return next((value for value in inputs if value.shape and len(value.shape) == 2), None)


def make_masks(length: int) -> Tensor:
    """Return `NUM_MASKS` rows. The first two have right and left padding."""
    positions_N = torch.arange(length)
    num_real = min(5, (length + 1) // 2)
    return torch.stack(
        [
            positions_N < num_real,
            positions_N >= length - num_real,
            (positions_N % 3 != 1) & (positions_N != length - 2),  # holes
            positions_N % 4 == 2,
            (positions_N == 0) | (positions_N == length - 1),
            positions_N < 0,  # only padding
            positions_N < 1,
            positions_N >= 0,
        ]
    )


class ExampleBatches:
    """Derives batches from the longest example, or from random inputs if there is none."""

    def __init__(self, graph: ir.Graph, examples: Sequence[Feeds]) -> None:
        inputs = {str(x.name): x for x in graph.inputs if not x.is_initializer()}
        candidates = [{name: feeds[name] for name in inputs} for feeds in examples]
        example = max(
            candidates or [{name: _make_random_input(value) for name, value in inputs.items()}],
            key=lambda feeds: sum(x.shape[1:].numel() for x in feeds.values()),
        )
        self._has_mask = get_mask_input(graph) is not None
        self._symbols = {
            (name, axis): size.value or f"{name} {axis}"
            for name, value in inputs.items()
            for axis, size in enumerate(value.shape or ())
            if not isinstance(size, int)
        }
        sizes = {(name, axis): example[name].shape[axis] for name, axis in self._symbols}
        first = example[MASK_INPUT] if self._has_mask else next(iter(example.values()))
        self._batch_axes = [x for x in sizes if x[1] == 0 and (sizes[x],) == first.shape[:1]]
        self._length_axes = [x for x in sizes if x[1] > 0 and (sizes[x],) == first.shape[1:2]]
        self.example: Feeds = example

    def iter_shapes(self) -> Iterator[Feeds]:
        """Yield batches in which each dynamic axis varies, alone and with those of its size."""
        row = _resize(self.example, self._batch_axes, 1)
        yield row
        groups: dict[object, list[Axis]] = {}
        for (name, axis), symbol in self._symbols.items():
            groups.setdefault(symbol, []).append((name, axis))
            groups.setdefault(row[name].shape[axis], []).append((name, axis))
        for axes in dict.fromkeys(map(tuple, groups.values())):
            size = row[axes[0][0]].shape[axes[0][1]]
            yield _resize(row, axes, 2 * size if size <= SHORT_LENGTH else size // 2)
        if self._has_mask:
            yield self._resize(3, SHORT_LENGTH)
            yield self._resize(1, UNTRUNCATED_LENGTH)

    def list_alternatives(self, num_first: int) -> list[list[list[Feeds]]]:
        """Return the batches for verification. Of each item, the first list that runs is used.

        Args:
            num_first: The number of positions at the start of a row that are always computed.
        """
        rows = [[self._resize(1)]]
        if not self._has_mask:
            return [rows, [[self._resize(2)]]]
        length = num_first + SHORT_LENGTH
        return [
            [self._mask(self._resize(NUM_MASKS, length), NUM_MASKS), self._mask(self.example)],
            [self._mask(self._resize(1, length), 2)],
            [self._mask(self._resize(1, size), 2) for size in LONG_LENGTHS],
            rows,
        ]

    def _resize(self, batch_size: int, length: int | None = None) -> Feeds:
        feeds = _resize(self.example, self._batch_axes, batch_size)
        return feeds if length is None else _resize(feeds, self._length_axes, length)

    def _mask(self, feeds: Feeds, count: int = NUM_MASKS) -> list[Feeds]:
        """Return as many copies of a batch as it takes to hold the first `count` masks."""
        batch_size, length = feeds[MASK_INPUT].shape
        masks = make_masks(length).to(feeds[MASK_INPUT].dtype)
        return [
            {**feeds, MASK_INPUT: masks[torch.arange(start, start + batch_size) % count]}
            for start in range(0, count, batch_size)
        ]


def _resize(feeds: Feeds, axes: Iterable[Axis], size: int) -> Feeds:
    """Truncate or repeat the inputs along some axes."""
    resized = dict(feeds)
    for name, axis in axes:
        if count := resized[name].shape[axis]:
            resized[name] = resized[name].index_select(axis, torch.arange(size) % count)
    return resized


def _make_random_input(value: ir.Value) -> Tensor:
    shape = [
        size if isinstance(size, int) else (SHORT_LENGTH if axis else 2)
        for axis, size in enumerate(value.shape or ())
    ]
    rng = np.random.default_rng(0)
    dtype = value.dtype or ir.DataType.FLOAT
    array: NDArray[Any]
    if dtype.is_floating_point() and value.name != MASK_INPUT:
        array = rng.standard_normal(shape)
    else:
        array = rng.integers(*SYNTHETIC_INTEGERS.get(str(value.name), (0, 2)), shape)
    # For a type that PyTorch lacks, such as strings, the graph rejects the batch.
    return torch.from_numpy(
        np.asarray(array, dtype.numpy() if dtype.numpy().kind in "biuf" else float)
    )
