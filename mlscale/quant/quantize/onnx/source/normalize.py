"""Turn the graph of any exporter into the form that the quantizer takes, and name its layers.

A layer has the name of its node, unless that says less than the name of its weight:

    node "/fc/MatMul", weight "onnx::MatMul_12"     /fc/MatMul
    node "node_Conv_3", weight "conv1.weight"       conv1.weight (torch.onnx.export's own names)
    a node without a name of its own, weight "W"    W
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import onnx
import onnx_ir as ir
from onnx_ir.passes import common as passes
from onnxscript import optimizer, version_converter
from onnxscript.rewriter import pattern, rewrite

from mlscale.quant.quantize.onnx.graph import FloatGraph, get_shape, isolate_weights
from mlscale.quant.quantize.onnx.trace import OPSET_VERSION

MIN_IR_VERSION = 10
"""That of `OPSET_VERSION`."""
MIN_TABLE_WIDTH = 16
"""A narrower table is no embedding. A detector looks up its anchor boxes in one."""
UNCONVERTED_PREFIX = "unconverted."


def normalize_graph(model: ir.Model) -> tuple[FloatGraph, dict[str, list[str]]]:
    """Convert a model in place. Also return the layers of each of its nodes and weights."""
    model.graph.sort()
    names = [node.name for node in model.graph.all_nodes() if node.name]
    optimizer.inline(model)
    _freeze_weights(model)
    signature = [(x.name, x.type, x.shape and x.shape.copy()) for x in _list_interface(model)]
    graph_fields = (model.graph.name, model.graph.doc_string, dict(model.graph.metadata_props))
    _forget_shapes(model.graph)
    _convert_opset(model)
    passes.LiftConstantsToInitializersPass(lift_all_constants=True, size_limit=0)(model)
    passes.NameFixPass()(model)
    namer = _LayerNames(model, names)
    layer_names = isolate_weights(model, namer)
    rewrite(model, [pattern.RewriteRule(_match_layer_norm, _make_layer_norm, _is_layer_norm)])
    for value, fields in zip(_list_interface(model), signature, strict=True):
        value.name, value.type, value.shape = fields
    model.graph.name, model.graph.doc_string, metadata = graph_fields
    model.graph.metadata_props.update(metadata)
    # Operators of other domains, such as ONNX Runtime's fused Attention, have weights too.
    fused = [
        name
        for node in model.graph.all_nodes()
        if node.domain
        for name in namer([str(value.name) for value in node.inputs if value is not None], node)
    ]
    return FloatGraph(model, layer_names, tuple(fused)), namer.aliases


def _list_interface(model: ir.Model) -> list[ir.Value]:
    return [*model.graph.inputs, *model.graph.outputs]


def _freeze_weights(model: ir.Model) -> None:
    """Remove the initializers from the inputs, unless they are only defaults such as thresholds."""
    defaults = [value for value in model.graph.inputs if value.is_initializer()]
    if model.ir_version < 4 or any(len(get_shape(value)) > 1 for value in defaults):
        constants = set(defaults)
        inputs = [value for value in model.graph.inputs if value not in constants]
        model.graph.inputs.clear()
        model.graph.inputs.extend(inputs)


def _forget_shapes(graph: ir.Graph) -> None:
    """Keep only the sizes of the inputs. The others are stale if an axis was made dynamic later."""
    for node in graph:
        for value in node.outputs:
            value.shape = None
    for value in graph.inputs:
        if value.shape is not None:  # some exporters write -1 for a dynamic axis
            value.shape = ir.Shape([None if x == -1 else x for x in value.shape])


def _convert_opset(model: ir.Model) -> None:
    version = model.opset_imports.setdefault("", OPSET_VERSION)
    model.ir_version = max(model.ir_version, MIN_IR_VERSION)
    if version >= OPSET_VERSION:
        return
    # The converter fails on ONNX Runtime's additions, such as LayerNormalization before opset 17,
    # and onnx_ir on the type that the converter infers for ZipMap.
    for node in model.graph.all_nodes():
        if node.op_type == "ZipMap" or not (node.domain or onnx.defs.has(node.op_type, version)):
            node.domain = UNCONVERTED_PREFIX + node.domain
            model.opset_imports[node.domain] = 1
    imports = dict(model.opset_imports)
    version_converter.convert_version(model, OPSET_VERSION, fallback=True)
    if model.opset_imports.setdefault("", OPSET_VERSION) != OPSET_VERSION:
        raise ValueError(f"onnx cannot convert it from opset {version} to {OPSET_VERSION}")
    for node in model.graph.all_nodes():
        if node.domain.startswith(UNCONVERTED_PREFIX):
            model.opset_imports.pop(node.domain, None)
            node.domain = node.domain.removeprefix(UNCONVERTED_PREFIX)
            model.opset_imports.setdefault(node.domain, imports[node.domain])


class _LayerNames:
    """A `LayerNamer` for the graph of a file, given the names that its nodes had in the file.

    Attributes:
        aliases: The layers that each node and each weight belongs to, if any.
    """

    def __init__(self, model: ir.Model, node_names: Sequence[str]) -> None:
        self._counts = Counter(node_names)
        tensors = {
            name: value.const_value
            for graph in model.graphs()
            for name, value in graph.initializers.items()
            if value.const_value is not None
        }
        self._shapes = {
            name: tensor.shape.numpy()
            for name, tensor in tensors.items()
            if len(tensor.shape) > 1 and tensor.dtype.is_floating_point()
        }
        self._layers: dict[tuple[str, bool], str] = {}
        self.aliases: dict[str, list[str]] = {name: [] for name in (*node_names, *tensors)}

    def __call__(self, sources: Iterable[str], node: ir.Node) -> tuple[str, ...]:
        weights = [name for name in sources if name in self._shapes]
        weight = max(weights, key=lambda name: math.prod(self._shapes[name]), default=None)
        is_table = node.op_type == "Gather"
        if weight is None or (is_table and self._shapes[weight][-1] < MIN_TABLE_WIDTH):
            return ()
        name = str(node.name)
        is_generated = name.startswith("node_") and "." in weight
        is_named = self._counts[name] == 1 and not is_generated
        # An output head can be tied to an embedding.
        layer = self._layers.setdefault((weight, is_table), name if is_named else weight)
        for alias in (name, *weights):
            if alias in self.aliases:
                self.aliases[alias].append(layer)
        return (layer,)


def _match_layer_norm(op: Any, x: Any, epsilon: Any, scale: Any, bias: Any) -> Any:
    """The form before opset 17. Later passes need the single operator."""
    deviation = op.Sub(x, op.ReduceMean(x, [-1], _outputs=["mean"]))
    two = pattern.Constant(2, rel_tol=0, abs_tol=0)
    variance = op.ReduceMean(op.Pow(deviation, two), [-1], _outputs=["variance"])
    return op.Add(op.Mul(op.Div(deviation, op.Sqrt(op.Add(variance, epsilon))), scale), bias)


def _is_layer_norm(
    _context: Any, epsilon: Any, scale: Any, bias: Any, mean: Any, variance: Any, **_: Any
) -> bool:
    if any(value.const_value is None for value in (epsilon, scale, bias)):
        return False
    shape = get_shape(scale)
    is_per_feature = len(shape) == 1 and shape[0] > 1 and get_shape(bias) == shape
    keeps_axis = all(x.producer().attributes.get_int("keepdims", 1) for x in (mean, variance))
    return is_per_feature and keeps_axis and not get_shape(epsilon)


def _make_layer_norm(op: Any, x: Any, epsilon: Any, scale: Any, bias: Any, **_: Any) -> Any:
    return op.LayerNormalization(x, scale, bias, epsilon=float(epsilon.const_value.numpy()))
