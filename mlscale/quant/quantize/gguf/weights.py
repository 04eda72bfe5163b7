"""The weights of a model that GGUF export can quantize, and their replacement in the model.

Shape letters: O output features or vocabulary entries; I input or hidden features.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn

from mlscale.core.streaming.tensor import LazyTensor, materialize
from mlscale.quant.metrics.outputs import SqnrAccumulator
from mlscale.quant.streaming.pairs import iter_chunk_pairs
from mlscale.quant.structure.experts import EXPERT_LAYER_PATTERN, find_routers
from mlscale.quant.structure.multimodal import find_vision_prefixes

WeightRole = Literal["linear", "embedding", "head", "tied embedding", "table"]
"""A table is any embedding other than the input embedding, e.g. of positions or for each layer."""


@dataclass(frozen=True, slots=True, eq=False)
class Weight:
    """A two-dimensional parameter of a model.

    Args:
        role: How the model uses it.
        modules: The modules that own it, by name: two for a tied embedding, and otherwise one.
        is_shared: Whether another layer has the same parameter.
    """

    role: WeightRole
    modules: Mapping[str, nn.Module]
    is_shared: bool = False

    @property
    def name(self) -> str:
        """Name of the first module that owns the weight."""
        return next(iter(self.modules))

    @property
    def expert_index(self) -> int | None:
        """Index of the routed expert that the weight belongs to; None if there is none."""
        match = EXPERT_LAYER_PATTERN.fullmatch(self.name)
        return int(match["index"]) if match else None

    @property
    def is_transposed(self) -> bool:
        """Whether the module stores the weight as (I, O)."""
        return type(self.modules[self.name]).__name__ == "Conv1D"

    @property
    def values(self) -> Tensor:
        """A view (O, I) of the current weight, which may be lazy."""
        weight = self.modules[self.name].get_parameter("weight").detach()
        return weight.T if self.is_transposed else weight

    def assign(self, values_OI: Tensor) -> None:
        """Give the modules a new parameter, leaving the old one unchanged."""
        stored = values_OI.T if self.is_transposed else values_OI
        parameter = nn.Parameter(stored, requires_grad=False)
        for module in self.modules.values():
            module.weight = parameter

    def overwrite(self, values_OI: Tensor) -> float:
        """Replace the weight for good, and return the SQNR of the new values in dB."""
        weight = self.values
        sqnr = SqnrAccumulator()
        is_lazy = isinstance(weight, LazyTensor)
        values_OI = values_OI if is_lazy else materialize(values_OI)
        for before, after in iter_chunk_pairs(weight, values_OI, str(weight.device)):
            sqnr.add(before, after)
        if is_lazy:
            self.assign(values_OI)
        else:
            with torch.no_grad():
                weight.copy_(values_OI)
        return sqnr.db


def list_weights(model: Any) -> dict[str, Weight]:
    """Return the linear layers and embeddings of a language model by name, without its routers."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    routers = find_routers(model)
    vision = find_vision_prefixes(model)
    modules = {
        name: module
        for name, module in model.named_modules(remove_duplicate=False)
        if isinstance(module, nn.Linear | nn.Embedding) or type(module).__name__ == "Conv1D"
        if name not in routers and not f"{name}.".startswith(vision)
    }
    owners: dict[int, dict[str, nn.Module]] = defaultdict(dict)
    for name, module in modules.items():
        owners[module.get_parameter("weight").data_ptr()][name] = module
    weights = {}
    is_tied = head is not None and head.weight is embedding.weight
    roles: dict[nn.Module, WeightRole] = {embedding: "embedding", head: "head"}
    for name, module in modules.items():
        sharing = owners[module.get_parameter("weight").data_ptr()]
        if not (is_tied and module in roles):
            role = roles.get(module, "table" if isinstance(module, nn.Embedding) else "linear")
            weights[name] = Weight(role, {name: module}, is_shared=len(sharing) > 1)
        elif module is embedding:
            weights[name] = Weight("tied embedding", {name: module} | sharing)
    return weights


@contextlib.contextmanager
def use_weights(values: Mapping[Weight, Tensor]) -> Iterator[None]:
    """Temporarily run a model with other values (O, I) for some of its weights."""
    originals = [(module, module.weight) for weight in values for module in weight.modules.values()]
    try:
        for weight, values_OI in values.items():
            weight.assign(values_OI)
        yield
    finally:
        for module, parameter in originals:
            module.weight = parameter
