"""Choose the static range of each channel of a feature map.

ONNX Runtime's integer kernels take one scale for a whole map, whose channels can differ widely. So
each channel is first divided by its own constant. That costs no time between integer convolutions:
the one that writes the map and those that read it absorb the divisors.

Clipping is worse than rounding, because pooling does not average it out. The ranges therefore get
some headroom, and the divisors even out only part of the differences. A map with few positions,
such as the last 7 x 7 ones of a ResNet, gets none: its channels detect rare features, so a few
examples say little about the range of each.

Shape letters: B examples; C channels; N positions; M maps. A leading 2 is for the magnitudes of the
negative and of the positive values.

Source: Nagel et al. 2019 (equalization of channels).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import onnx_ir as ir
import torch
from torch import Tensor

from mlscale.quant.quantize.onnx.graph import get_input, get_only_consumer
from mlscale.quant.quantize.onnx.regions import IntegerRegions, list_map_inputs
from mlscale.quant.quantize.onnx.rounding import MAX_ACTIVATION_CODE

HEADROOM = 1.15
EQUALIZATION_STRENGTH = 0.75
"""The exponent that turns the range of a channel into its divisor."""
MIN_RANGE_FRACTION = 1 / 16
"""The least range of a channel, as a fraction of the largest. It covers those that never fired."""
MIN_EQUALIZED_VALUES = 2000
"""The number of values that calibration must have seen in each channel of a map with divisors."""
MIN_MAP_SCALE = 1e-10
NEGATIVE_LIMITS = {"HardSwish": 3.0, "Gelu": 4.0}
"""Below the negative of these values, an activation function is zero, or within 0.0005 of it."""
SILU_NEGATIVE_LIMIT = 10.0


class MapQuantization(NamedTuple):
    """A feature map is stored as round(x / divisor_C / scale) + zero_point."""

    scale: float
    zero_point: int
    divisor_C: Tensor
    num_dims: int


class MapRanges:
    """Accumulates the extremes of each channel of the quantized maps."""

    def __init__(self, regions: IntegerRegions) -> None:
        self._regions = regions
        self.inputs = [str(value.name) for value in regions.maps]
        self._maxima_2C: dict[str, Tensor] = {}
        self._counts: Counter[str] = Counter()
        self._num_dims: dict[str, int] = {}
        self._negative_limits = {str(x.name): _find_negative_limit(x) for x in regions.maps}

    def observe(self, values: Mapping[str, Tensor], num_batches: int) -> None:
        """Add the maps of one calibration batch."""
        for name in self.inputs:
            x_BCN = values[name].flatten(2)
            self._num_dims[name] = values[name].dim()
            self._counts[name] += len(x_BCN) * x_BCN.shape[2]
            maxima_2C = self._maxima_2C.setdefault(name, torch.zeros(2, x_BCN.shape[1]))
            if x_BCN.numel():
                maxima_2C.clamp_min_(torch.stack([-x_BCN.amin(dim=(0, 2)), x_BCN.amax(dim=(0, 2))]))
                maxima_2C[0].clamp_max_(self._negative_limits[name])

    def choose(self) -> dict[ir.Value, MapQuantization]:
        """Return the scale, the zero point and the divisors of each map."""
        regions = self._regions
        divisors = {value: self._choose_divisors(linked) for value, linked in regions.maps.items()}
        bounds = {}
        for value, divisor_C in divisors.items():
            is_equalized = bool((divisor_C != 1).any())
            maxima_2 = (self._maxima_2C[str(value.name)] / divisor_C).amax(dim=1)
            bounds[value] = ((HEADROOM if is_equalized else 1) * maxima_2).tolist()
        for node, output in regions.outputs.items():
            if node.op_type == "Add" and output is not node.outputs[0]:
                # Before a ReLU, a term need not be more negative than the other can be positive.
                first, second = list_map_inputs(node)
                for term, other in ((first, second), (second, first)):
                    if get_only_consumer(term) is node:
                        bounds[term][0] = min(bounds[term][0], bounds[other][1])
        chosen = {}
        for value, (below, above) in bounds.items():
            scale = max((below + above) / MAX_ACTIVATION_CODE, MIN_MAP_SCALE)
            num_dims = self._num_dims[str(value.name)]
            chosen[value] = MapQuantization(scale, round(below / scale), divisors[value], num_dims)
        for node, output in regions.outputs.items():
            if node.op_type == "MaxPool":  # it only selects among the codes of its input
                chosen[output] = chosen[get_input(node, 0)]
        return chosen

    def _choose_divisors(self, linked: Sequence[ir.Value]) -> Tensor:
        names = [str(value.name) for value in linked]
        ranges_MC = torch.stack([self._maxima_2C[name].sum(dim=0) for name in names])
        is_known = min(self._counts[name] for name in names) >= MIN_EQUALIZED_VALUES
        if not (is_known and self._regions.unscaled.isdisjoint(linked)):
            return torch.ones(ranges_MC.shape[1])
        relative_MC = ranges_MC / ranges_MC.amax(dim=1, keepdim=True).clamp_min(MIN_MAP_SCALE)
        return relative_MC.amax(dim=0).clamp_min(MIN_RANGE_FRACTION) ** EQUALIZATION_STRENGTH


def _find_negative_limit(value: ir.Value) -> float:
    """Return the magnitude beyond which the negative values of a map make no difference."""
    consumers = {node.op_type: node for node in value.consumers()}
    if value.is_graph_output() or len(consumers) != len(value.consumers()):
        return math.inf
    if consumers.keys() == {"Sigmoid", "Mul"}:
        is_silu = get_only_consumer(consumers["Sigmoid"].outputs[0]) is consumers["Mul"]
        return SILU_NEGATIVE_LIMIT if is_silu else math.inf
    return max((NEGATIVE_LIMITS.get(op_type, math.inf) for op_type in consumers), default=math.inf)
