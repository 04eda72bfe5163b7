"""Choose a scheme for each layer of a float32 graph, and serialize the quantized graph."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import onnx_ir as ir

from mlscale.core.errors import UserError, WorkFailed, summarize_error
from mlscale.quant.quantize.onnx.calibration import Calibrator
from mlscale.quant.quantize.onnx.choice import choose_integer_layers
from mlscale.quant.quantize.onnx.graph import FloatGraph, GraphLayer, get_constant, get_input
from mlscale.quant.quantize.onnx.rewrite import GraphRewriter
from mlscale.quant.quantize.onnx.session import SessionError, list_dequantized_weights
from mlscale.quant.quantize.onnx.tokens.passes import TokenPasses, skip_unused_tokens
from mlscale.quant.quantize.onnx.weight_only import is_embedding
from mlscale.quant.quantize.rows import SchemeChoiceTable
from mlscale.quant.runtime.convert import QuantizedLayerInfo
from mlscale.quant.schemes.declarations import W8, W8A8
from mlscale.quant.schemes.weight_only import REASON_SMALL, LayerSize, select_unquantized

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

MAX_FILE_BYTES = 2**31 - 2**24
"""The limit of a Protocol Buffers message, minus room for the nodes."""
REASON_KEPT = "kept"
REASON_ROUTER = "MoE routers"
REASON_NO_KERNEL = "no integer kernel"
REASON_UNSUPPORTED = "unsupported operator"


class QuantizedGraph(NamedTuple):
    """The contents of the ONNX file, and what became of the layers.

    Attributes:
        content: The serialized model.
        records: The layers with int8 weights.
        schemes: The scheme of each of them, by the name of its record.
        isolate: Given a layer's name and a part of the float32 graph with all of its calls, returns
            a copy in which only that layer is quantized, as it is here.
        choice: Why layers have no integer activations; None if a scheme was requested.
        float_layers: The names of the layers with float32 weights, by the reason.
        unfused: Layers with integer activations for which this ONNX Runtime has no integer kernel.
        num_weight_bytes: The size of all initializers.
        has_static_scales: Whether any convolution has integer activations.
        token_passes: Whether the graph skips padding, and all but the first token, or why not.
    """

    content: bytes
    records: list[QuantizedLayerInfo]
    schemes: dict[str, str]
    isolate: Callable[[str, FloatGraph], ir.Model]
    choice: SchemeChoiceTable | None
    float_layers: dict[str, list[str]]
    unfused: list[str]
    num_weight_bytes: int
    has_static_scales: bool
    token_passes: TokenPasses


def quantize_graph(
    graph: FloatGraph,
    batches: Sequence[Feeds],
    *,
    scheme: str | None = None,
    has_own_data: bool = True,
    logits: Collection[str] = (),
    kept: Collection[str] = (),
    routers: Collection[str] = (),
    num_read_positions: int | None = None,
    on_progress: Callable[[int, int, str], None] = lambda done, total, description: None,
) -> QuantizedGraph:
    """Quantize a copy of a graph.

    Args:
        graph: The float32 graph.
        batches: The calibration inputs. Without any, weights are rounded to nearest.
        scheme: "w8" or "w8a8". By default, a layer gets integer activations if they are faster
            and accurate enough.
        has_own_data: Whether the batches are the user's. By default, only those set static scales.
        logits: The outputs whose last axis has the logits of mutually exclusive classes.
        kept: The layers that the user keeps in floating point.
        routers: The MoE routers, which stay in floating point too.
        num_read_positions: See `skip_unused_tokens`.
        on_progress: Receives the numbers of finished and of all layers, and the current step.

    Raises:
        UserError: No layer can be quantized, or the model is too large for one file.
        WorkFailed: The model's activations are not finite.
    """
    layers = graph.find_layers()
    reasons = {layer: _find_float_reason(layer, kept, routers) for layer in layers}
    allowed = [layer for layer in layers if not reasons[layer]]
    supported = [layer for layer in allowed if _has_integer_kernel(layer, graph)]

    def report(description: str) -> None:
        on_progress(len(rewriter.records), len(allowed), description)

    calibrator = Calibrator(graph.model, batches, report)
    rewriter = GraphRewriter(graph, layers, calibrator, lambda layer: report(layer.names[0]))
    choice = None
    integer: list[GraphLayer] = []
    if scheme is None:
        choice = choose_integer_layers(
            graph, supported, calibrator, rewriter, logits, has_own_data=has_own_data
        )
        integer = choice.integer
    elif scheme == W8A8.name:
        if not batches and any(layer.op_type == "Conv" for layer in supported):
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
    quantized = [layer for layer in layers if not reasons[layer]]
    if not quantized:
        raise UserError(
            "no layer is left to quantize",
            "exclude fewer layers with --keep" if kept else "use the float32 model",
        )
    weight_only = [layer for layer in quantized if layer not in integer]
    rewriter.round_weights(weight_only, calibrated=supported)

    def isolate(name: str, part: FloatGraph) -> ir.Model:
        return rewriter.write(
            [layer for layer in integer if name in layer.names],
            [layer for layer in weight_only if name in layer.names],
            part,
        ).model

    model, layer_names = rewriter.write(integer, weight_only)
    prevent_layer_norm_fusion(model.graph)
    report("verifying the graph")
    model, token_passes = skip_unused_tokens(model, batches, num_read_positions)
    content, num_bytes, dequantized = _serialize(model)
    return QuantizedGraph(
        content=content,
        records=[rewriter.records[layer] for layer in quantized],
        schemes={
            rewriter.records[layer].name: W8A8.name if layer in integer else W8.name
            for layer in quantized
        },
        isolate=isolate,
        choice=choice.describe(others) if choice else None,
        float_layers=_group_float_layers(reasons, graph.used_layers),
        unfused=[name for codes, name in layer_names.items() if codes in dequantized],
        num_weight_bytes=num_bytes,
        has_static_scales=any(layer.op_type == "Conv" for layer in integer),
        token_passes=token_passes,
    )


def _serialize(model: ir.Model) -> tuple[bytes, int, set[str]]:
    """Return the file, the size of its initializers, and those that no integer kernel takes."""
    initializers = model.graph.initializers.values()
    num_bytes = sum(value.const_value.nbytes for value in initializers if value.const_value)
    if num_bytes > MAX_FILE_BYTES:
        raise UserError(
            f"the quantized model takes {num_bytes / 1e9:.1f} GB, but an ONNX file holds 2 GiB",
            "omit --format onnx",
        )
    content = ir.to_proto(model).SerializeToString()
    try:
        return content, num_bytes, list_dequantized_weights(content)
    except SessionError as error:
        raise WorkFailed(
            f"ONNX Runtime cannot load the quantized graph: {summarize_error(error)}",
            "exclude layers with --keep, or omit --format onnx",
        ) from None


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


def prevent_layer_norm_fusion(graph: ir.Graph) -> None:
    """Write each addition before a layer norm as the equivalent `Sum`.

    ONNX Runtime fuses an `Add` into `SkipLayerNormalization`, which in version 1.32 takes several
    times as long on a CPU as the two operators.
    """
    for node in graph:
        producer = get_input(node, 0).producer() if node.op_type == "LayerNormalization" else None
        if producer is not None and producer.op_type == "Add":
            producer.op_type = "Sum"


def _find_float_reason(layer: GraphLayer, kept: Collection[str], routers: Collection[str]) -> str:
    """Return why a layer stays in floating point under every scheme, or ""."""
    if any(name in kept for name in layer.names):
        return REASON_KEPT
    return REASON_ROUTER if any(name in routers for name in layer.names) else ""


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
