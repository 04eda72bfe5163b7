"""Predict from a graph which layers are faster with integer activations than in float32.

An integer kernel saves time on each multiplication. It costs time for each value that is converted
to integers before it, or back after it. Adjacent convolutions pass integers to each other, so a
ResNet converts only its image and its last map. An EfficientNet converts around each activation
function and each squeeze-and-excitation block, which costs more than its small convolutions save.

All times are in units of the time that one multiplication saves. The constants were measured on a
processor with AVX2, where integers gain the least. Nothing is timed during an export.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import onnx_ir as ir

from mlscale.quant.quantize.onnx.calibration import Calibrator
from mlscale.quant.quantize.onnx.graph import GraphLayer, get_input
from mlscale.quant.quantize.onnx.linear import group_linear_layers
from mlscale.quant.quantize.onnx.regions import (
    IntegerRegions,
    find_integer_regions,
    list_map_inputs,
)

CONVERSION_COST = 90
"""For each value that is converted."""
CALL_COST = 50_000
"""For the additional operators of each conversion. It matters for an input of a single row."""
VALUE_COST = 8
"""For each value that an integer convolution reads into a patch, or rescales to write it."""
PATCH_COST = 240
"""For each position and group of a patch. It outweighs the gain if a group has few channels."""
DEPTHWISE_LOSS = 1.5
"""For each multiplication of a depthwise convolution, which is slower in integers."""
UNALIGNED_DEPTHWISE_LOSS = 10
"""The same if its channels do not fill the kernel's vectors."""
DEPTHWISE_VECTOR_SIZE = 16
MIN_CONVOLUTION_GAIN = 0.1
"""The fraction of all multiplications that integer convolutions must save. Less is not worth the
risk of static scales, as for the patch embedding of a ViT."""
CLEAR_GAIN = 0.3
"""A fraction of all multiplications that MobileNetV2 and wider networks save."""
MIN_BENEFIT = 0.1
"""It allows an error that is negligible, however little is gained."""


class Selection(NamedTuple):
    """Layers with integer activations.

    Attributes:
        layers: The layers.
        benefit: 1 if they do all multiplications and are clearly faster, and otherwise less.
    """

    layers: list[GraphLayer]
    benefit: float


def find_faster_linear_layers(layers: Sequence[GraphLayer]) -> dict[GraphLayer, float]:
    """Return the linear layers that are wide enough, each with its net gain per multiplication."""
    gains: dict[GraphLayer, float] = {}
    for group in group_linear_layers([layer for layer in layers if layer.op_type == "MatMul"]):
        num_in = group.layers[0].shape[0]
        num_out = sum(layer.shape[1] for layer in group.layers)
        cost = CONVERSION_COST * (num_in + num_out)
        shape = get_input(group.layers[0].nodes[0], 0).shape
        if shape is not None and len(shape) <= 2:
            cost += CALL_COST
        if num_in * num_out > cost:
            gains |= dict.fromkeys(group.layers, 1 - cost / (num_in * num_out))
    return gains


