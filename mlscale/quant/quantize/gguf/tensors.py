"""The tensors of a GGUF file: their names, types and bytes, computed one chunk at a time.

`w8a8` and `w4-group` become Q8_0 and Q4_0 with the encoders of the `gguf` package. With any
encoder, the model receives the dequantized weights, so its metrics describe the file.

`GgufEncoder` is not a substitute for these encoders: it searches for each block's scale instead of
deriving it from the largest magnitude, so it writes different bytes for the same type.

Shape letters: O output features, I input features.

Source: the `gguf` package (tensor names and block formats).
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.streaming.chunked import CPU_CHUNK_NUMEL, split_rows
from mlscale.core.streaming.files import iter_chunks
from mlscale.core.streaming.tensor import LazyTensor, materialize, update_
from mlscale.quant.loading.gguf_header import ROPE_FACTORS_TENSOR
from mlscale.quant.loading.gguf_tensors import count_gguf_bytes, count_rotary_heads, get_gguf_names
from mlscale.quant.metrics.outputs import sqnr_db, sum_of_squares
from mlscale.quant.quantize.blocks import BlockStore
from mlscale.quant.quantize.gguf.architecture import (
    GGUF_ARCHITECTURES,
    USE_OTHER_FORMAT_HINT,
    compute_rope_factors,
)
from mlscale.quant.runtime.convert import QuantizedLayerInfo
from mlscale.quant.schemes.declarations import GGUF_TENSOR_TYPES
from mlscale.quant.structure.linears import LinearRef

GGUF_BLOCK_SIZE = 32
MAX_FLOAT16_ERROR = 1e-5
"""Relative error up to which bfloat16 weights are stored as F16, which more backends support."""


class StoredMatrix(NamedTuple):
    """The type of a matrix, and its encoded rows as uint8 unless the type has 16 bits."""

    type_name: str
    packed: Tensor | None


@dataclass(frozen=True, slots=True)
class GgufTensor:
    """A tensor to be written to a GGUF file.

    Args:
        name: Name in the file.
        values: A view of the model's parameter, possibly lazy and on any device.
        type_name: GGML tensor type, e.g. "Q8_0".
        num_rotary_heads: Number of heads whose rows are interleaved in the file; 0 for none.
        packed: The encoded rows as uint8; None if `values` is yet to be encoded.
    """

    name: str
    values: Tensor
    type_name: str
    num_rotary_heads: int = 0
    packed: Tensor | None = None

    @property
    def num_bytes(self) -> int:
        """Size in the file, without padding."""
        return count_gguf_bytes(self.values.numel(), get_tensor_type(self.type_name))

    def with_exact_half_type(self) -> GgufTensor:
        """Replace F16 with BF16, which has the same size, if the values do not fit float16."""
        if self.type_name != "F16":
            return self
        signal = float16_error = bfloat16_error = 0.0
        for chunk in iter_chunks(_as_rows(self.values)):
            signal += sum_of_squares(chunk)
            float16_error += sum_of_squares(chunk - chunk.half())
            bfloat16_error += sum_of_squares(chunk - chunk.bfloat16())
        fits = float16_error <= max(MAX_FLOAT16_ERROR**2 * signal, bfloat16_error)
        return self if fits else replace(self, type_name="BF16")

    def iter_bytes(self) -> Iterator[bytes]:
        """Yield the tensor's bytes in the file, in chunks."""
        import gguf

        values = self.values if self.packed is None else self.packed
        if self.num_rotary_heads:
            values = interleave_rotary_halves(materialize(values), self.num_rotary_heads)
        for chunk in iter_chunks(_as_rows(values)):
            array = chunk.cpu().contiguous().numpy()
            if self.packed is None:
                array = gguf.quants.quantize(array, get_tensor_type(self.type_name))
            yield array.tobytes()


def _as_rows(values: Tensor) -> Tensor:
    return values.flatten(0, -2) if values.dim() > 2 else values


def get_tensor_type(type_name: str) -> Any:
    """Return the `gguf.GGMLQuantizationType` with the given name."""
    import gguf

    return gguf.GGMLQuantizationType[type_name]


def fake_quantize_gguf_weights(
    linears: Sequence[LinearRef],
    scheme: str,
    on_progress: Callable[[str], None] = lambda name: None,
    store: BlockStore | None = None,
) -> tuple[list[QuantizedLayerInfo], list[str]]:
    """Quantize and dequantize the weights of linear layers in place, or on every read if lazy.

    A `store` receives each encoded layer under its index, and supplies those of an interrupted run.

    Returns:
        The quantized layers, and the names of the layers that were skipped because their number of
        input features is not a multiple of the block size.
    """
    type_name = GGUF_TENSOR_TYPES[scheme]
    replaced = []
    skipped = []
    for index, linear in enumerate(linears):
        on_progress(linear.name)
        w_OI = linear.weight
        if w_OI.shape[1] % GGUF_BLOCK_SIZE:
            skipped.append(linear.name)
            continue
        before_OI = materialize(w_OI)
        if store is not None and not store.has(index):
            store.save_tensors(index, {"rows": _encode_rows(before_OI, type_name)}, None)
        packed = None if store is None else store.load_tensors(index)[0]["rows"]
        round_weight = functools.partial(_round_to_blocks, type_name=type_name, packed=packed)
        after_OI = round_weight(before_OI)
        replaced.append(
            QuantizedLayerInfo(
                name=linear.name,
                features_in=w_OI.shape[1],
                features_out=w_OI.shape[0],
                is_transposed=linear.transposed,
                weight_sqnr_db=sqnr_db(before_OI, after_OI),
                num_bytes=count_gguf_bytes(w_OI.numel(), get_tensor_type(type_name)),
                num_bytes_before=4 * w_OI.numel(),
            )
        )
        if isinstance(w_OI, LazyTensor):
            update_(w_OI, round_weight)
        else:
            w_OI.copy_(after_OI)
        del before_OI, after_OI
    return replaced, skipped


