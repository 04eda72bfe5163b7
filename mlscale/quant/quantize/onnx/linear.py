"""Linear layers with int8 weights, and one activation scale per token.

A token is mapped to [0, 255] by its own scale, so its result does not depend on the other tokens.
Calibration fixes three things for the layers that share an input:

- a zero point, which gives the outputs of a GELU or ReLU nearly twice as many levels
- a shift for each feature, since some features of a layer norm's output are large but constant
- a divisor for each feature, which moves outliers into the weights as SmoothQuant does

None of them can clip a value. The shift and the divisor each cost a pass over the input, so they
are used only if they lower the predicted error enough.

Shape letters: T tokens; I input and O output features.

Source: Xiao et al. 2022 (SmoothQuant); Wei et al. 2023 (shifts, in Outlier Suppression+).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import onnx_ir as ir
import torch
from torch import Tensor

from mlscale.quant.quantize.onnx.graph import (
    GraphEditor,
    GraphLayer,
    get_constant,
    get_input,
    get_only_consumer,
    get_shape,
    read_weight,
)
from mlscale.quant.quantize.onnx.rounding import (
    MAX_ACTIVATION_CODE,
    MAX_WEIGHT_CODE,
    MIN_SCALE,
    Moments,
    RoundedWeight,
    round_weight,
)
from mlscale.quant.schemes.gptq import MAX_HESSIAN_VALUES

SAMPLED_TOKENS = 512
ZERO_POINTS = (128, 96, 160, 64, 32, 16, 8)
"""Candidates. None is 0, so that a negative value is representable, if only with a larger scale."""
MIGRATION_STRENGTHS = (0.25, 0.5, 0.75)
PASS_PENALTY = 1.15
"""The factor by which a shift or a divisor must lower the predicted squared error."""
MIN_RELATIVE_MAXIMUM = 0.25
DAMPING = 0.1


class InputTransform(NamedTuple):
    """The tokens are rounded as (x - shift_I) / divisor_I. None omits a step."""

    zero_point: int
    shift_I: Tensor | None
    divisor_I: Tensor | None


class LinearGroup:
    """Linear layers that share an input, and the statistics of their inputs.

    Attributes:
        inputs: The names of the inputs; several if a layer is called more than once.
    """

    def __init__(self, layers: Sequence[GraphLayer]) -> None:
        self.layers = layers
        self.inputs = list(dict.fromkeys(_list_inputs(layers)))
        self._moments = Moments(1, layers[0].shape[0])
        # Of a very wide layer, the sample takes no more memory than the Hessian.
        self._num_samples = min(SAMPLED_TOKENS, max(1, MAX_HESSIAN_VALUES // layers[0].shape[0]))
        self._samples: list[Tensor] = []
        self._extremes: list[Tensor] = []
        self._rng = torch.Generator().manual_seed(0)

    @property
    def hessian_bytes(self) -> int:
        """The memory for the statistics."""
        return self._moments.num_bytes

    def observe(self, values: Mapping[str, Tensor], num_batches: int) -> None:
        """Add the inputs of one of the calibration batches."""
        count = -(-self._num_samples // (num_batches * len(self.inputs)))
        for name in self.inputs:
            x_TI = values[name].reshape(-1, values[name].shape[-1])
            if len(x_TI):
                self._moments.add(x_TI[None])
                self._extremes += [x_TI.amin(dim=0), x_TI.amax(dim=0)]
                self._samples.append(x_TI[torch.randperm(len(x_TI), generator=self._rng)[:count]])

    def quantize(self) -> tuple[InputTransform, list[RoundedWeight], Tensor]:
        """Return the transform of the inputs, each layer's weight, and the mean input (I,).

        Raises:
            HessianError: The inputs are not finite.
        """
        weights = [read_weight(layer).T for layer in self.layers]
        w_OI = torch.cat(weights)
        if not self._moments.count:  # e.g. a branch for objects that no example has
            self._moments.add(torch.zeros(1, 1, w_OI.shape[1]))
        has_biases = all(_find_bias(node) for layer in self.layers for node in layer.nodes)
        factor = self._moments.factor(0, DAMPING, is_centered=has_biases)
        mean_I = self._moments.get_mean()
        transform = InputTransform(ZERO_POINTS[0], None, None)
        if self._samples:
            transform = self._search(
                w_OI, factor.compute_importance(), mean_I if has_biases else None
            )
        divisor_I = torch.ones_like(mean_I) if transform.divisor_I is None else transform.divisor_I
        codes_OI, scale_O, _ = round_weight(w_OI, divisor_I, factor)
        sizes = [len(weight) for weight in weights]
        parts = zip(torch.split(codes_OI, sizes), torch.split(scale_O, sizes), strict=True)
        self._moments.clear()
        self._samples = []
        self._extremes = []
        return transform, [RoundedWeight(*part, divisor_I) for part in parts], mean_I

    def _search(self, w_OI: Tensor, importance_I: Tensor, mean_I: Tensor | None) -> InputTransform:
        """Return the transform with the least predicted error of the outputs.

        Rounding with a step s adds the variance s^2 / 12 to each activation or weight.
        """
        sample_TI = torch.cat(self._samples)
        magnitudes_OI = w_OI.abs()
        weight_maxima_I = _normalize(magnitudes_OI.amax(dim=0))
        norms_I = w_OI.square().sum(dim=0)
        best = (torch.inf, InputTransform(ZERO_POINTS[0], None, None))
        for shift_I, divisor_I in self._list_candidates(weight_maxima_I, mean_I):
            d_I = torch.ones_like(norms_I) if divisor_I is None else divisor_I
            low_T, high_T = ((sample_TI - (0 if shift_I is None else shift_I)) / d_I).aminmax(dim=1)
            steps = {
                zero: torch.maximum(high_T / (MAX_ACTIVATION_CODE - zero), -low_T / zero)
                .square()
                .mean()
                for zero in ZERO_POINTS
            }
            zero = min(steps, key=steps.__getitem__)
            weight_steps_O = (magnitudes_OI * d_I).amax(dim=1) / MAX_WEIGHT_CODE
            error = steps[zero] * (norms_I * d_I.square()).sum()
            error += weight_steps_O.square().sum() * (importance_I / d_I.square()).sum()
            num_passes = sum(step is not None for step in (shift_I, divisor_I))
            if (cost := float(error) * PASS_PENALTY**num_passes) < best[0]:
                best = (cost, InputTransform(zero, shift_I, divisor_I))
        return best[1]

    def _list_candidates(
        self, weight_maxima_I: Tensor, mean_I: Tensor | None
    ) -> Iterator[tuple[Tensor | None, Tensor | None]]:
        for shift_I in (None,) if mean_I is None else (None, mean_I):
            yield shift_I, None
            shifted_TI = torch.stack(self._extremes) - (0 if shift_I is None else shift_I)
            maxima_I = _normalize(shifted_TI.abs().amax(dim=0))
            for alpha in MIGRATION_STRENGTHS:
                yield shift_I, maxima_I**alpha / weight_maxima_I ** (1 - alpha)


def _normalize(maxima_I: Tensor) -> Tensor:
    """Return maxima relative to their median, and at least `MIN_RELATIVE_MAXIMUM`.

    A feature that was quiet in calibration may not be on other data, so its gain is limited.
    """
    positive = maxima_I[maxima_I > 0]
    return (
        (maxima_I / positive.median()).clamp_min(MIN_RELATIVE_MAXIMUM)
        if len(positive)
        else maxima_I + 1
    )


def _list_inputs(layers: Sequence[GraphLayer]) -> list[str]:
    return [str(get_input(node, 0).name) for layer in layers for node in layer.nodes]


def group_linear_layers(layers: Sequence[GraphLayer]) -> list[LinearGroup]:
    """Group the layers that have an input in common."""
    groups: list[list[GraphLayer]] = []
    for layer in layers:
        inputs = set(_list_inputs([layer]))
        related = [group for group in groups if not inputs.isdisjoint(_list_inputs(group))]
        groups = [group for group in groups if group not in related]
        groups.append([*itertools.chain(*related), layer])
    return [LinearGroup(group) for group in groups]


def _find_bias(node: ir.Node) -> tuple[ir.Node, int, Tensor] | None:
    """Return the `Add` after a `MatMul`, the index of its constant input, and that bias (O,)."""
    add = get_only_consumer(node.outputs[0])
    if add is None or add.op_type != "Add":
        return None
    index = 1 - add.inputs.index(node.outputs[0])
    bias = get_constant(add.inputs[index])
    if bias is None or bias.shape != get_shape(get_input(node, 1))[1:]:
        return None
    return add, index, bias


def rewrite_linear_group(
    editor: GraphEditor,
    group: LinearGroup,
    transform: InputTransform,
    weights: Sequence[RoundedWeight],
    mean_I: Tensor,
) -> list[ir.Value]:
    """Replace the layers' operators, and return the initializer of each layer's codes.

    ONNX Runtime fuses the two `DequantizeLinear` and the `MatMul` into one integer kernel.
    """
    tokens: dict[ir.Value, tuple[ir.Value, ir.Value]] = {}
    initializers = []
    for layer, weight in zip(group.layers, weights, strict=True):
        codes = editor.constant(weight.codes_OI.T.contiguous(), f"{layer.weight.name}.codes")
        scales = editor.constant(weight.scale_O, f"{layer.weight.name}.scale")
        initializers.append(codes)
        # The bias takes the shift, and the mean error of the rounded weight.
        offset_I = mean_I if transform.shift_I is None else mean_I - transform.shift_I
        correction_O = mean_I @ read_weight(layer) - weight.dequantize() @ offset_I
        for node in layer.nodes:
            bias = _find_bias(node)
            x = get_input(node, 0)
            if x not in tokens:
                tokens[x] = _quantize_tokens(editor, x, transform, len(mean_I))
            levels, token_scales = tokens[x]
            y = editor.op("MatMul", levels, editor.op("DequantizeLinear", codes, scales, axis=1))
            editor.replace(node.outputs[0], editor.op("Mul", y, token_scales))
            if bias is not None:
                add, index, bias_O = bias
                add.replace_input_with(index, editor.constant(bias_O + correction_O, "bias"))
    return initializers


def _quantize_tokens(
    editor: GraphEditor, x: ir.Value, transform: InputTransform, num_features: int
) -> tuple[ir.Value, ir.Value]:
    """Return the tokens as whole numbers (..., I), and their scales (..., 1)."""
    op, constant = editor.op, editor.constant
    # A vector has one scale of shape (1,), for which ONNX Runtime rejects a block size.
    is_vector = x.shape is not None and len(x.shape) == 1
    blocks = {} if is_vector else {"axis": -1, "block_size": num_features}
    if transform.shift_I is not None:
        x = op("Sub", x, constant(transform.shift_I, "shift"))
    if transform.divisor_I is not None:
        x = op("Mul", x, constant(1 / transform.divisor_I, "smoothing"))
    last_axis = constant(np.array([-1], np.int64))
    zero = transform.zero_point
    above = op(
        "Mul", op("ReduceMax", x, last_axis), constant(np.float32(1 / (MAX_ACTIVATION_CODE - zero)))
    )
    below = op("Mul", op("ReduceMin", x, last_axis), constant(np.float32(-1 / zero)))
    scales = op("Max", above, below, constant(np.float32(MIN_SCALE)))
    # ONNX Runtime expands a shared zero point once for all layers whose tokens share a `Shape`.
    zero_point = editor.shared_constant(np.uint8(zero))
    zero_points = op("Expand", zero_point, op("Shape", scales))
    codes = op("QuantizeLinear", x, scales, zero_points, **blocks)
    return op("DequantizeLinear", codes, constant(np.float32(1)), zero_point), scales
