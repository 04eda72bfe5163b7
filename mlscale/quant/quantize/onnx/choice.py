"""The default scheme: integer activations where they are faster and accurate enough."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from mlscale.quant.quantize.onnx.accuracy import ErrorMeter, OutputError, select_accurate_layers
from mlscale.quant.quantize.onnx.calibration import Calibrator
from mlscale.quant.quantize.onnx.cost import LayerCosts, find_faster_linear_layers
from mlscale.quant.quantize.onnx.graph import FloatGraph, GraphLayer
from mlscale.quant.quantize.onnx.rewrite import GraphRewriter
from mlscale.quant.quantize.onnx.weight_only import is_embedding
from mlscale.quant.quantize.rows import SchemeChoiceTable, WeightOnlyReason


class SchemeChoice(NamedTuple):
    """The layers that get integer activations.

    Attributes:
        integer: These layers, which the rewriter has rounded.
        reasons: Why each other layer with an integer kernel does not get them.
        error: The error on the calibration data if all faster layers had them, if it was measured.
    """

    integer: list[GraphLayer]
    reasons: dict[GraphLayer, WeightOnlyReason]
    error: OutputError | None

    def describe(self, others: Sequence[GraphLayer]) -> SchemeChoiceTable:
        """Build the table of the result, given the layers with w8, including the small ones."""
        groups: dict[WeightOnlyReason, list[str]] = {}
        for layer in others:
            reason = self.reasons.get(layer, "no integer kernel")
            groups.setdefault(reason, []).append(", ".join(layer.names))
        error = self.error
        return {
            "num_integer_layers": len(self.integer),
            "weight_only": groups,
            "calibration_error": error
            and {"metric": error.metric, "value": error.value, "limit": error.limit},
        }


def choose_integer_layers(
    graph: FloatGraph,
    layers: Sequence[GraphLayer],
    calibrator: Calibrator,
    rewriter: GraphRewriter,
    logits: Collection[str],
    *,
    has_own_data: bool,
) -> SchemeChoice:
    """Decide from the graph and from the error on the calibration data, never from a timing.

    Args:
        graph: The float32 graph.
        layers: Its layers that have an integer kernel.
        calibrator: Runs it.
        rewriter: Rounds the candidates, and writes the graphs that are measured.
        logits: The outputs whose last axis has the logits of mutually exclusive classes.
        has_own_data: Whether the calibration data is the user's, and so may set static scales.
    """
    linear = [layer for layer in layers if layer.op_type == "MatMul"]
    costs = LayerCosts(graph.model.graph, layers, calibrator) if calibrator.batches else None
    if costs is None:
        candidates = list(find_faster_linear_layers(layers))
        # The sizes of the maps are unknown, so any convolution might gain.
        faster = [layer for layer in layers if layer in candidates or layer not in linear]
    else:
        faster = costs.select_faster(layers).layers
        candidates, benefit = costs.select_faster(layers if has_own_data else linear)
    reasons: dict[GraphLayer, WeightOnlyReason] = {
        layer: "needs own data" if layer in faster else "not faster"
        for layer in layers
        if layer not in candidates
    }
    rewriter.round_for_integers(candidates)
    if costs is None or not candidates:
        return SchemeChoice(candidates, reasons, None)

    outputs = [str(value.name) for value in graph.model.graph.outputs]
    takes_tokens = any(map(is_embedding, graph.find_layers())) and any(
        value.dtype is not None and value.dtype.is_integer() for value in graph.model.graph.inputs
    )
    meter = ErrorMeter(outputs, calibrator, logits, takes_tokens=takes_tokens)

    def measure(integer: Sequence[GraphLayer]) -> OutputError:
        return meter.measure(rewriter.write(integer).model)

    error = measure(candidates)
    integer = candidates
    if error.usage > benefit:
        integer = select_accurate_layers(candidates, costs, measure)
        reasons |= {layer: "too inaccurate" for layer in candidates if layer not in integer}
    return SchemeChoice(integer, reasons, error.scale_limit(benefit))
