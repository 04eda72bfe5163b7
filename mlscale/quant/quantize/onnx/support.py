"""What `--format onnx` supports, and the names by which `--keep` selects its layers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.quant.linears import find_linears

if TYPE_CHECKING:
    from torch import nn


def name_layers(model: nn.Module) -> dict[int, list[str]]:
    """Return the layers that each weight belongs to, by its `id`, with the names of the probe."""
    names: dict[int, list[str]] = {}
    for linear in find_linears(model).linears:
        if linear.name != linear.module_name:  # a part of a module, such as "attention.q"
            names.setdefault(id(getattr(linear.module, linear.parameter)), []).append(linear.name)
    parts = set(names)
    for name, param in model.named_parameters(remove_duplicate=False):
        if param.dim() > 1 and id(param) not in parts:
            owner, _, attribute = name.partition(".parametrizations.")[0].rpartition(".")
            is_weight = ".parametrizations." not in name and attribute.startswith("weight")
            layer = owner if is_weight else name.partition(".parametrizations.")[0]
            names.setdefault(id(param), []).append(layer)
    return names
