"""Simplify a graph as onnxscript's optimizer does, but only with rewrites that are exact.

Its own rules match constants within a tolerance. They take the 1e-10 in log(x + 1e-10) for a zero,
and the factor in p * (1 - 2e-6) for a one, which turns finite outputs into NaN. So the rules are
listed here, and a new release of onnxscript cannot add one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import onnx_ir as ir
from onnx_ir.passes import common as passes
from onnxscript import optimizer
from onnxscript.rewriter import RewritePass, RewriteRule
from onnxscript.rewriter.rules import common as rules

NUM_ITERATIONS = 2
NEUTRAL_OPERANDS = {"Add": 0, "Sub": 0, "Mul": 1, "Div": 1}
EXACT_RULES = (
    rules.dropout_zero_rule,
    rules.dropout_inference_rule,
    rules.two_reshapes_matmul_reshape_rule,
    rules.one_reshape_matmul_reshape_rule,
    rules.cast_constant_of_shape_rule,
    rules.cast_constant_of_shape_without_value_rule,
    rules.collapse_slice_rule,
    rules.collapse_slice2_rule,
    rules.materialize_reshape_shape_rule,
    rules.min_min_rule,
    rules.max_max_rule,
    rules.min_max_rule,
    rules.max_min_rule,
    rules.successive_clip_relu_rule,
    rules.successive_relu_clip_rule,
    rules.successive_relu_rule,
    rules.successive_clip_rule,
    rules.cast_cast_rule,
    rules.no_op_cast_rule,
    rules.no_op_expand_rule,
    rules.flatten_to_reshape_rule,
    rules.reshape_reshape_rule,
    rules.slice_split_rule,
    rules.no_op_transpose_rule,
    rules.transpose_transpose_rule,
    rules.unsqueeze_unsqueeze_rule,
    rules.squeeze_reshape_1d_rule,
    rules.no_op_dynamic_scatter_nd_rule,
    rules.no_op_static_scatter_nd_rule,
    rules.normalize_pad_format_conv_rule,
    rules.fuse_pad_into_conv_rule,
    rules.fuse_batchnorm_into_conv_rule,
    rules.fuse_batchnorm_into_conv_transpose_rule,
    rules.fuse_batchnorm_into_gemm_rule,
    rules.remove_optional_bias_from_conv_rule,
    rules.remove_optional_bias_from_conv_transpose_rule,
    rules.remove_optional_bias_from_gemm_rule,
)


def optimize_graph(model: ir.Model) -> None:
    """Fold constants and batch norms, and remove redundant operators. Inline functions first."""
    rewrite = RewritePass([*_iter_identity_rules(), *EXACT_RULES])
    optimizer.fold_constants(model)
    for _ in range(NUM_ITERATIONS):
        optimizer.fold_constants(model, onnx_shape_inference=True)
        rewrite(model)
        passes.RemoveUnusedNodesPass()(model)
    ir.passes.Sequential(
        passes.RemoveUnusedOpsetsPass(),
        passes.LiftConstantsToInitializersPass(lift_all_constants=True, size_limit=0),
        passes.LiftSubgraphInitializersToMainGraphPass(),
        passes.DeduplicateInitializersPass(),
        passes.CommonSubexpressionEliminationPass(),
        passes.OutputFixPass(),
        passes.NameFixPass(),
    )(model)


def _iter_identity_rules() -> Iterator[RewriteRule]:
    for op_type in NEUTRAL_OPERANDS:
        rule = _make_identity_rule(op_type)
        yield from rule.commute() if op_type in ("Add", "Mul") else [rule]


def _make_identity_rule(op_type: str) -> RewriteRule:
    def is_neutral(_context: Any, operand: ir.Value, **_: Any) -> bool:
        # The value of an input is only its default.
        if operand.is_graph_input() or (tensor := operand.const_value) is None:
            return False
        return not len(tensor.shape) and bool(tensor.numpy() == NEUTRAL_OPERANDS[op_type])

    return RewriteRule(
        lambda op, x, operand: getattr(op, op_type)(x, operand),
        lambda op, x, **_: op.Identity(x),
        is_neutral,
    )
