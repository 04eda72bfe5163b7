"""The matrices of a model that a GGUF file stores, their sizes, and their replacement in the model.

Shape letters: O output features or vocabulary entries; I input or hidden features.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn

from mlscale.quant.loading.gguf_header import DEFAULT_GGUF_ALIGNMENT
from mlscale.quant.loading.gguf_tensors import GgufSource, count_gguf_bytes
from mlscale.quant.metrics.outputs import SqnrAccumulator
from mlscale.quant.quantize.gguf.tensors import get_tensor_type, map_tensor_names
from mlscale.quant.runtime.convert import to_half_precision
from mlscale.quant.streaming.pairs import iter_chunk_pairs
from mlscale.quant.streaming.tensor import LazyTensor, materialize, to_lazy

if TYPE_CHECKING:
    from collections.abc import Iterator

MatrixRole = Literal["linear", "embedding", "head", "tied embedding", "position embedding"]


@dataclass(frozen=True, slots=True, eq=False)
class Matrix:
    """A two-dimensional parameter of a model.

    Args:
        gguf_name: Tensor name in the file.
        role: How the model uses it.
        modules: The modules that own it, by name: two for a tied embedding, and otherwise one.
    """

    gguf_name: str
    role: MatrixRole
    modules: Mapping[str, nn.Module]

    @property
    def name(self) -> str:
        """Name of the first module that owns the matrix."""
        return next(iter(self.modules))

    @property
    def is_transposed(self) -> bool:
        """Whether the module stores the weight as (I, O)."""
        return type(self.modules[self.name]).__name__ == "Conv1D"

    @property
    def weight(self) -> Tensor:
        """A view (O, I) of the current weight, which may be lazy."""
        weight = self.modules[self.name].get_parameter("weight").detach()
        return weight.T if self.is_transposed else weight

    def count_bytes(self, type_name: str) -> int:
        """Return the space that the matrix takes in the file, including its padding."""
        num_bytes = count_gguf_bytes(self.weight.numel(), get_tensor_type(type_name))
        return num_bytes + -num_bytes % DEFAULT_GGUF_ALIGNMENT

    def decode(self, type_name: str, packed: Tensor | None) -> Tensor:
        """Return the values (O, I) that the file stores, which may be lazy.

        Args:
            type_name: The tensor type.
            packed: The encoded rows; None for a 16-bit type.
        """
        weight = self.weight
        if packed is not None:
            source = GgufSource(to_lazy(packed).lazy_storage.source, get_tensor_type(type_name))
            return LazyTensor.from_source(source, weight.shape).to(weight.device)
        stored = weight.T if self.is_transposed else weight
        rounded = stored.bfloat16() if type_name == "BF16" else to_half_precision(stored)
        return rounded.float().T if self.is_transposed else rounded.float()

    def set_weight(self, values_OI: Tensor) -> None:
        """Give the modules a new parameter, leaving the old one unchanged."""
        stored = values_OI.T if self.is_transposed else values_OI
        parameter = nn.Parameter(stored, requires_grad=False)
        for module in self.modules.values():
            module.weight = parameter

    def overwrite(self, values_OI: Tensor) -> float:
        """Replace the weight for good, and return the SQNR of the new values in dB."""
        weight, sqnr = self.weight, SqnrAccumulator()
        is_lazy = isinstance(weight, LazyTensor)
        values_OI = values_OI if is_lazy else materialize(values_OI)
        for before, after in iter_chunk_pairs(weight, values_OI, str(weight.device)):
            sqnr.add(before, after)
        if is_lazy:
            self.set_weight(values_OI)
        else:
            with torch.no_grad():
                weight.copy_(values_OI)
        return sqnr.db


def list_matrices(model: Any) -> list[Matrix]:
    """Return the matrices of a model that GGUF export supports, in the order of the file."""
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    head_name = next(name for name, module in model.named_modules() if module is head)
    matrices = []
    for name, gguf_name in map_tensor_names(model).items():
        if model.get_parameter(name).dim() != 2:
            continue
        module_name = name.rpartition(".")[0]
        module = model.get_submodule(module_name)
        modules = {module_name: module}
        role: MatrixRole = "position embedding" if isinstance(module, nn.Embedding) else "linear"
        if module is embedding and head.weight is embedding.weight:
            role, modules = "tied embedding", modules | {head_name: head}
        elif module in (embedding, head):
            role = "embedding" if module is embedding else "head"
        matrices.append(Matrix(gguf_name, role, modules))
    return matrices


@contextlib.contextmanager
def use_weights(weights: Mapping[Matrix, Tensor]) -> Iterator[None]:
    """Temporarily run a model with other values (O, I) for some of its matrices."""
    originals = [
        (module, module.weight) for matrix in weights for module in matrix.modules.values()
    ]
    try:
        for matrix, values_OI in weights.items():
            matrix.set_weight(values_OI)
        yield
    finally:
        for module, weight in originals:
            module.weight = weight
