"""Convolutions with int8 weights and static uint8 activations, in the QDQ form.

ONNX Runtime fuses `DequantizeLinear`, an operator and `QuantizeLinear` into an integer kernel.

Shape letters: B examples; C channels; G groups; T patches; I values per patch; O output channels.

Source: Nagel et al. 2019 (bias correction).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import onnx_ir as ir
import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.quantize.onnx.graph import (
    GraphEditor,
    GraphLayer,
    get_constant,
    get_input,
    get_shape,
    read_weight,
)
from mlscale.quant.quantize.onnx.ranges import MapQuantization
from mlscale.quant.quantize.onnx.regions import IntegerRegions, list_map_inputs
from mlscale.quant.quantize.onnx.rounding import Moments, RoundedWeight, round_weight

MAX_PATCHES_PER_EXAMPLE = 512
DAMPING = 0.01
"""Less than for linear layers, since neighboring pixels are strongly correlated."""
MAX_BIAS_CODE = 2**30
"""Leaves half of the int32 accumulator for the products."""


class ConvolutionInputs:
    """Accumulates the moments of the patches that a convolution multiplies by its weight."""

    def __init__(self, layer: GraphLayer) -> None:
        self.layer = layer
        self.inputs = [str(get_input(node, 0).name) for node in layer.nodes]
        self._shape = layer.shape
        self._num_groups = layer.nodes[0].attributes.get_int("group", 1)
        self._moments = Moments(self._num_groups, math.prod(self._shape[1:]))
        self._rng = torch.Generator().manual_seed(0)

    @property
    def hessian_bytes(self) -> int:
        """The memory for the statistics."""
        return self._moments.num_bytes

    def observe(self, values: Mapping[str, Tensor], num_batches: int) -> None:
        """Add a sample of the patches of one calibration batch."""
        for name, node in zip(self.inputs, self.layer.nodes, strict=True):
            if values[name].numel():
                x_TI = sample_patches(values[name], node, self._shape[2:], self._rng)
                self._moments.add(x_TI.reshape(len(x_TI), self._num_groups, -1).transpose(0, 1))

    def quantize(
        self, maps: Mapping[ir.Value, MapQuantization]
    ) -> list[tuple[RoundedWeight, Tensor]]:
        """Return the weight and the corrected bias (O,) for each call of the layer.

        Raises:
            HessianError: The inputs are not finite.
        """
        w_GOI = read_weight(self.layer).view(self._num_groups, -1, math.prod(self._shape[1:]))
        if not self._moments.count:
            self._moments.add(torch.zeros(self._num_groups, 1, w_GOI.shape[2]))
        factors = [
            self._moments.factor(g, DAMPING, is_centered=True) for g in range(self._num_groups)
        ]
        mean_GI = torch.stack([self._moments.get_mean(g) for g in range(self._num_groups)])
        self._moments.clear()
        results = []
        for node in self.layer.nodes:  # each call's input has its own scale and divisors
            x = maps[get_input(node, 0)]
            bias_O = get_constant(node.inputs[2]) if len(node.inputs) > 2 else None
            bias_GO = (
                torch.zeros(w_GOI.shape[:2]) if bias_O is None else bias_O.view(len(w_GOI), -1)
            )
            divisor_GI = x.divisor_C.repeat_interleave(math.prod(self._shape[2:])).view_as(mean_GI)
            # A channel that batch norm has turned off has tiny weights next to its bias.
            min_scale_GO = bias_GO.abs() / (x.scale * MAX_BIAS_CODE)
            parts = list(map(round_weight, w_GOI, divisor_GI, factors, min_scale_GO))
            errors_GOI = w_GOI - torch.stack([part.dequantize() for part in parts])
            bias_O = (bias_GO + (errors_GOI @ mean_GI[:, :, None])[:, :, 0]).flatten()
            weight = RoundedWeight(
                torch.cat([part.codes_OI for part in parts]),
                torch.cat([part.scale_O for part in parts]),
                divisor_GI.repeat_interleave(w_GOI.shape[1], dim=0)
                if len(parts) > 1
                else divisor_GI,
            )
            results.append((weight, bias_O))
        return results


def sample_patches(x: Tensor, node: ir.Node, kernel: Sequence[int], rng: torch.Generator) -> Tensor:
    """Return patches (T, I) of the input (B, C, ...) of a convolution in any dimension."""
    num_axes = len(kernel)
    strides = node.attributes.get_ints("strides", [1] * num_axes)
    dilations = node.attributes.get_ints("dilations", [1] * num_axes)
    pads = node.attributes.get_ints("pads", [0] * (2 * num_axes))
    if node.attributes.get_string("auto_pad", "").startswith("SAME"):
        pads = [size // 2 * dilation for size, dilation in zip(kernel, dilations, strict=True)] * 2
    x = F.pad(x, [pads[axis + end] for axis in reversed(range(num_axes)) for end in (0, num_axes)])
    for axis, (size, stride, dilation) in enumerate(zip(kernel, strides, dilations, strict=True)):
        x = x.unfold(2 + axis, (size - 1) * dilation + 1, stride)[..., ::dilation]
    x = x.movedim(1, 1 + num_axes)  # (B, positions..., C, kernel...)
    positions = x.shape[: 1 + num_axes]
    chosen = torch.randperm(positions.numel(), generator=rng)[: len(x) * MAX_PATCHES_PER_EXAMPLE]
    return x[torch.unravel_index(chosen, positions)].flatten(1)


class RegionWriter:
    """Rewrites the integer regions of a graph, given the quantization of their maps."""

    def __init__(self, editor: GraphEditor, maps: Mapping[ir.Value, MapQuantization]) -> None:
        self._editor = editor
        self._maps = maps
        self._codes: dict[ir.Value, ir.Value] = {}

    def rewrite(
        self, regions: IntegerRegions, weights: Mapping[ir.Node, tuple[RoundedWeight, Tensor]]
    ) -> dict[ir.Node, ir.Value]:
        """Replace the operators, and return the initializer of each convolution's codes."""
        initializers = {}
        for node, output in regions.outputs.items():
            inputs = [self._dequantize(value) for value in list_map_inputs(node)]
            if node in weights:
                initializers[node], *parameters = self._add_parameters(node, output, *weights[node])
                inputs += parameters
            attributes = {name: attribute.value for name, attribute in node.attributes.items()}
            y = self._editor.op(node.op_type, *inputs, **attributes)
            self._codes[output] = self._editor.op("QuantizeLinear", y, *self._describe(output))
        for output in regions.outputs.values():
            self._editor.replace(output, self._restore(output))
        return initializers

    def _describe(self, value: ir.Value) -> tuple[ir.Value, ir.Value]:
        scale, zero_point, *_ = self._maps[value]
        constant = self._editor.constant
        return constant(np.float32(scale), "scale"), constant(np.uint8(zero_point), "zero_point")

    def _multiply_channels(self, x: ir.Value, factor_C: Tensor, num_dims: int) -> ir.Value:
        factors = factor_C.view(-1, *[1] * (num_dims - 2))
        return self._editor.op("Mul", x, self._editor.constant(factors, "equalization"))

    def _dequantize(self, value: ir.Value) -> ir.Value:
        """Return a map divided by its divisors, for one integer operator."""
        if value not in self._codes:  # a floating-point operator has computed it
            *_, divisor_C, num_dims = self._maps[value]
            x = value
            if (divisor_C != 1).any():
                x = self._multiply_channels(x, 1 / divisor_C, num_dims)
            self._codes[value] = self._editor.op("QuantizeLinear", x, *self._describe(value))
        return self._editor.op("DequantizeLinear", self._codes[value], *self._describe(value))

    def _restore(self, value: ir.Value) -> ir.Value:
        """Return a map for the floating-point operators that read it.

        The product is needed even without divisors: ONNX Runtime would quantize the weight of a
        kept convolution that is directly between `DequantizeLinear` and `QuantizeLinear`.
        """
        *_, divisor_C, num_dims = self._maps[value]
        return self._multiply_channels(self._dequantize(value), divisor_C, num_dims)

    def _add_parameters(
        self, node: ir.Node, output: ir.Value, weight: RoundedWeight, bias_O: Tensor
    ) -> tuple[ir.Value, ir.Value, ir.Value]:
        """Return a convolution's codes, and its dequantized weight and bias."""
        op, constant = self._editor.op, self._editor.constant
        original = get_input(node, 1)
        input_scale = self._maps[get_input(node, 0)].scale
        scale_O = weight.scale_O / self._maps[output].divisor_C
        bias_codes_O = (bias_O.double() / (input_scale * weight.scale_O.double())).round()
        bias_codes_O = bias_codes_O.clamp(-1.5 * MAX_BIAS_CODE, 1.5 * MAX_BIAS_CODE).int()
        codes = constant(
            weight.codes_OI.reshape(get_shape(original)).contiguous(), f"{original.name}.codes"
        )
        zeros = constant(torch.zeros(len(scale_O), dtype=torch.int8), "zero_point")
        return (
            codes,
            op(
                "DequantizeLinear",
                codes,
                constant(scale_O, f"{original.name}.scale"),
                zeros,
                axis=0,
            ),
            op(
                "DequantizeLinear",
                constant(bias_codes_O, "bias"),
                constant(input_scale * scale_O),
                axis=0,
            ),
        )
