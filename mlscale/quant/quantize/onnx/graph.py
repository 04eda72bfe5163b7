"""Find the layers of an exported graph under their names in the module, and edit the graph.

A layer's weight reaches its operator through transposes, slices or weight norm. These are evaluated
before the graph is optimized, while the parameters still have their names.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import onnx_ir as ir
import torch
from numpy.typing import NDArray
from onnx.reference import ReferenceEvaluator
from onnx_ir.passes.common import (
    ClearMetadataAndDocStringPass,
    RemoveUnusedNodesPass,
    ShapeInferencePass,
)
from onnxscript import optimizer
from torch import Tensor, nn

from mlscale.quant.quantize.onnx.interface import ModuleInterface
from mlscale.quant.quantize.onnx.optimize import optimize_graph
from mlscale.quant.quantize.onnx.support import name_layers

WEIGHT_INPUTS = {
    "MatMul": (0, 1),
    "Gemm": (0, 1),
    "Einsum": (0, 1),
    "Conv": (1,),
    "ConvTranspose": (1,),
    "Gather": (0,),
    "LSTM": (1, 2),
    "GRU": (1, 2),
    "RNN": (1, 2),
}
"""The inputs of each operator that can be a layer's weight."""
RECURRENT_OPERATORS = ("LSTM", "GRU", "RNN")
type LayerNamer = Callable[[Iterable[str], ir.Node], tuple[str, ...]]
"""Names a node's layer, given the initializers behind its weight; () if it is not a layer."""


@dataclass(frozen=True, slots=True, eq=False)
class GraphLayer:
    """A weight, and the operators of one type that use it; several if the layer is shared.

    Args:
        names: The layers of the module that it belongs to, e.g. q, k and v for one matrix.
        weight: The initializer.
        nodes: The operators.
    """

    names: tuple[str, ...]
    weight: ir.Value
    nodes: list[ir.Node] = field(default_factory=list)

    @property
    def op_type(self) -> str:
        """The type of the operators."""
        return self.nodes[0].op_type

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the weight."""
        return get_shape(self.weight)


@dataclass(frozen=True, slots=True)
class FloatGraph:
    """An optimized float32 graph.

    Args:
        model: The graph, in which each `Gemm` is a `MatMul` and an `Add`.
        layer_names: The names in the module, by the name of a weight's initializer.
        used_layers: All layers of the module whose weights the graph reads. `find_layers` misses
            those that are first combined with an input, or that another operator takes.
    """

    model: ir.Model
    layer_names: Mapping[str, tuple[str, ...]]
    used_layers: tuple[str, ...]

    def find_layers(self) -> list[GraphLayer]:
        """Return the layers in the order of their first use."""
        layers: dict[tuple[str, ir.Value], GraphLayer] = {}
        for node in self.model.graph.all_nodes():
            for value in _list_weight_inputs(node).values():
                if names := self.layer_names.get(str(value.name)):
                    layer = layers.setdefault((node.op_type, value), GraphLayer(names, value))
                    layer.nodes.append(node)
        return list(layers.values())


class GraphEditor:
    """Appends nodes and initializers to a graph. `finish` sorts the nodes."""

    def __init__(self, model: ir.Model) -> None:
        self.model = model
        self.graph = model.graph
        self._names = set(ir.convenience.create_value_mapping(self.graph))
        self._names.update(str(node.name) for node in self.graph.all_nodes())
        self._counter = itertools.count()
        self._shared: dict[tuple[object, ...], ir.Value] = {}

    def constant(self, values: Any, name: str = "constant") -> ir.Value:
        """Add an initializer from an array, a tensor or a NumPy scalar."""
        name = self._make_name(name)
        array = values.numpy() if isinstance(values, Tensor) else np.asarray(values)
        value = ir.val(name, const_value=ir.tensor(array, name=name))
        self.graph.register_initializer(value)
        return value

    def shared_constant(self, values: NDArray[Any] | np.generic) -> ir.Value:
        """Return the same initializer for all equal small arrays."""
        key = (values.dtype, values.shape, values.tobytes())
        if key not in self._shared:
            self._shared[key] = self.constant(values)
        return self._shared[key]

    def op(self, op_type: str, *inputs: ir.Value, **attributes: Any) -> ir.Value:
        """Add a node, and return its output."""
        name = self._make_name(op_type)
        node = ir.node(op_type, inputs, attributes, name=name)
        node.outputs[0].name = name
        self.graph.append(node)
        return node.outputs[0]

    def copy(self, node: ir.Node, inputs: Sequence[ir.Value | None]) -> Sequence[ir.Value]:
        """Add a node like another one but with other inputs, and return its outputs."""
        name = self._make_name(str(node.name or node.op_type))
        attributes = list(node.attributes.values())
        copy = ir.Node(
            node.domain, node.op_type, inputs, attributes, num_outputs=len(node.outputs), name=name
        )
        for output in copy.outputs:
            output.name = self._make_name(node.op_type)
        self.graph.append(copy)
        return copy.outputs

    def replace(self, old: ir.Value, new: ir.Value) -> None:
        """Make all users of a value read another one, which takes its name, type and shape."""
        name = old.name
        old.name = self._make_name("replaced")
        new.name, new.type, new.shape = name, old.type, old.shape
        ir.convenience.replace_all_uses_with(old, new, replace_graph_outputs=True)

    def finish(self) -> None:
        """Sort the nodes, and remove the unused ones and their initializers."""
        self.graph.sort()
        RemoveUnusedNodesPass()(self.model)

    def _make_name(self, name: str) -> str:
        unique = name
        while unique in self._names:
            unique = f"{name}_{next(self._counter)}"
        self._names.add(unique)
        return unique


def get_input(node: ir.Node, index: int) -> ir.Value:
    """Return a required input of a node."""
    value = node.inputs[index]
    assert value is not None  # noqa: S101 - only optional inputs are None
    return value


def get_shape(initializer: ir.Value) -> tuple[int, ...]:
    """Return the shape of an initializer."""
    assert initializer.const_value is not None  # noqa: S101 - for the type checker
    return tuple(initializer.const_value.shape.numpy())


def get_constant(value: ir.Value | None) -> Tensor | None:
    """Return a copy of an initializer or a constant, or None for any other value."""
    tensor = None if value is None else ir.convenience.get_const_tensor(value)
    return None if tensor is None else torch.from_numpy(np.array(tensor.numpy()))


def read_weight(layer: GraphLayer) -> Tensor:
    """Return a copy of a layer's weight, in the layout of its operator."""
    weight = get_constant(layer.weight)
    assert weight is not None  # noqa: S101 - it is an initializer
    return weight


