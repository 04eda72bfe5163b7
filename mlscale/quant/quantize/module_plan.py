"""Which weights of a custom module become int8 layers, and which are only stored in int8.

The probe measures its recommendation with the same plan, so it reports the export's own error.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

import torch
from torch import nn

from mlscale.quant.analysis.prober import Prober
from mlscale.quant.quantize.replacement import (
    are_all_replaceable,
    can_replace_together,
    find_irreplaceable_layers,
)
from mlscale.quant.quantize.transforms import ReferenceOutput
from mlscale.quant.runtime.convert import is_layer_replaceable
from mlscale.quant.runtime.module_files import Int8Tensor
from mlscale.quant.schemes.quantizers import quantize_rows
from mlscale.quant.structure.linears import LinearRef

CONVOLUTION_CLASSES = (
    nn.Conv1d,
    nn.Conv2d,
    nn.Conv3d,
    nn.ConvTranspose1d,
    nn.ConvTranspose2d,
    nn.ConvTranspose3d,
)
WEIGHT_ONLY_CLASSES = (*CONVOLUTION_CLASSES, nn.Embedding, nn.EmbeddingBag, nn.Linear)
"""Modules whose `weight` is stored in int8 even if the probe has no statistics for them."""


@dataclass(frozen=True, slots=True)
class WeightOnlyParameter:
    """A parameter that is stored in int8, and computes in floating point.

    Args:
        name: Name in the state dict.
        parameter: The parameter.
        layers: The names by which `--keep` selects it, e.g. those of q, k and v in one matrix.
        module: The module that owns it.
        num_row_dims: Number of leading dimensions that have their own scales.
    """

    name: str
    parameter: nn.Parameter
    layers: tuple[str, ...]
    module: nn.Module
    num_row_dims: int = 1

    @property
    def is_convolution(self) -> bool:
        """Whether it holds the kernels of a convolution."""
        return isinstance(self.module, CONVOLUTION_CLASSES)

    @property
    def is_depthwise(self) -> bool:
        """Whether it holds the kernels of a convolution with one channel in each group."""
        is_grouped = isinstance(self.module, CONVOLUTION_CLASSES) and self.module.groups > 1
        return is_grouped and self.parameter.shape[1] == 1

    def quantize(self) -> Int8Tensor:
        """Round the parameter's current values to nearest."""
        shape = self.parameter.shape
        row_shape = shape[: self.num_row_dims]
        quantized = quantize_rows(self.parameter.detach().reshape(row_shape.numel(), -1))
        # The scales broadcast over the other dimensions, e.g. (O, 1, 1, 1) for a 2D convolution.
        scale_shape = (*row_shape, *[1] * (len(shape) - len(row_shape)))
        return Int8Tensor(quantized.codes.view(shape), quantized.scale.view(scale_shape))

    @property
    def saved_bytes(self) -> int:
        """The size in 16 bits minus the size in int8: one byte per weight, minus the scales."""
        num_scales = self.parameter.shape[: self.num_row_dims].numel()
        return self.parameter.numel() - torch.float32.itemsize * num_scales


class ModulePlan:
    """The two kinds of int8 weights of an unquantized module.

    Args:
        prober: Holds the module and its examples.

    Attributes:
        replaceable: The layers that an integer layer can replace.
        weight_only: The other layers' weights, such as those of LSTMs and embeddings.
    """

    def __init__(self, prober: Prober) -> None:
        self._model = prober.model
        reference = ReferenceOutput(prober)
        linears = prober.coverage.linears
        # A layer that is the whole model has no parent in which it could be replaced.
        self.replaceable = [x for x in linears if x.name and is_layer_replaceable(x)]
        if not are_all_replaceable(prober, reference, self.replaceable):
            skipped = {layer.name for layer in find_irreplaceable_layers(prober, reference)}
            self.replaceable = [x for x in self.replaceable if x.name not in skipped]
            # Layers that are replaceable one by one may not be so together: a forward pass that
            # calls `next(self.parameters())` needs one layer with parameters.
            while self.replaceable and not can_replace_together(
                prober, reference, self.replaceable
            ):
                self.replaceable.pop()
        irreplaceable = {x.name for x in linears} - {x.name for x in self.replaceable}
        self.weight_only = _list_weight_only_parameters(prober, irreplaceable)

    @property
    def layer_names(self) -> list[str]:
        """The names that `--keep` accepts."""
        names = (name for weight in self.weight_only for name in weight.layers)
        return [*(linear.name for linear in self.replaceable), *names]

    def select(self, kept: Collection[str]) -> tuple[list[LinearRef], list[WeightOnlyParameter]]:
        """Return the layers and parameters to quantize, excluding those named in `kept`."""
        return (
            [linear for linear in self.replaceable if linear.name not in kept],
            [weight for weight in self.weight_only if set(weight.layers).isdisjoint(kept)],
        )


def _list_weight_only_parameters(
    prober: Prober, irreplaceable: Collection[str]
) -> list[WeightOnlyParameter]:
    """List the weights of the irreplaceable layers and of the other `WEIGHT_ONLY_CLASSES`."""
    model = prober.model
    # Keyed by parameter ID, because layers can share one, e.g. q, k and v, or a block's experts.
    layer_names: dict[int, list[str]] = {}
    expert_stacks: set[int] = set()
    for linear in prober.coverage.linears:
        param_id = id(getattr(linear.module, linear.parameter))
        if linear.name in irreplaceable:
            layer_names.setdefault(param_id, []).append(linear.name)
        if linear.kind == "expert":
            expert_stacks.add(param_id)
    for weight in prober.coverage.excluded:
        owner, _, attribute = weight.name.rpartition(".")
        module = model.get_submodule(owner)
        is_known = isinstance(module, WEIGHT_ONLY_CLASSES) and attribute == "weight"
        # A small error in a router would select another expert.
        if is_known and weight.reason != "router":
            layer_names[id(module.weight)] = [owner]
    for head in prober.coverage.heads:  # if it is tied to an embedding, either name selects both
        names = layer_names.get(id(model.get_submodule(head).weight))
        if names is not None and head not in names:
            names.append(head)
    weights = []
    for name, param in model.named_parameters():
        if names := layer_names.get(id(param)):
            num_row_dims = 2 if id(param) in expert_stacks else 1  # each expert has its own scales
            module = model.get_submodule(name.rpartition(".")[0])
            weights.append(WeightOnlyParameter(name, param, tuple(names), module, num_row_dims))
    return weights
