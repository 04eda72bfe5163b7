"""The contents of a GGUF file in terms of a model's weights, and the built-in converter."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from mlscale.quant.quantize.gguf.matrices import Matrix, Piece
from mlscale.quant.quantize.gguf.tensors import (
    GgufTensor,
    interleave_rotary_halves,
    list_gguf_tensors,
    map_tensor_names,
)
from mlscale.quant.quantize.gguf.weights import list_weights
from mlscale.quant.quantize.gguf.writer import GgufMetadata, serialize_metadata
from mlscale.quant.schemes.declarations import W8A8
from mlscale.quant.streaming.rows import compress_rows


@dataclass(frozen=True, slots=True, kw_only=True)
class GgufContents:
    """What the built-in converter or a template puts in a file.

    Args:
        metadata: All metadata that does not depend on the tensor types.
        tensors: The matrices and the tensors that are copied, in the order of the file.
        num_weights: Number of values to which bits per weight refer.
        copied: Why each tensor of a template is copied, by tensor name.
        omitted: The checkpoint's tensors that a template lacks.
    """

    metadata: GgufMetadata
    tensors: Sequence[Matrix | GgufTensor]
    num_weights: int
    copied: Mapping[str, str] = field(default_factory=dict)
    omitted: Sequence[str] = ()

    @property
    def matrices(self) -> list[Matrix]:
        """The matrices, in the order of the file."""
        return [tensor for tensor in self.tensors if isinstance(tensor, Matrix)]


@dataclass(frozen=True, slots=True)
class EncodedFile:
    """The contents of a file with the type of each matrix and the encoded rows of their pieces."""

    contents: GgufContents
    types: Mapping[Matrix, str]
    packed: Mapping[Piece, torch.Tensor]

    def list_tensors(self) -> list[GgufTensor]:
        """Return the tensors to write."""
        return [
            item.to_tensor(self.types[item], self.packed) if isinstance(item, Matrix) else item
            for item in self.contents.tensors
        ]


def convert_model(model: Any, tokenizer: Any | None, name: str | None = None) -> GgufContents:
    """Describe the file of a built-in architecture, without reading any matrix."""
    weights = list_weights(model)
    parameters = {gguf_name: key for key, gguf_name in map_tensor_names(model).items()}
    tensors: list[Matrix | GgufTensor] = []
    for tensor in list_gguf_tensors(model, W8A8.name, ()):
        if tensor.values.dim() != 2:
            tensors.append(tensor)
            continue
        order = torch.arange(len(tensor.values))
        if tensor.num_rotary_heads:
            order = interleave_rotary_halves(order, tensor.num_rotary_heads)
        weight = weights[parameters[tensor.name].removesuffix(".weight")]
        piece = Piece(weight, range(len(order)), compress_rows(order.argsort().numpy()))
        tensors.append(Matrix(tensor.name, tuple(tensor.values.shape), (piece,)))
    return GgufContents(
        metadata=serialize_metadata(model, tokenizer, name),
        tensors=tensors,
        num_weights=sum(param.numel() for param in model.parameters()),
    )
