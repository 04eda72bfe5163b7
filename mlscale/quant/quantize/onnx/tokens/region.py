"""Run some operators that treat each token alone on other tokens than those of the whole batch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence

import numpy as np
import onnx_ir as ir

from mlscale.quant.quantize.onnx.graph import GraphEditor
from mlscale.quant.quantize.onnx.tokens.layout import TokenForm, TokenLayout

LAST_INDEX = 2**31


def grow_backward(
    graph: ir.Graph, layout: TokenLayout, readers: Collection[ir.Node]
) -> set[ir.Node]:
    """Return some nodes, and the per-token operators whose results lead only to them."""
    region = set(readers)
    for node in reversed(graph):
        if node in layout.operands and not any(x.is_graph_output() for x in node.outputs):
            users = [user for x in node.outputs for user in x.consumers() if not _is_shape(user)]
            if users and region.issuperset(users):
                region.add(node)
    return region


def _is_shape(node: ir.Node) -> bool:
    return node.op_type == "Shape" and not node.domain


class RegionRewriter(ABC):
    """Copies operators, and gives the copies a selection of the tokens.

    Attributes:
        token_axes: The sizes of the first two axes of a selection, as `Reshape` takes them.
    """

    token_axes: tuple[int, int]

    def __init__(self, editor: GraphEditor, layout: TokenLayout) -> None:
        self.editor = editor
        self.layout = layout
        self._selected: dict[ir.Value, ir.Value] = {}
        self._shapes: dict[TokenForm, ir.Value] = {}

    @abstractmethod
    def select(self, value: ir.Value) -> ir.Value:
        """Return the selected tokens of a value from outside the region."""

    @abstractmethod
    def get_token_shape(self, value: ir.Value) -> ir.Value:
        """Return the sizes of a value's token axes, without computing the value."""

    def integers(self, values: int | Sequence[int]) -> ir.Value:
        """Return an int64 constant."""
        return self.editor.shared_constant(np.array(values, np.int64))

    def get_selected(self, value: ir.Value) -> ir.Value:
        """Return the selected tokens of any value that has a row for each token."""
        if value not in self._selected:
            self._selected[value] = self.select(value)
        return self._selected[value]

    def copy_nodes(self, nodes: Sequence[ir.Node]) -> None:
        """Copy sorted nodes. No `Shape` needs the originals afterward."""
        outputs = [x for node in nodes for x in node.outputs if x in self.layout.forms]
        for node in nodes:
            copies = self.editor.copy(node, self._list_inputs(node))
            self._selected.update(zip(node.outputs, copies, strict=True))
        for value in outputs:
            for user in value.consumers():
                if _is_shape(user) and user.graph is self.editor.graph:
                    self.editor.replace(user.outputs[0], self._rebuild_shape(user, value))

    def _list_inputs(self, node: ir.Node) -> list[ir.Value | None]:
        operands = self.layout.operands[node]
        inputs = [self.get_selected(x) if x and x in operands else x for x in node.inputs]
        if node.op_type == "Reshape":
            form = self.layout.forms[node.outputs[0]]
            inputs[1] = self.integers(
                [*((-1,) if form.is_flat else self.token_axes), *form.features]
            )
        elif node.op_type in ("Expand", "ConstantOfShape"):
            # With one `Shape` for all, ONNX Runtime computes equal results only once.
            form = self.layout.forms[operands[0]]
            if form not in self._shapes:
                self._shapes[form] = self.editor.op("Shape", self.get_selected(operands[0]))
            inputs[-1] = self._shapes[form]
        return inputs

    def _rebuild_shape(self, node: ir.Node, value: ir.Value) -> ir.Value:
        op = self.editor.op
        features = self.integers(self.layout.forms[value].features)
        shape = op("Concat", self.get_token_shape(value), features, axis=0)
        if not node.attributes:
            return shape
        start, end = node.attributes.get_int("start", 0), node.attributes.get_int("end", LAST_INDEX)
        return op("Slice", shape, self.integers([start]), self.integers([end]))
