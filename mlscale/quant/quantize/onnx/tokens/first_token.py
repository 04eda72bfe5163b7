"""Compute only the first token where nothing reads the others.

A classifier that takes `hidden_states[:, 0]` needs the other tokens only as the keys and values of
its last attention. The operators after it treat each token alone, so the selection can go first.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import onnx_ir as ir

from mlscale.quant.quantize.onnx.graph import GraphEditor, get_constant, get_input
from mlscale.quant.quantize.onnx.tokens.layout import Shapes, TokenLayout, read_integers
from mlscale.quant.quantize.onnx.tokens.region import RegionRewriter, grow_backward


def find_first_token_readers(graph: ir.Graph) -> list[ir.Node]:
    """Return the nodes that compute `x[:, 0]` or `x[:, :1]`."""
    return [node for node in graph if not node.domain and _reads_first_token(node)]


def _reads_first_token(node: ir.Node) -> bool:
    if node.op_type == "Gather" and node.attributes.get_int("axis", 0) == 1:
        indices = get_constant(node.inputs[1])
        return indices is not None and not indices.any()
    if node.op_type != "Slice":
        return False
    names = ("starts", "ends", "axes")
    settings = [read_integers(node, name, index) for index, name in enumerate(names, 1)]
    return settings == [[0], [1], [1]]


def prune_to_first_token(model: ir.Model, measured: Sequence[Shapes]) -> bool:
    """Rewrite a graph in place, and return whether a linear layer has fewer tokens to compute."""
    graph = model.graph
    is_changed = False
    for reader in find_first_token_readers(graph):
        source = reader.inputs[0]
        if source is None or str(source.name) not in measured[0]:  # pruned for another reader
            continue
        layout = TokenLayout(graph, measured, source, allows_flat=False)
        readers = [x for x in find_first_token_readers(graph) if x.inputs[0] in layout.forms]
        region = grow_backward(graph, layout, readers).difference(readers)
        if not any(map(layout.is_linear, region)):
            continue
        editor = GraphEditor(model)
        rewriter = _FirstTokenRewriter(editor, layout, region)
        rewriter.copy_nodes([node for node in graph if node in region])
        for node in readers:
            if (value := get_input(node, 0)).producer() in region:
                node.replace_input_with(0, rewriter.get_selected(value))
        editor.finish()
        is_changed = True
    return is_changed


class _FirstTokenRewriter(RegionRewriter):
    token_axes = (-1, 1)

    def __init__(
        self, editor: GraphEditor, layout: TokenLayout, region: Collection[ir.Node]
    ) -> None:
        super().__init__(editor, layout)
        self._region = region

    def select(self, value: ir.Value) -> ir.Value:
        return self.editor.op("Gather", value, self.integers([0]), axis=1)

    def get_token_shape(self, value: ir.Value) -> ir.Value:
        while (node := value.producer()) is not None and node in self._region:
            value = self.layout.operands[node][0]
        return self.editor.op("Gather", self.editor.op("Shape", value), self.integers([0, 1]))
