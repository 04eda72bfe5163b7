"""Round the layers of a graph once, and write copies of the graph in which any of them are int8."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import onnx_ir as ir
from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.quantize.onnx.calibration import Calibrator
from mlscale.quant.quantize.onnx.convolution import ConvolutionInputs, RegionWriter
from mlscale.quant.quantize.onnx.graph import FloatGraph, GraphEditor, GraphLayer, read_weight
from mlscale.quant.quantize.onnx.linear import (
    InputTransform,
    LinearGroup,
    group_linear_layers,
    rewrite_linear_group,
)
from mlscale.quant.quantize.onnx.ranges import MapQuantization, MapRanges
from mlscale.quant.quantize.onnx.regions import find_integer_regions
from mlscale.quant.quantize.onnx.rounding import RoundedWeight
from mlscale.quant.quantize.onnx.weight_only import (
    WeightOnlyInputs,
    rewrite_weight,
    round_to_nearest,
)
from mlscale.quant.runtime.convert import QuantizedLayerInfo
from mlscale.quant.runtime.module_files import Int8Tensor
from mlscale.quant.schemes.gptq import HessianError


class RewrittenGraph(NamedTuple):
    """A quantized graph, and the layer of each initializer that an integer kernel should take."""

    model: ir.Model
    layer_names: dict[str, str]


class GraphRewriter:
    """Holds the rounded weights and the activation scales of a float32 graph, which is not changed.

    Args:
        graph: The graph.
        layers: The result of its `find_layers`.
        calibrator: Runs it.
        on_rounded: Receives each layer once it is rounded.

    Attributes:
        records: The size and the error of each layer's latest rounding.
    """

    def __init__(
        self,
        graph: FloatGraph,
        layers: Sequence[GraphLayer],
        calibrator: Calibrator,
        on_rounded: Callable[[GraphLayer], None],
    ) -> None:
        self.records: dict[GraphLayer, QuantizedLayerInfo] = {}
        self._graph = graph
        self._layers = {(layer.op_type, layer.weight.name): layer for layer in layers}
        self._calibrator = calibrator
        self._on_rounded = on_rounded
        self._maps: dict[str, MapQuantization] = {}
        self._convolutions: dict[GraphLayer, list[tuple[RoundedWeight, Tensor]]] = {}
        self._groups: dict[LinearGroup, tuple[InputTransform, list[RoundedWeight], Tensor]] = {}
        self._weights: dict[GraphLayer, Int8Tensor] = {}

    def round_for_integers(self, layers: Sequence[GraphLayer]) -> None:
        """Calibrate the convolutions and linear layers that may get integer activations."""
        try:
            self._round_convolutions([layer for layer in layers if layer.op_type == "Conv"])
            self._round_linear_layers([layer for layer in layers if layer.op_type == "MatMul"])
        except HessianError as error:
            raise _describe_failure(error) from None

    def round_weights(
        self, layers: Sequence[GraphLayer], calibrated: Collection[GraphLayer]
    ) -> None:
        """Round layers that compute in floating point: `calibrated` by GPTQ, others to nearest."""
        observers = [WeightOnlyInputs(layer) for layer in layers if layer in calibrated]
        try:
            for inputs in self._calibrator.iter_calibrated(observers):
                self._add_weight(inputs.layer, inputs.quantize())
        except HessianError as error:
            raise _describe_failure(error) from None
        for layer in layers:
            if layer not in calibrated:
                self._add_weight(layer, round_to_nearest(layer))

    def write(
        self,
        integer: Collection[GraphLayer],
        weight_only: Collection[GraphLayer] = (),
        part: FloatGraph | None = None,
    ) -> RewrittenGraph:
        """Return a copy of the graph in which these layers are quantized, and no others.

        Args:
            integer: Some of the layers of `round_for_integers`.
            weight_only: Some of the layers of `round_weights`.
            part: A part of the graph with all calls of these layers, to copy instead of the whole.
        """
        source = part or self._graph
        graph = replace(source, model=source.model.clone())
        copies = {
            self._layers[copy.op_type, copy.weight.name]: copy for copy in graph.find_layers()
        }
        editor = GraphEditor(graph.model)
        chosen = {layer: copy for layer, copy in copies.items() if layer in integer}
        layer_names = self._write_convolutions(editor, chosen)
        layer_names |= self._write_linear_layers(editor, chosen)
        for layer in weight_only:
            rewrite_weight(editor, copies[layer], self._weights[layer])
        editor.finish()
        return RewrittenGraph(graph.model, layer_names)

    def _round_convolutions(self, layers: Sequence[GraphLayer]) -> None:
        if not layers:
            return
        nodes = dict.fromkeys(node for layer in layers for node in layer.nodes)
        ranges = MapRanges(find_integer_regions(self._graph.model.graph, nodes))
        self._calibrator.observe([ranges])
        maps = ranges.choose()
        self._maps = {str(value.name): quantization for value, quantization in maps.items()}
        for inputs in self._calibrator.iter_calibrated(list(map(ConvolutionInputs, layers))):
            layer = inputs.layer
            calls = self._convolutions[layer] = inputs.quantize(maps)
            self._record(layer, read_weight(layer).flatten(1), calls[0][0].dequantize())

    def _round_linear_layers(self, layers: Sequence[GraphLayer]) -> None:
        for group in self._calibrator.iter_calibrated(group_linear_layers(layers)):
            _, weights, _ = self._groups[group] = group.quantize()
            for layer, weight in zip(group.layers, weights, strict=True):
                self._record(layer, read_weight(layer).T, weight.dequantize())

    def _add_weight(self, layer: GraphLayer, rounded: Int8Tensor) -> None:
        self._weights[layer] = rounded
        num_out = rounded.scale.numel()
        # Only the shapes and the sums over all weights are recorded, so the order is irrelevant.
        self._record(
            layer,
            read_weight(layer).reshape(num_out, -1),
            rounded.dequantize().reshape(num_out, -1),
        )

    def _write_convolutions(
        self, editor: GraphEditor, copies: Mapping[GraphLayer, GraphLayer]
    ) -> dict[str, str]:
        layers = [layer for layer in copies if layer in self._convolutions]
        weights: dict[ir.Node, tuple[RoundedWeight, Tensor]] = {}
        for layer in layers:
            weights |= dict(zip(copies[layer].nodes, self._convolutions[layer], strict=True))
        # The regions of some convolutions have some of the maps of all, with the same scales.
        regions = find_integer_regions(editor.graph, weights)
        maps = {value: self._maps[str(value.name)] for value in regions.maps}
        codes = RegionWriter(editor, maps).rewrite(regions, weights)
        return {
            str(codes[node].name): layer.names[0]
            for layer in layers
            for node in copies[layer].nodes
        }

    def _write_linear_layers(
        self, editor: GraphEditor, copies: Mapping[GraphLayer, GraphLayer]
    ) -> dict[str, str]:
        layer_names = {}
        for group, (transform, weights, mean_I) in self._groups.items():
            pairs = zip(group.layers, weights, strict=True)
            chosen = {copies[layer]: weight for layer, weight in pairs if layer in copies}
            if not chosen:
                continue
            codes = rewrite_linear_group(
                editor, LinearGroup(list(chosen)), transform, list(chosen.values()), mean_I
            )
            for layer, value in zip(chosen, codes, strict=True):
                layer_names[str(value.name)] = layer.names[0]
        return layer_names

    def _record(self, layer: GraphLayer, w_OI: Tensor, rounded_OI: Tensor) -> None:
        num_out, num_in = w_OI.shape
        self.records[layer] = QuantizedLayerInfo(
            name=", ".join(layer.names),
            features_in=num_in,
            features_out=num_out,
            is_transposed=False,
            weight_sqnr_db=sqnr_db(w_OI, rounded_OI),
            num_bytes=num_out * (num_in + 4),
            num_bytes_before=4 * num_out * num_in,
        )
        self._on_rounded(layer)


def _describe_failure(error: HessianError) -> WorkFailed:
    return WorkFailed(f"GPTQ failed: {error}", "check the checkpoint for divergence")
