"""Layers with int8 weights that compute in floating point: the scheme `w8`, and embeddings.

A weight is written as `Cast` and `Mul`, which ONNX Runtime evaluates when it loads the file. So the
float32 kernels run, with all of their fusions. `DequantizeLinear` would run on every call instead.
No integer kernel multiplies these weights, so they use all 8 bits.

Shape letters: G groups; T rows of inputs; I input and O output features; V rows of a table.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import onnx_ir as ir
import torch
from torch import Tensor

from mlscale.quant.quantize.onnx.convolution import sample_patches
from mlscale.quant.quantize.onnx.graph import GraphEditor, GraphLayer, get_input, read_weight
from mlscale.quant.quantize.onnx.rounding import MIN_SCALE, Moments, round_weight
from mlscale.quant.runtime.module_files import Int8Tensor
from mlscale.quant.schemes.gptq import RELATIVE_DAMPING

MAX_CODE = 127


def round_to_nearest(layer: GraphLayer) -> Int8Tensor:
    """Round a layer's weight with one scale for each output feature, or for each row of a table."""
    weight = read_weight(layer)
    node = layer.nodes[0]
    input_axes = [-1]
    if node.op_type == "Conv":
        input_axes = list(range(1, weight.dim()))
    elif node.op_type == "ConvTranspose":
        input_axes = [0, *range(2, weight.dim())]
    elif node.op_type == "MatMul" and node.inputs[1] is layer.weight:
        input_axes = [-2]
    scale = (weight.abs().amax(dim=input_axes, keepdim=True) / MAX_CODE).clamp_min(MIN_SCALE)
    return Int8Tensor((weight / scale).round().to(torch.int8), scale)


class WeightOnlyInputs:
    """Accumulates the moments of the inputs of a linear layer or a convolution, for GPTQ."""

    def __init__(self, layer: GraphLayer) -> None:
        self.layer = layer
        self.inputs = [str(get_input(node, 0).name) for node in layer.nodes]
        self._is_convolution = layer.op_type == "Conv"
        self._num_groups = layer.nodes[0].attributes.get_int("group", 1)
        self._num_in = math.prod(layer.shape[1:]) if self._is_convolution else layer.shape[0]
        self._moments = Moments(self._num_groups, self._num_in)
        self._rng = torch.Generator().manual_seed(0)

    @property
    def hessian_bytes(self) -> int:
        """The memory for the statistics."""
        return self._moments.num_bytes

    def observe(self, values: Mapping[str, Tensor], num_batches: int) -> None:
        """Add the inputs of one of the calibration batches."""
        for name, node in zip(self.inputs, self.layer.nodes, strict=True):
            x = values[name]
            if not x.numel():
                continue
            if self._is_convolution:
                x = sample_patches(x, node, self.layer.shape[2:], self._rng)
            self._moments.add(x.reshape(-1, self._num_groups, self._num_in).transpose(0, 1))

    def quantize(self) -> Int8Tensor:
        """Round the weight, in the layout of its operator.

        Raises:
            HessianError: The inputs are not finite.
        """
        if not self._moments.count:  # e.g. a branch for objects that no example has
            return round_to_nearest(self.layer)
        weight = read_weight(self.layer)
        w_OI = weight.flatten(1) if self._is_convolution else weight.T
        parts = [
            round_weight(
                part_OI,
                torch.ones(self._num_in),
                self._moments.factor(group, RELATIVE_DAMPING, is_centered=False),
                max_code=MAX_CODE,
            )
            for group, part_OI in enumerate(w_OI.chunk(self._num_groups))
        ]
        self._moments.clear()
        codes_OI = torch.cat([part.codes_OI for part in parts])
        scale_O = torch.cat([part.scale_O for part in parts])
        if self._is_convolution:
            scale = scale_O.view(-1, *[1] * (weight.dim() - 1))
            return Int8Tensor(codes_OI.reshape(weight.shape), scale)
        return Int8Tensor(codes_OI.T, scale_O[None])


def is_embedding(layer: GraphLayer) -> bool:
    """Return whether a layer looks up the rows of a matrix, outside any loop or condition."""
    return len(layer.shape) == 2 and all(
        node.op_type == "Gather"
        and node.attributes.get_int("axis", 0) == 0
        and node.graph is layer.weight.graph
        for node in layer.nodes
    )


def rewrite_weight(editor: GraphEditor, layer: GraphLayer, rounded: Int8Tensor) -> None:
    """Make a layer read its rounded weight. An embedding expands only the rows that it looks up."""
    op = editor.op
    codes = editor.constant(rounded.codes.contiguous(), f"{layer.weight.name}.codes")
    scales = editor.constant(rounded.scale, f"{layer.weight.name}.scale")
    if is_embedding(layer):
        for node in layer.nodes:
            indices = get_input(node, 1)
            levels = op("Cast", op("Gather", codes, indices), to=ir.DataType.FLOAT)
            editor.replace(node.outputs[0], op("Mul", levels, op("Gather", scales, indices)))
        return
    weight = op("Mul", op("Cast", codes, to=ir.DataType.FLOAT), scales)
    for node in layer.nodes:
        node.replace_input_with(node.inputs.index(layer.weight), weight)