def _encode_rows(w_OI: Tensor, type_name: str) -> Tensor:
    import gguf

    chunks = (chunk.cpu().contiguous().numpy() for chunk in split_rows(w_OI, CPU_CHUNK_NUMEL))
    tensor_type = get_tensor_type(type_name)
    return torch.cat([torch.from_numpy(gguf.quants.quantize(item, tensor_type)) for item in chunks])


def _round_to_blocks(w_OI: Tensor, type_name: str, packed: Tensor | None) -> Tensor:
    """Return the dequantized values of a weight, whose encoded rows may be given as `packed`."""
    import gguf

    packed = _encode_rows(w_OI, type_name) if packed is None else materialize(packed)
    rounded_OI = torch.empty_like(w_OI)
    targets = split_rows(rounded_OI, CPU_CHUNK_NUMEL)
    chunks = torch.split(packed, [len(target) for target in targets])
    for target, rows in zip(targets, chunks, strict=True):
        values = gguf.quants.dequantize(rows.numpy(), get_tensor_type(type_name))
        target.copy_(torch.from_numpy(values))
    return rounded_OI


def load_stored_matrices(
    model: Any, linears: Sequence[LinearRef], scheme: str, store: BlockStore
) -> dict[str, StoredMatrix]:
    """Return the matrices that `fake_quantize_gguf_weights` has stored, by GGUF name."""
    gguf_names = map_tensor_names(model)
    return {
        gguf_names[f"{linear.name}.weight"]: StoredMatrix(
            GGUF_TENSOR_TYPES[scheme], store.load_tensors(index)[0]["rows"]
        )
        for index, linear in enumerate(linears)
        if store.has(index)
    }


def list_gguf_tensors(
    model: Any,
    scheme: str,
    quantized: Collection[str],
    matrices: Mapping[str, StoredMatrix] | None = None,
) -> list[GgufTensor]:
    """List the tensors of a model's GGUF file in order, without reading any weight."""
    architecture = GGUF_ARCHITECTURES[model.config.model_type]
    quantized = set(quantized)
    tensors = []
    if (rope_factors := compute_rope_factors(model)) is not None:
        tensors.append(GgufTensor(ROPE_FACTORS_TENSOR, rope_factors, "F32"))
    for name, gguf_name in map_tensor_names(model).items():
        module_name = name.rpartition(".")[0]
        values = model.get_parameter(name).detach().float()
        if type(model.get_submodule(module_name)).__name__ == "Conv1D":
            values = values.t()
        packed = None
        if matrices and gguf_name in matrices:
            type_name, packed = matrices[gguf_name]
        elif values.dim() == 1:
            type_name = "F32"
        elif module_name in quantized and not values.shape[1] % GGUF_BLOCK_SIZE:
            type_name = GGUF_TENSOR_TYPES[scheme]
        else:
            type_name = "F16"
        num_heads = count_rotary_heads(architecture, model.config, gguf_name)
        tensors.append(GgufTensor(gguf_name, values, type_name, num_heads, packed))
    return tensors


def map_tensor_names(model: Any) -> dict[str, str]:
    """Return the GGUF name of each parameter. A tied LM head is omitted.

    Raises:
        UserError: A parameter has no counterpart in llama.cpp.
    """
    config = model.config
    embedding = model.get_input_embeddings().weight
    names = [
        name
        for name, param in model.named_parameters(remove_duplicate=False)
        if not (name.startswith("lm_head") and param is embedding)
    ]
    prefix = f"{model.base_model_prefix}." if model.base_model is model else ""
    architecture = GGUF_ARCHITECTURES[config.model_type]
    gguf_names = get_gguf_names(architecture, config, [prefix + name for name in names])
    for name in names:
        if prefix + name not in gguf_names:
            raise UserError(
                f"GGUF export does not support the parameter {name}", USE_OTHER_FORMAT_HINT
            )
    return {name: gguf_names[prefix + name] for name in names}


def interleave_rotary_halves(tensor: Tensor, num_heads: int) -> Tensor:
    """Reorder the rows of a query or key projection for llama.cpp's `llama` architecture.

    llama.cpp rotates adjacent features together, and transformers features half a head apart.
    """
    halves = tensor.view(num_heads, 2, -1, *tensor.shape[1:])
    return halves.transpose(1, 2).reshape(tensor.shape)
