"""Quantize a float32 graph, and serialize the result."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

import onnx_ir as ir

from mlscale.core.errors import UserError, WorkFailed, summarize_error
from mlscale.quant.quantize.onnx.calibration import Calibrator
from mlscale.quant.quantize.onnx.graph import FloatGraph, get_input
from mlscale.quant.quantize.onnx.plan import find_float_reason, plan_layers
from mlscale.quant.quantize.onnx.rewrite import GraphRewriter
from mlscale.quant.quantize.onnx.session import SessionError, list_dequantized_weights
from mlscale.quant.quantize.onnx.tokens.passes import TokenPasses, skip_unused_tokens
from mlscale.quant.quantize.rows import SchemeChoiceTable
from mlscale.quant.runtime.convert import QuantizedLayerInfo
from mlscale.quant.schemes.declarations import W8, W8A8

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

MAX_FILE_BYTES = 2**31 - 2**24
"""The limit of a Protocol Buffers message, minus room for the nodes."""


class QuantizedGraph(NamedTuple):
    """The contents of the ONNX file, and what became of the layers.

    Attributes:
        content: The serialized model.
        records: The layers with int8 weights.
        schemes: The scheme of each of them, by the name of its record.
        isolate: Given the names of layers and a part of the float32 graph with all of their calls,
            returns a copy in which only those layers are quantized, as they are here.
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
    isolate: Callable[[set[str], FloatGraph], ir.Model]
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
    on_progress: Callable[[int, int | None, str], None] = lambda done, total, text: None,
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
    exclusions = {layer: find_float_reason(layer, kept, routers) for layer in layers}
    num_allowed = sum(not reason for reason in exclusions.values())

    def report(description: str) -> None:
        # The calibration before the first layer serves many, and would inflate the remaining time.
        num_done = len(rewriter.records)
        on_progress(num_done, num_allowed if num_done else None, description)

    calibrator = Calibrator(graph.model, batches, report)
    rewriter = GraphRewriter(graph, layers, calibrator, lambda layer: report(layer.names[0]))
    plan = plan_layers(
        graph,
        exclusions,
        calibrator,
        rewriter,
        scheme=scheme,
        logits=logits,
        has_own_data=has_own_data,
    )
    quantized, integer = plan.quantized, plan.integer
    weight_only = [layer for layer in quantized if layer not in integer]
    rewriter.round_weights(weight_only, calibrated=plan.supported)

    def isolate(names: set[str], part: FloatGraph) -> ir.Model:
        return rewriter.write(
            [layer for layer in integer if names.intersection(layer.names)],
            [layer for layer in weight_only if names.intersection(layer.names)],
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
        choice=plan.choice,
        float_layers=plan.float_layers,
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


def prevent_layer_norm_fusion(graph: ir.Graph) -> None:
    """Write each addition before a layer norm as the equivalent `Sum`.

    ONNX Runtime fuses an `Add` into `SkipLayerNormalization`, which in version 1.32 takes several
    times as long on a CPU as the two operators.
    """
    for node in graph:
        producer = get_input(node, 0).producer() if node.op_type == "LayerNormalization" else None
        if producer is not None and producer.op_type == "Add":
            producer.op_type = "Sum"