class LayerCosts:
    """Counts the multiplications and the converted values of layers, on one calibration batch.

    Args:
        graph: The float32 graph.
        layers: Its convolutions and linear layers that have integer kernels.
        calibrator: Runs the graph. It needs at least one batch.

    Attributes:
        multiplications: Their number in each layer.
    """

    def __init__(
        self, graph: ir.Graph, layers: Sequence[GraphLayer], calibrator: Calibrator
    ) -> None:
        self._graph = graph
        first_input = next(iter(calibrator.batches[0].values()))
        self._num_examples = len(first_input) if first_input.dim() else 1
        values = [node.outputs[0] for layer in layers for node in layer.nodes]
        values += find_integer_regions(graph, _map_convolutions(layers)).maps
        tensors = next(calibrator.iter_values([str(value.name) for value in values]))
        self._sizes = {value: tensors[str(value.name)].numel() for value in values}
        self.multiplications: dict[GraphLayer, int] = {}
        for layer in layers:
            num_in = math.prod(layer.shape[1:]) if layer.op_type == "Conv" else layer.shape[0]
            num_outputs = sum(self._sizes[node.outputs[0]] for node in layer.nodes)
            self.multiplications[layer] = num_in * num_outputs

    def select_faster(self, layers: Sequence[GraphLayer]) -> Selection:
        """Return those of some layers that save time, if all others compute in floating point."""
        total = max(1, sum(self.multiplications.values()))
        faster, gain = self._find_faster_convolutions(layers)
        if gain < MIN_CONVOLUTION_GAIN * total:
            faster, gain = set(), 0.0
        for layer, relative_gain in find_faster_linear_layers(layers).items():
            faster.add(layer)
            gain += relative_gain * self.multiplications[layer]
        fraction = sum(self.multiplications[layer] for layer in faster) / total
        benefit = max(MIN_BENEFIT, fraction * min(1, gain / (CLEAR_GAIN * total)))
        return Selection([layer for layer in layers if layer in faster], benefit)

    def _find_faster_convolutions(
        self, layers: Sequence[GraphLayer]
    ) -> tuple[set[GraphLayer], float]:
        """Return the convolutions whose connected region saves time, and the sum of the gains."""
        layer_of = _map_convolutions(layers)
        regions = find_integer_regions(self._graph, layer_of)
        faster: set[GraphLayer] = set()
        total_gain = 0.0
        for nodes in _split_into_components(regions, layer_of):
            members = {layer_of[node] for node in nodes if node in layer_of}
            gain = sum(map(self._predict_kernel_gain, members))
            for value in _list_converted(nodes, regions):
                gain -= CONVERSION_COST * self._sizes[value] + CALL_COST * self._num_examples
            if gain > 0:
                faster |= members
                total_gain += gain
        return faster, total_gain

    def _predict_kernel_gain(self, layer: GraphLayer) -> float:
        """Return the time that a convolution's integer kernel saves, which can be negative."""
        num_out, group_size, *kernel = layer.shape
        num_groups = layer.nodes[0].attributes.get_int("group", 1)
        multiplications = self.multiplications[layer]
        if num_groups > 1 and group_size == 1:
            is_aligned = num_out % DEPTHWISE_VECTOR_SIZE == 0
            return -multiplications * (DEPTHWISE_LOSS if is_aligned else UNALIGNED_DEPTHWISE_LOSS)
        num_outputs = multiplications / (group_size * math.prod(kernel))
        num_inputs = multiplications * num_groups / num_out
        gain = multiplications - VALUE_COST * (num_inputs + num_outputs)
        if math.prod(kernel) > 1:
            gain -= PATCH_COST * num_inputs / group_size
        return gain


def _map_convolutions(layers: Sequence[GraphLayer]) -> dict[ir.Node, GraphLayer]:
    return {node: layer for layer in layers if layer.op_type == "Conv" for node in layer.nodes}


def _list_converted(nodes: set[ir.Node], regions: IntegerRegions) -> set[ir.Value]:
    """Return the maps that some integer operators exchange with floating-point ones."""
    outputs = {regions.outputs[node] for node in nodes}
    inputs = {value for node in nodes for value in list_map_inputs(node)}
    return (inputs - outputs) | {
        value
        for value in outputs
        if value.is_graph_output() or not nodes.issuperset(value.consumers())
    }


def _split_into_components(
    regions: IntegerRegions, layer_of: Mapping[ir.Node, GraphLayer]
) -> list[set[ir.Node]]:
    """Group the integer operators that have a map or a weight in common."""
    components: list[tuple[set[ir.Node], set[ir.Value]]] = []
    for node, output in regions.outputs.items():
        nodes, values = {node}, {output, *list_map_inputs(node)}
        if node in layer_of:
            values.add(layer_of[node].weight)
        for other in [other for other in components if not other[1].isdisjoint(values)]:
            components.remove(other)
            nodes |= other[0]
            values |= other[1]
        components.append((nodes, values))
    return [nodes for nodes, _ in components]
