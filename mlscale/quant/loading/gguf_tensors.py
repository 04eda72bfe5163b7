"""Lazy tensors backed by a GGUF file, under the names and layouts that Transformers uses."""

from __future__ import annotations

import math
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from mlscale.core.streaming.files import WeightsReader
from mlscale.core.streaming.sources import (
    CPU_CONVERSION_CHUNK_NUMEL,
    GPU_CONVERSION_CHUNK_NUMEL,
    ComputedSource,
    FileSource,
    TensorSource,
)
from mlscale.core.streaming.tensor import CPU, LazyTensor, materialize
from mlscale.quant.loading.gguf_header import GgufHeader, GgufTensorInfo


@dataclass(frozen=True, slots=True)
class GgufSource:
    """The bytes of a GGML tensor. A read dequantizes only the blocks that it covers."""

    data: TensorSource
    tensor_type: Any
    dtype = torch.float32
    is_seekable = True

    def read(self, start: int, stop: int, device: torch.device) -> Tensor:
        """Read and dequantize the values in [start, stop), and move them to the device."""
        import gguf

        block_numel, block_bytes = gguf.GGML_QUANT_SIZES[self.tensor_type]
        values = torch.empty(stop - start, device=device)
        step = CPU_CONVERSION_CHUNK_NUMEL if device.type == "cpu" else GPU_CONVERSION_CHUNK_NUMEL
        for first in range(start, stop, step):
            count = min(stop - first, step)
            first_block, skip = divmod(first, block_numel)
            num_blocks = math.ceil((skip + count) / block_numel)
            first_byte = first_block * block_bytes
            data = self.data.read(first_byte, first_byte + num_blocks * block_bytes, CPU).numpy()
            chunk = torch.from_numpy(dequantize_in_threads(data, self.tensor_type))
            values[first - start : first - start + count] = chunk[skip : skip + count]
        return values


def dequantize_in_threads(data: np.ndarray, tensor_type: Any) -> np.ndarray:
    """Like `gguf.dequantize`, which uses one core, with a thread for each chunk of the array."""
    import gguf

    block_numel, block_bytes = gguf.GGML_QUANT_SIZES[tensor_type]
    step = CPU_CONVERSION_CHUNK_NUMEL // block_numel
    if data.dtype != np.uint8 or data.size < 2 * step * block_bytes:
        return gguf.quants.dequantize(data, tensor_type)
    blocks = data.reshape(-1, block_bytes)
    values = np.empty((len(blocks), block_numel), np.float32)

    def dequantize(first: int) -> None:
        chunk = blocks[first : first + step].reshape(-1)
        values[first : first + step].reshape(-1)[:] = gguf.quants.dequantize(chunk, tensor_type)

    with ThreadPoolExecutor(torch.get_num_threads()) as pool:
        list(pool.map(dequantize, range(0, len(blocks), step)))
    return values.reshape(*data.shape[:-1], -1)


def read_gguf_tensors_lazily(
    path: Path, header: GgufHeader, config: Any, names: Iterable[str]
) -> dict[str, Tensor]:
    """Return the named tensors of a Transformers model, omitting those that the file lacks.

    Raises:
        ValueError: A tensor is invalid.
        NotImplementedError: The `gguf` package cannot dequantize a tensor type.
    """
    file = WeightsReader(path)
    tensors = {}
    for name, gguf_name in get_gguf_names(header.architecture, config, names).items():
        if gguf_name not in header.tensors:
            continue
        tensor = open_gguf_tensor(file, header.tensors[gguf_name])
        if num_heads := count_rotary_heads(header.architecture, config, gguf_name):
            tensor = _separate_rotary_halves(tensor, num_heads)
        if tensor.dim() < 2:
            tensor = materialize(tensor)
        elif header.architecture == "gpt2" and gguf_name.startswith("blk."):  # Conv1D layers
            tensor = tensor.t()
        tensors[name] = tensor
    return tensors


def get_gguf_names(architecture: str, config: Any, names: Iterable[str]) -> dict[str, str]:
    """Map Transformers tensor names to GGUF names, omitting those without a counterpart."""
    import gguf

    key = next(key for key, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture)
    name_map = gguf.get_tensor_name_map(key, config.num_hidden_layers)
    return {
        name: gguf_name
        for name in names
        if (gguf_name := name_map.get_name(name, try_suffixes=(".weight", ".bias")))
    }


def count_rotary_heads(architecture: str, config: Any, gguf_name: str) -> int:
    """Return the number of heads whose rows llama.cpp interleaves in a tensor; 0 for none."""
    if architecture != "llama":
        return 0
    num_heads = {"attn_q": config.num_attention_heads, "attn_k": config.num_key_value_heads}
    return int(num_heads.get(gguf_name.split(".")[-2], 0))


def count_gguf_bytes(numel: int, tensor_type: Any) -> int:
    """Return the size of `numel` values in a GGML tensor type."""
    import gguf

    block_numel, block_bytes = gguf.GGML_QUANT_SIZES[tensor_type]
    return int(numel // block_numel * block_bytes)


def open_gguf_tensor(file: WeightsReader, info: GgufTensorInfo) -> Tensor:
    """Return the lazy float32 values of a tensor. See `read_gguf_tensors_lazily` for errors."""
    import gguf

    tensor_type = gguf.GGMLQuantizationType(info.tensor_type)
    if not info.shape or info.shape[-1] % gguf.GGML_QUANT_SIZES[tensor_type][0]:
        raise ValueError(f"{info.name} has an invalid shape for {tensor_type.name}")
    source = GgufSource(FileSource(file, info.offset, torch.uint8), tensor_type)
    source.read(0, 1, CPU)  # fails for a type that cannot be dequantized
    return LazyTensor.from_source(source, info.shape)


def _separate_rotary_halves(tensor: Tensor, num_heads: int) -> Tensor:
    """Reorder each head's rows from llama.cpp's adjacent pairs to Transformers' two halves."""
    pairs = tensor.view(num_heads, -1, 2, *tensor.shape[1:])
    source = ComputedSource(lambda: materialize(pairs).transpose(1, 2), tensor.dtype)
    return LazyTensor.from_source(source, tensor.shape)
