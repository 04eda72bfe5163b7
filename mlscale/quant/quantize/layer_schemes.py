"""The scheme of each layer of a PyTorch model, which the export and the probe share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from mlscale.quant.quantize.module_plan import WeightOnlyParameter
from mlscale.quant.quantize.rows import SchemeChoiceTable
from mlscale.quant.schemes.declarations import W8, W8A8
from mlscale.quant.schemes.weight_only import LayerSize, select_unquantized
from mlscale.quant.structure.linears import LinearRef


class LayerSchemes(NamedTuple):
    """The layers and parameters that are quantized.

    Attributes:
        layers: The layers that are replaced.
        schemes: The scheme of each of them, by name.
        weight_only: The parameters that are stored in int8.
        unquantized: The names of the small and depthwise layers that w8 leaves in 16 bits.
    """

    layers: list[LinearRef]
    schemes: dict[str, str]
    weight_only: list[WeightOnlyParameter]
    unquantized: list[str]


def assign_schemes(
    scheme: str | None,
    layers: Sequence[LinearRef],
    weight_only: Sequence[WeightOnlyParameter] = (),
) -> LayerSchemes:
    """Give all layers the requested scheme. By default, convolutions get w8, and others w8a8."""
    schemes = {layer.name: scheme or get_default_scheme(layer) for layer in layers}
    # A layer of a block's experts cannot stay in 16 bits on its own.
    sizes = {
        layer.name: LayerSize(layer.num_weights)
        for layer in layers
        if schemes[layer.name] == W8.name and layer.expert is None
    }
    for weight in weight_only:
        if scheme == W8.name or (scheme is None and weight.is_convolution):
            sizes[weight.layers[0]] = LayerSize(weight.parameter.numel(), weight.is_depthwise)
    num_weights = sum(layer.num_weights for layer in layers)
    num_weights += sum(weight.parameter.numel() for weight in weight_only)
    unquantized = select_unquantized(sizes, num_weights)
    return LayerSchemes(
        [layer for layer in layers if layer.name not in unquantized],
        {name: scheme for name, scheme in schemes.items() if name not in unquantized},
        [weight for weight in weight_only if weight.layers[0] not in unquantized],
        unquantized,
    )


def get_default_scheme(layer: LinearRef) -> str:
    """Return w8 for a convolution: it computes in floating point, so rounding inputs only harms."""
    return W8.name if layer.is_convolution else W8A8.name


def describe_default_schemes(schemes: Mapping[str, str]) -> SchemeChoiceTable | None:
    """Build the table of the default schemes, or return None if no layer has w8."""
    names = [name for name, scheme in schemes.items() if scheme == W8.name]
    if not names:
        return None
    return {
        "num_integer_layers": sum(scheme == W8A8.name for scheme in schemes.values()),
        "weight_only": {"no integer kernel": names},
        "calibration_error": None,
    }
