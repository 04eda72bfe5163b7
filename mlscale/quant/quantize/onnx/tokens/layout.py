"""Find the values that have a row for each token, and the operators that treat each row alone.

Shapes are measured on several batches, because many files have none. With the batches (2, 7) and
(3, 11), a value of the shapes (2, 7, 64) and (3, 11, 64) has 64 features for each token. Attention
scores of the shapes (2, 7, 7) and (3, 11, 11) do not qualify, as their last axis varies.

Shape letters: B examples; N positions; F any number of feature axes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import onnx_ir as ir

from mlscale.quant.quantize.onnx.graph import GraphEditor, get_constant, get_input, get_shape
from mlscale.quant.quantize.onnx.session import Session, SessionError

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

type Shapes = Mapping[str, tuple[int, ...]]
"""The shape of each value on one batch, by its name."""

ELEMENTWISE_OPERATORS = frozenset(
    {
        *("Abs", "Add", "Div", "Max", "Mean", "Min", "Mul", "Neg", "Pow", "Sub", "Sum"),
        *("Cos", "Erf", "Exp", "Log", "Reciprocal", "Round", "Sign", "Sin", "Sqrt", "Tanh"),
        *("Celu", "Elu", "Gelu", "HardSigmoid", "HardSwish", "LeakyRelu", "Mish", "PRelu"),
        *("Relu", "Selu", "Sigmoid", "Softplus", "Softsign", "Swish"),
        *("And", "Equal", "Greater", "GreaterOrEqual", "Less", "LessOrEqual", "Not", "Or"),
        *("Cast", "Clip", "Identity", "Where"),
    }
)
DEFAULT_AXES = {
    "Concat": 0,
    "LayerNormalization": -1,
    "LogSoftmax": -1,
    "RMSNormalization": -1,
    "Softmax": -1,
    "Split": 0,
}
"""The operators that work along the axis in their attribute `axis`."""


class TokenForm(NamedTuple):
    """The shape of a value: (B, N, *features), or (B * N, *features) if it is flat."""

    features: tuple[int, ...]
    is_flat: bool = False

    @property
    def num_token_axes(self) -> int:
        """The number of axes before the features."""
        return 1 if self.is_flat else 2

    @property
    def rank(self) -> int:
        """The number of all axes."""
        return self.num_token_axes + len(self.features)


def measure_shapes(model: ir.Model, batches: Iterable[Feeds]) -> list[Shapes]:
    """Return the shapes of all values, for each batch on which the graph runs.

    Raises:
        SessionError: ONNX Runtime cannot load the graph.
    """
    editor = GraphEditor(model.clone())
    graph = editor.graph
    values = [*graph.inputs, *(x for node in graph for x in node.outputs if _is_tensor(x))]
    names = {str(editor.op("Shape", value).name): str(value.name) for value in values}
    session = Session.from_graph(editor.model, list(names))
    constants = {name: get_shape(value) for name, value in graph.initializers.items()}
    measured: list[Shapes] = []
    for feeds in batches:
        with contextlib.suppress(SessionError):
            outputs = session.run(feeds)
            shapes = {name: tuple(outputs[key].tolist()) for key, name in names.items()}
            measured.append(constants | shapes)
    return measured


def _is_tensor(value: ir.Value) -> bool:
    node = value.producer()
    if node is None or not value.name or not (value.uses() or value.is_graph_output()):
        return False
    is_sequence = "Sequence" in node.op_type and node.op_type != "SequenceAt"
    return not is_sequence and isinstance(value.type, ir.TensorType | None)


def find_dependents(
    graph: ir.Graph, sources: Iterable[ir.Value], *, follows_shapes: bool = False
) -> set[ir.Value]:
    """Return some values, and all that are computed from their contents or also their shapes."""
    found = set(sources)
    for node in graph:
        if node.op_type in ("Shape", "Size") and not follows_shapes:
            continue
        inputs = list(node.inputs)
        for attribute in node.attributes.values():
            if attribute.type == ir.AttributeType.GRAPH:
                inputs += [x for inner in attribute.as_graph().all_nodes() for x in inner.inputs]
        if not found.isdisjoint(inputs):
            found.update(node.outputs)
    return found


def read_integers(node: ir.Node, attribute: str, index: int) -> list[int] | None:
    """Return a setting that is an attribute or a constant input, depending on the opset."""
    if attribute in node.attributes:
        return list(node.attributes[attribute].as_ints())
    tensor = get_constant(node.inputs[index]) if index < len(node.inputs) else None
    return None if tensor is None else tensor.flatten().tolist()


class TokenLayout:
    """The values whose first two axes have the sizes of those of a reference value.

    Args:
        graph: A graph whose nodes are sorted.
        measured: The result of `measure_shapes`. Values that it lacks are not tokens.
        reference: A value of the shape (B, N, ...).
        allows_flat: Whether to follow the tokens through a `Reshape` to (B * N, *F).

    Attributes:
        forms: The values that have a row for each token.
        operands: The operators that treat each token alone, with the tokens that they read.
    """

    def __init__(
        self, graph: ir.Graph, measured: Sequence[Shapes], reference: ir.Value, *, allows_flat: bool
    ) -> None:
        self._measured = measured
        self._sizes = [shapes[str(reference.name)][:2] for shapes in measured]
        self._variables = find_dependents(graph, graph.inputs, follows_shapes=True)
        self.forms = {x: form for x in self._variables if (form := self._match(x, is_flat=False))}
        self.operands: dict[ir.Node, list[ir.Value]] = {}
        for node in graph:
            outputs = [x for x in node.outputs if x.uses() or x.is_graph_output()]
            forms = {x: self.forms.get(x) or self._match(x, is_flat=True) for x in outputs}
            known = {x: form for x, form in forms.items() if form}
            if node.domain or not outputs or len(known) < len(outputs):
                continue
            # Only its operator shows that a flat value has its rows in the order of the tokens.
            form = known[outputs[0]]
            if (allows_flat or not form.is_flat) and (operands := self._list_operands(node, form)):
                self.operands[node] = operands
                self.forms |= known

    def is_linear(self, node: ir.Node) -> bool:
        """Return whether a node multiplies each token by a matrix."""
        return node in self.operands and node.op_type in ("MatMul", "Gemm")

    def _list_shapes(self, value: ir.Value) -> list[tuple[int, ...]]:
        name = str(value.name)
        return [shapes[name] for shapes in self._measured if name in shapes]

    def _match(self, value: ir.Value, *, is_flat: bool) -> TokenForm | None:
        features = set()
        for shape, (batch_size, length) in zip(self._list_shapes(value), self._sizes, strict=False):
            leading = (batch_size * length,) if is_flat else (batch_size, length)
            if shape[: len(leading)] != leading:
                return None
            features.add(shape[len(leading) :])
        return TokenForm(features.pop(), is_flat) if len(features) == 1 else None

    def _is_shared(self, value: ir.Value, form: TokenForm) -> bool:
        """Return whether broadcasting gives every token the same part of a value."""
        shapes = self._list_shapes(value)
        leading = (shape[: max(0, len(shape) - len(form.features))] for shape in shapes)
        return bool(shapes) and all(size == 1 for sizes in leading for size in sizes)

    def _list_operands(self, node: ir.Node, form: TokenForm) -> list[ir.Value]:
        """Return the tokens that a node reads, or nothing unless it treats each of them alone."""
        inputs = [value for value in node.inputs if value is not None]
        if node.op_type in ("Expand", "ConstantOfShape"):  # e.g. a zero point for each token
            shape = inputs[-1].producer()
            if shape is None or shape.op_type != "Shape" or shape.attributes:
                return []
            source = get_input(shape, 0)
            is_filled = all(self._is_shared(value, form) for value in inputs[:-1])
            return [source] if is_filled and self.forms.get(source) == form else []
        if node.op_type == "Reshape":
            return inputs[:1] if inputs[0] in self.forms else []
        operands = [
            value
            for value in inputs
            if value in self.forms and self.forms[value].is_flat == form.is_flat
        ]
        others = [value for value in inputs if value not in operands]
        if not operands or any(self.forms[value].rank != form.rank for value in operands):
            return []
        return operands if self._is_per_token(node, form, others) else []

    def _is_per_token(self, node: ir.Node, form: TokenForm, others: Collection[ir.Value]) -> bool:
        def are_features(axes: Sequence[int] | None) -> bool:
            return bool(axes) and all(x % form.rank >= form.num_token_axes for x in axes or ())

        op_type, attributes = node.op_type, node.attributes
        is_broadcast = all(self._is_shared(value, form) for value in others)
        if op_type in ELEMENTWISE_OPERATORS:
            return is_broadcast
        if op_type in ("MatMul", "Gemm"):
            weight = get_input(node, 1)
            return (
                are_features([-1])
                and weight not in self._variables
                and {len(shape) for shape in self._list_shapes(weight)} == {2}
                and not attributes.get_int("transA", 0)
                and all(self._is_shared(value, form) for value in others if value is not weight)
            )
        if op_type in ("QuantizeLinear", "DequantizeLinear"):
            is_per_tensor = self._is_shared(get_input(node, 1), form._replace(features=()))
            return is_per_tensor or are_features([attributes.get_int("axis", 1)])
        if op_type in DEFAULT_AXES:
            axis = attributes.get_int("axis", DEFAULT_AXES[op_type])
            return are_features([axis]) and (op_type == "Split" or is_broadcast)
        if op_type == "Slice":
            return are_features(read_integers(node, "axes", 3))
        return op_type.startswith("Reduce") and are_features(read_integers(node, "axes", 1))