def get_only_consumer(value: ir.Value) -> ir.Node | None:
    """Return the node that uses a value, if nothing else does."""
    uses = list(value.uses())
    is_private = len(uses) == 1 and not value.is_graph_output()
    return uses[0].node if is_private and uses[0].node.graph is value.graph else None


def simplify_graph(model: ir.Model, interface: ModuleInterface) -> FloatGraph:
    """Simplify an exported graph, and name its layers as the module does."""
    optimizer.inline(model)
    names = _ModuleNames(interface)
    used_layers = names.list_used_layers(model.graph)
    layer_names = isolate_weights(
        model, lambda sources, node: names.find(sources, is_table=node.op_type == "Gather")
    )
    # The exporter's stack traces have the paths of the user's files.
    ClearMetadataAndDocStringPass()(model)
    for value in ir.convenience.create_value_mapping(model.graph).values():
        value.metadata_props.clear()
    return FloatGraph(model, layer_names, used_layers)


def isolate_weights(model: ir.Model, name_layer: LayerNamer) -> dict[str, tuple[str, ...]]:
    """Give each layer a constant weight, fold batch norms and constants, and split each `Gemm`.

    Returns:
        The `layer_names` of a `FloatGraph`.
    """
    if any(node.op_type in RECURRENT_OPERATORS for node in model.graph.all_nodes()):
        # torch.onnx.export slices the gates by the shape of the state, which depends on the batch.
        ShapeInferencePass(check_type=False, strict_mode=False, data_prop=True)(model)
        optimizer.fold_constants(model, onnx_shape_inference=True, should_fold=_fold_only_shapes)
    editor = GraphEditor(model)
    folder = _WeightFolder(editor, name_layer)
    for node in list(model.graph.all_nodes()):
        for index, value in _list_weight_inputs(node).items():
            node.replace_input_with(index, folder.fold(value, node))
    editor.finish()
    optimize_graph(model)
    editor = GraphEditor(model)
    layer_names = folder.layer_names
    for node in list(model.graph):
        if node.op_type == "Gemm" and get_input(node, 1).name in layer_names:
            _split_gemm(editor, node, layer_names)
    editor.finish()
    return layer_names


def _fold_only_shapes(node: ir.Node) -> bool | None:
    """Refuse to fold a weight, which would lose its name. None leaves the choice to onnxscript."""
    tensors = (value.const_value for value in node.inputs if value is not None)
    return None if all(x is not None and x.dtype.is_integer() for x in tensors) else False


def _list_weight_inputs(node: ir.Node) -> dict[int, ir.Value]:
    indices = WEIGHT_INPUTS.get(node.op_type, ()) if node.domain == "" else ()
    return {index: value for index, value in enumerate(node.inputs) if value and index in indices}


