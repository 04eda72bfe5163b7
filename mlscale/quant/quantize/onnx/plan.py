"""Assign each layer of a float32 graph its scheme, or a reason to stay in floating point."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import onnx_ir as ir

from mlscale.core.errors import UserError
from mlscale.quant.quantize.onnx.calibration import Calibrator
from mlscale.quant.quantize.onnx.choice import choose_integer_layers
from mlscale.quant.quantize.onnx.graph import FloatGraph, GraphLayer, get_constant
from mlscale.quant.quantize.onnx.rewrite import GraphRewriter
from mlscale.quant.quantize.onnx.weight_only import is_embedding
from mlscale.quant.quantize.rows import SchemeChoiceTable
from mlscale.quant.schemes.declarations import W8A8
from mlscale.quant.schemes.weight_only import REASON_SMALL, LayerSize, select_unquantized

REASON_KEPT = "kept"
REASON_ROUTER = "MoE routers"
REASON_NO_KERNEL = "no integer kernel"
REASON_UNSUPPORTED = "unsupported operator"


class LayerPlan(NamedTuple):
    """The scheme of each layer of a graph.

    Attributes:
        quantized: The layers with int8 weights.
        integer: Those with integer activations, which the rewriter has rounded.
        supported: The layers that are not excluded and have an integer kernel.
        choice: Why layers have no integer activations; None if a scheme was requested.
        float_layers: The names of the layers with float32 weights, by the reason.
    """

    quantized: list[GraphLayer]
    integer: list[GraphLayer]
    supported: list[GraphLayer]
    choice: SchemeChoiceTable | None
    float_layers: dict[str, list[str]]


def find_float_reason(layer: GraphLayer, kept: Collection[str], routers: Collection[str]) -> str:
    """Return why a layer stays in floating point under every scheme, or ""."""
    if any(name in kept for name in layer.names):
        return REASON_KEPT
    return REASON_ROUTER if any(name in routers for name in layer.names) else ""


def plan_layers(
    graph: FloatGraph,
    exclusions: Mapping[GraphLayer, str],
    calibrator: Calibrator,
    rewriter: GraphRewriter,
    *,
    scheme: str | None,
    logits: Collection[str],
    has_own_data: bool,
) -> LayerPlan:
    """Choose the scheme of each layer that has no reason in `exclusions` to stay in float32.

    Raises:
        UserError: No layer can be quantized, or the scheme needs examples.
    """
    reasons = dict(exclusions)
    allowed = [layer for layer, reason in reasons.items() if not reason]
    supported = [layer for layer in allowed if _has_integer_kernel(layer, graph)]
    choice = None
    integer: list[GraphLayer] = []
    if scheme is None:
        choice = choose_integer_layers(
            graph, supported, calibrator, rewriter, logits, has_own_data=has_own_data
        )
        integer = choice.integer
    elif scheme == W8A8.name:
        if not calibrator.batches and any(layer.op_type == "Conv" for layer in supported):
            raise UserError(
                f"--scheme {scheme} needs examples to calibrate the scales of the convolutions",
                "pass examples with --images or --inputs, or remove --scheme",
            )
        integer = supported
        rewriter.round_for_integers(integer)

    others = [layer for layer in allowed if layer not in integer and not is_embedding(layer)]
    if scheme == W8A8.name:
        reasons |= dict.fromkeys(others, REASON_NO_KERNEL)
    else:
        sizes = {layer: _describe_size(layer) for layer in others}
        num_weights = sum(math.prod(layer.shape) for layer in allowed)
        reasons |= dict.fromkeys(select_unquantized(sizes, num_weights), REASON_SMALL)
    quantized = [layer for layer, reason in reasons.items() if not reason]
    if not quantized:
        raise UserError(
            "no layer is left to quantize",
            "exclude fewer layers with --keep"
            if REASON_KEPT in reasons.values()
            else "use the float32 model",
        )
    return LayerPlan(
        quantized=quantized,
        integer=integer,
        supported=supported,
        choice=choice.describe(others) if choice else None,
        float_layers=_group_float_layers(reasons, graph.used_layers),
    )


def _group_float_layers(
    reasons: Mapping[GraphLayer, str], used_layers: Sequence[str]
) -> dict[str, list[str]]:
    """Return the names of the layers with float32 weights, by the reason."""
    found = {name for layer in reasons for name in layer.names}
    pairs = [(reason, name) for layer, reason in reasons.items() if reason for name in layer.names]
    pairs += [(REASON_UNSUPPORTED, name) for name in used_layers if name not in found]
    groups: dict[str, list[str]] = {}
    for reason, name in dict.fromkeys(pairs):
        groups.setdefault(reason, []).append(name)
    return groups


def _describe_size(layer: GraphLayer) -> LayerSize:
    is_grouped = layer.nodes[0].attributes.get_int("group", 1) > 1
    return LayerSize(math.prod(layer.shape), is_depthwise=is_grouped and layer.shape[1] == 1)


def _has_integer_kernel(layer: GraphLayer, graph: FloatGraph) -> bool:
    def is_supported(node: ir.Node) -> bool:
        if node.graph is not graph.model.graph:  # in the body of a loop or a condition
            return False
        if node.op_type == "MatMul":
            return (
                len(layer.shape) == 2
                and node.inputs[1] is layer.weight
                and get_constant(node.inputs[0]) is None
            )
        # An integer convolution needs a constant bias.
        return node.op_type == "Conv" and all(
            value is None or value.is_initializer() for value in node.inputs[2:]
        )

    return all(map(is_supported, layer.nodes))
