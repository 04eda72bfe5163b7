"""Run the linear layers, and the per-token operators around them, without the padding.

They get the computed tokens of all rows as one sequence (1, T, *F). All other operators, such as
those of attention, still get (B, N, *F), in which a skipped position repeats the token before it.
That is harmless only if the model masks these positions, which `passes.py` verifies.

The mask [[1, 1, 0], [1, 0, 0]] gives the positions [[0, 1, 3]], and the sources
[[0, 1, 1], [2, 2, 2]].

Shape letters: B examples; N positions; T computed tokens; H heads; F any number of feature axes.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import onnx_ir as ir
import torch
from torch import Tensor

from mlscale.quant.quantize.onnx.graph import GraphEditor, get_input
from mlscale.quant.quantize.onnx.tokens.inputs import MASK_INPUT, get_mask_input
from mlscale.quant.quantize.onnx.tokens.layout import Shapes, TokenLayout, find_dependents
from mlscale.quant.quantize.onnx.tokens.region import RegionRewriter, grow_backward

if TYPE_CHECKING:
    from mlscale.quant.quantize.onnx.session import Feeds

SOURCES_INPUT = "mlscale_sources"
SWAPPED_HEADS = [0, 2, 1, 3]
"""The permutation between (B, N, H, F) and (B, H, N, F)."""
TRANSPOSED_KEYS = [0, 2, 3, 1]


class ComputedPositions(NamedTuple):
    """The masked positions that are computed anyway.

    A row of only padding always is, because its attention then reads every position.

    Attributes:
        num_first: The number of positions at the start of each row; at least 1.
        has_last: Whether the last position of each row is computed.
        has_left_padded_rows: Whether a row that starts with padding is computed in full.
    """

    num_first: int
    has_last: bool
    has_left_padded_rows: bool

    def compute(self, mask_BN: Tensor) -> Tensor:
        """Return whether each position is computed."""
        is_real_BN = mask_BN != 0
        is_sparse_B = is_real_BN[:, 0] if self.has_left_padded_rows else is_real_BN.any(dim=1)
        is_computed_BN = is_real_BN | ~is_sparse_B[:, None]
        is_computed_BN[:, : self.num_first] = True
        is_computed_BN[:, -1] |= self.has_last
        return is_computed_BN

    def build(self, editor: GraphEditor, mask: ir.Value) -> ir.Value:
        """Add the operators that do the same as `compute`."""
        op = editor.op

        def integers(values: int | list[int]) -> ir.Value:
            return editor.shared_constant(np.array(values, np.int64))

        is_real = op("Cast", mask, to=ir.DataType.BOOL)
        counts = op("CumSum", op("Cast", is_real, to=ir.DataType.INT64), integers(1))
        count = op("Gather", counts, integers([0 if self.has_left_padded_rows else -1]), axis=1)
        length = op("Gather", op("Shape", mask), integers(1))
        indices = op("Range", integers(0), length, integers(1))
        terms = [op("Equal", count, integers(0)), op("Less", indices, integers(self.num_first))]
        if self.has_last:
            terms.append(op("Equal", indices, op("Sub", length, integers(1))))
        return functools.reduce(functools.partial(op, "Or"), terms, is_real)


class PaddingPlan:
    """The operators of a graph that can skip the positions where `attention_mask` is 0.

    Attributes:
        layout: The values that have a row for each position of the mask.
        nodes: The operators, in the order of the graph.
    """

    def __init__(self, model: ir.Model, measured: Sequence[Shapes]) -> None:
        self._model = model
        graph = model.graph
        mask = get_mask_input(graph)
        assert mask is not None  # noqa: S101 - the caller checks it
        self._mask = mask
        self.layout = layout = TokenLayout(graph, measured, mask, allows_flat=True)
        linear_outputs = (node.outputs[0] for node in graph if layout.is_linear(node))
        self._hidden = find_dependents(graph, linear_outputs)
        self._masked = find_dependents(graph, [mask])
        # Mean pooling multiplies by the mask, and the resulting zeros must survive.
        masks = self._masked - self._hidden
        region: set[ir.Node] = set()
        for node, operands in layout.operands.items():
            follows = any(x.producer() in region for x in operands) and masks.isdisjoint(operands)
            if follows or layout.is_linear(node):
                region.add(node)
        region = grow_backward(graph, layout, region)
        self.nodes = [node for node in graph if node in region]

    def list_token_outputs(self) -> list[str]:
        """Return the outputs with a row for each token, of which the mask marks those to ignore."""
        outputs = self._model.graph.outputs
        return [str(x.name) for x in outputs if x in self.layout.forms and x in self._masked]

    def has_selection_by_input(self) -> bool:
        """Return whether an input other than the mask decides which tokens are read.

        No test can show that these are never masked. The classifiers of causal models in
        Transformers read the last position whose ID is not that of the padding token.
        """
        graph = self._model.graph
        others = find_dependents(graph, (x for x in graph.inputs if x is not self._mask))
        return any(
            node.inputs[0] in self._hidden
            and node.inputs[0] in self.layout.forms
            and node.inputs[1] in others
            and node.inputs[1] not in self._hidden
            for node in graph
            if node.op_type in ("Gather", "GatherElements", "GatherND")
        )

    def skip_padding(self, computed: ComputedPositions) -> None:
        """Rewrite the graph in place."""
        editor = GraphEditor(self._model)
        op = editor.op
        zero, one = (editor.shared_constant(np.int64(number)) for number in (0, 1))
        is_computed = op("Reshape", computed.build(editor, self._mask), _flat_shape(editor))
        counts = op("CumSum", op("Cast", is_computed, to=ir.DataType.INT64), zero)
        sources = op("Reshape", op("Sub", counts, one), op("Shape", self._mask))
        self._rewrite(editor, op("NonZero", is_computed), sources)

    def make_trial(self) -> None:
        """Rewrite the graph in place to compute all tokens, and to take the sources as an input.

        Its operators have the same shapes whichever positions are overwritten, and so they round
        in the same way. Any difference in an output then proves that padding has reached it.
        """
        editor = GraphEditor(self._model)
        op = editor.op
        sources = ir.val(SOURCES_INPUT, ir.DataType.INT64, ir.Shape([None, None]))
        editor.graph.inputs.append(sources)
        flat = op("Reshape", sources, _flat_shape(editor))
        positions = op("NonZero", op("Equal", flat, flat))
        self._rewrite(editor, positions, sources)

    def _rewrite(self, editor: GraphEditor, positions: ir.Value, sources: ir.Value) -> None:
        rewriter = _PackingRewriter(editor, self.layout, positions, sources)
        rewriter.copy_nodes(self.nodes)
        for node in self.nodes:
            for value in node.outputs:
                if value in self.layout.forms:
                    rewriter.restore(value)
        editor.finish()


def make_trial_feeds(feeds: Feeds, computed: ComputedPositions | None) -> Feeds:
    """Add the input with which a trial graph overwrites all other positions; none for None.

    They get the values of a real token, because all masked ones can be equal, as in DeBERTa.
    """
    mask_BN = feeds[MASK_INPUT]
    sources_BN = torch.arange(mask_BN.numel()).view(mask_BN.shape)
    if computed is not None:
        last_real = sources_BN.where(mask_BN != 0, 0).max()
        sources_BN = sources_BN.where(computed.compute(mask_BN), last_real)
    return {**feeds, SOURCES_INPUT: sources_BN}


def _flat_shape(editor: GraphEditor) -> ir.Value:
    return editor.shared_constant(np.array([-1], np.int64))


def _get_permutation(node: ir.Node | None) -> list[int] | None:
    if node is None or node.op_type != "Transpose" or node.domain:
        return None
    return list(node.attributes.get_ints("perm", ()))


class _PackingRewriter(RegionRewriter):
    """Packs and restores tokens. One `Gather` also does the work of a `Transpose` of heads.

    Args:
        editor: Edits the graph.
        layout: The graph's tokens.
        positions: (1, T) the index of each computed token among all B * N.
        sources: (B, N) the index among the T of the token that each position gets.
    """

    token_axes = (1, -1)

    def __init__(
        self, editor: GraphEditor, layout: TokenLayout, positions: ir.Value, sources: ir.Value
    ) -> None:
        super().__init__(editor, layout)
        self._positions = positions
        self._sources = sources
        self._flat_sources = editor.op("Reshape", sources, self.integers([-1]))
        self._token_shapes = {
            False: editor.op("Shape", sources),
            True: editor.op("Shape", self._flat_sources),
        }
        self._get_head_sources = functools.cache(self._build_head_sources)
        self._get_head_positions = functools.cache(self._build_head_positions)

    def get_token_shape(self, value: ir.Value) -> ir.Value:
        return self._token_shapes[self.layout.forms[value].is_flat]

    def select(self, value: ir.Value) -> ir.Value:
        form = self.layout.forms[value]
        if form.is_flat:
            positions = self.editor.op("Reshape", self._positions, self.integers([-1]))
            return self.editor.op("Gather", value, positions)
        node = value.producer()
        if node is not None and _get_permutation(node) == SWAPPED_HEADS:
            num_heads, size = form.features
            return self._gather(get_input(node, 0), [size], self._get_head_positions(num_heads))
        return self._gather(value, form.features, self._positions)

    def restore(self, value: ir.Value) -> None:
        """Make the users of a value read it from the packed tokens."""
        editor = self.editor
        form = self.layout.forms[value]
        packed = self.get_selected(value)
        for user in value.consumers():
            permutation = _get_permutation(user)
            is_split = not form.is_flat and permutation in (SWAPPED_HEADS, TRANSPOSED_KEYS)
            if is_split and user.graph is editor.graph:
                num_heads, size = form.features
                heads = self._gather(packed, [size], self._get_head_sources(num_heads))
                if permutation == TRANSPOSED_KEYS:  # ONNX Runtime fuses this one into `MatMul`
                    heads = editor.op("Transpose", heads, perm=[0, 1, 3, 2])
                editor.replace(user.outputs[0], heads)
        sources = self._flat_sources if form.is_flat else self._sources
        editor.replace(value, self._gather(packed, form.features, sources))

    def _gather(self, value: ir.Value, features: Sequence[int], indices: ir.Value) -> ir.Value:
        rows = self.editor.op("Reshape", value, self.integers([-1, *features]))
        return self.editor.op("Gather", rows, indices)

    def _build_head_sources(self, num_heads: int) -> ir.Value:
        """Return (B, H, N) indices into (T * H)."""
        op = self.editor.op
        sources = op("Reshape", self._sources, self.integers([0, 1, -1]))
        heads = self.editor.shared_constant(np.arange(num_heads, dtype=np.int64)[:, None])
        return op("Add", op("Mul", sources, self.integers(num_heads)), heads)

    def _build_head_positions(self, num_heads: int) -> ir.Value:
        """Return (1, T, H) indices into (B * H * N): position + N * (row * (H - 1) + head)."""
        op = self.editor.op
        length = op("Gather", self._token_shapes[False], self.integers(1))
        positions = op("Reshape", self._positions, self.integers([1, -1, 1]))
        rows = op("Mul", op("Div", positions, length), self.integers(num_heads - 1))
        heads = op("Add", rows, self.integers(range(num_heads)))
        return op("Add", positions, op("Mul", heads, length))