def _split_gemm(editor: GraphEditor, node: ir.Node, names: dict[str, tuple[str, ...]]) -> None:
    """Rewrite alpha * A @ B + beta * C, so that all linear layers have one form."""
    attributes = node.attributes
    x, weight = get_input(node, 0), get_input(node, 1)
    if attributes.get_int("transA", 0):
        x = editor.op("Transpose", x)
    if attributes.get_int("transB", 0):
        name = f"{weight.name}.T"
        if name not in names and (w_OI := get_constant(weight)) is not None:
            editor.constant(w_OI.T.contiguous(), name)
            names[name] = names[str(weight.name)]
        weight = editor.graph.initializers[name]

    def scale(value: ir.Value, attribute: str) -> ir.Value:
        factor = attributes.get_float(attribute, 1.0)
        return (
            value if factor == 1 else editor.op("Mul", value, editor.constant(np.float32(factor)))
        )

    y = scale(editor.op("MatMul", x, weight), "alpha")
    if len(node.inputs) > 2 and node.inputs[2] is not None:
        y = editor.op("Add", y, scale(node.inputs[2], "beta"))
    editor.replace(node.outputs[0], y)


class _ModuleNames:
    """Finds the layers of a module to which some initializers of its graph belong."""

    def __init__(self, interface: ModuleInterface) -> None:
        self._parameters = dict(interface.named_parameters(remove_duplicate=False))
        self._names = name_layers(interface.model)
        self._tables = {
            name
            for name, module in interface.model.named_modules(remove_duplicate=False)
            if isinstance(module, nn.Embedding | nn.EmbeddingBag)
        }

    def list_used_layers(self, graph: ir.Graph) -> tuple[str, ...]:
        """Return a name for each weight that the graph reads, except e.g. a ViT's class token."""
        sources = (name for name, value in graph.initializers.items() if value.uses())
        names = (name for source in sources for name in self.find([source], is_table=False)[:1])
        return tuple(
            name for name in names if f"model.{name}" not in self._parameters or "weight" in name
        )

    def find(self, sources: Iterable[str], *, is_table: bool) -> tuple[str, ...]:
        parameters = map(self._parameters.get, sources)
        names = [name for param in parameters for name in self._names.get(id(param), ())]
        # An output head can be tied to an embedding, and `Gather` also indexes other tensors.
        matching = [name for name in names if (name in self._tables) == is_table]
        return tuple(dict.fromkeys(matching if is_table else matching or names))


class _WeightFolder:
    """Replaces the values that depend only on parameters and constants with initializers."""

    def __init__(self, editor: GraphEditor, name_layer: LayerNamer) -> None:
        self._editor = editor
        self._name_layer = name_layer
        self._folded: dict[tuple[Any, bool], ir.Value] = {}
        self._keys: dict[ir.Value, Any] = {}
        self._sources: dict[ir.Value, list[str]] = {}
        self.layer_names: dict[str, tuple[str, ...]] = {}
        for node in editor.graph.all_nodes():
            self._record(node)

    def fold(self, value: ir.Value, node: ir.Node) -> ir.Value:
        """Return the initializer for the weight of a node, or any other value unchanged."""
        key = self._get_key(value)
        is_table = node.op_type == "Gather"
        if key is None or not (names := self._name_layer(self._get_sources(value), node)):
            return value
        if (key, is_table) not in self._folded:
            array = np.ascontiguousarray(self._evaluate(value))
            if array.ndim < 2 or array.dtype != np.float32:
                return value
            folded = self._editor.constant(array, f"{names[0]}.weight".lstrip("."))
            self._folded[key, is_table] = folded
            self.layer_names[str(folded.name)] = names
        return self._folded[key, is_table]

    def _get_key(self, value: ir.Value) -> Any:
        """Return a key that is equal for equal computations; None if an input affects the value."""
        return value.name if value.is_initializer() else self._keys.get(value)

    def _get_sources(self, value: ir.Value) -> Iterable[str]:
        return [str(value.name)] if value.is_initializer() else self._sources[value]

    def _record(self, node: ir.Node) -> None:
        inputs = [value for value in node.inputs if value is not None]
        keys = tuple(map(self._get_key, inputs))
        has_subgraph = any(a.type == ir.AttributeType.GRAPH for a in node.attributes.values())
        if None in keys or has_subgraph or node.domain or node.op_type.startswith("Random"):
            return
        attributes = tuple(
            ir.to_proto(attribute).SerializeToString() for attribute in node.attributes.values()
        )
        sources = list(dict.fromkeys(itertools.chain(*map(self._get_sources, inputs))))
        for index, output in enumerate(node.outputs):
            self._keys[output] = (node.op_type, attributes, keys, index)
            self._sources[output] = sources

    def _evaluate(self, value: ir.Value) -> NDArray[Any]:
        node = value.producer()
        if node is None:
            assert value.const_value is not None  # noqa: S101 - an initializer
            return value.const_value.numpy()
        feeds = {str(item.name): self._evaluate(item) for item in node.inputs if item is not None}
        evaluator = ReferenceEvaluator(ir.to_proto(node), opsets=self._editor.model.opset_imports)
        outputs: Any = evaluator.run([str(value.name)], feeds)
        array: NDArray[Any] = outputs[0]
        return array
