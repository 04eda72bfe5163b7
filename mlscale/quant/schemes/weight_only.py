"""The layers that the scheme w8 leaves unquantized, in every format.

A depthwise convolution and a small layer have few of the weights, but cause much of the error:
each of their outputs sums too few products for the rounding errors to cancel.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

REASON_SMALL = "small or depthwise"
SMALL_LAYER_WEIGHTS = 4096
MAX_UNQUANTIZED_FRACTION = 0.06
"""Small layers stay unquantized up to this fraction of all weights, with the depthwise ones. So a
network that has only small layers still shrinks to less than a third of its float32 size."""


class LayerSize(NamedTuple):
    """The number of a layer's weights, and whether it is a depthwise convolution."""

    num_weights: int
    is_depthwise: bool = False


def select_unquantized[LayerT](sizes: Mapping[LayerT, LayerSize], num_weights: int) -> list[LayerT]:
    """Return the depthwise and the smallest of some layers, for a model with `num_weights`."""
    selected = {layer for layer, size in sizes.items() if size.is_depthwise}
    budget = MAX_UNQUANTIZED_FRACTION * num_weights
    budget -= sum(sizes[layer].num_weights for layer in selected)
    for layer, size in sorted(sizes.items(), key=lambda item: item[1].num_weights):
        if layer not in selected and size.num_weights < min(SMALL_LAYER_WEIGHTS, budget):
            selected.add(layer)
            budget -= size.num_weights
    return [layer for layer in sizes if layer in selected]
