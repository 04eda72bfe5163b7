"""Check that a model can be exported to GGUF, round its weights, and write the file.

GGUF quantizes weights only, in blocks of 32 input features with one float16 scale: Q8_0 and Q4_0.
The in-memory model receives the dequantized weights, so its metrics describe the file.

Shape letters: O output features, I input features.

Source: the `gguf` package (tensor names and block formats), and ggml's `docs/gguf.md` (metadata).
"""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.errors import UserError
from mlscale.core.files import translate_write_errors
from mlscale.quant.loading.formatting import sanitize_for_display
from mlscale.quant.loading.gguf_header import ROPE_FACTORS_TENSOR
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.quantize.gguf.architecture import (
    GGUF_ARCHITECTURES,
    USE_OTHER_FORMAT_HINT,
    check_architecture,
    compute_rope_factors,
    write_hyperparameters,
)
from mlscale.quant.quantize.gguf.vocabulary import (
    check_tokenizer,
    convert_tokenizer,
    write_vocabulary,
)
from mlscale.quant.runtime.convert import QuantizedLayerInfo

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from torch import Tensor

    from mlscale.quant.linears import Linear

GGUF_TENSOR_TYPES = {"w8a8": "Q8_0", "w4-group": "Q4_0"}
"""The GGUF tensor type of each supported scheme."""
GGUF_BLOCK_SIZE = 32
GGUF_FILE_NAME = "model.gguf"
MAX_FLOAT16_ERROR = 1e-5
"""Relative error up to which bfloat16 weights are stored as F16, which more backends support."""
WEIGHT_FILE_SUFFIXES = (".pt", ".pth", ".bin", ".ckpt", ".safetensors", ".gguf")


def check_gguf_support(model: Any, scheme: str, tokenizer: Any | None = None) -> list[str]:
    """Check that a GGUF file can represent a model and its tokenizer, without running the model.

    Returns:
        Notes on every known difference between the model and the file.

    Raises:
        UserError: The model, scheme or tokenizer is not supported, or `gguf` is not installed.
    """
    if find_spec("gguf") is None:
        raise UserError("GGUF export requires the gguf package", "pip install 'mlscale[gguf]'")
    notes = check_architecture(model)
    _map_tensor_names(model)
    if scheme not in GGUF_TENSOR_TYPES:
        raise UserError(
            f"GGUF export does not support --scheme {scheme}",
            f"use --scheme {' or '.join(GGUF_TENSOR_TYPES)}",
        )
    if tokenizer is None:
        return [*notes, "the GGUF file has no tokenizer, so llama.cpp cannot run it on text"]
    return notes + check_tokenizer(tokenizer, model)


def fake_quantize_gguf_weights(
    linears: Sequence[Linear], scheme: str
) -> tuple[list[QuantizedLayerInfo], list[str]]:
    """Quantize and dequantize the weights of linear layers in place.

    Returns:
        The quantized layers, and the names of the layers that were skipped because their number of
        input features is not a multiple of the block size.
    """
    import gguf

    tensor_type = gguf.GGMLQuantizationType[GGUF_TENSOR_TYPES[scheme]]
    replaced, skipped = [], []
    for linear in linears:
        w_OI = linear.weight
        if w_OI.shape[1] % GGUF_BLOCK_SIZE:
            skipped.append(linear.name)
            continue
        before_OI = w_OI.clone()
        blocks = gguf.quants.quantize(before_OI.contiguous().numpy(), tensor_type)
        w_OI.copy_(torch.from_numpy(gguf.quants.dequantize(blocks, tensor_type)))
        replaced.append(
            QuantizedLayerInfo(
                name=linear.name,
                features_in=w_OI.shape[1],
                features_out=w_OI.shape[0],
                is_transposed=linear.transposed,
                weight_sqnr_db=sqnr_db(before_OI, w_OI),
                num_bytes=blocks.nbytes,
                num_bytes_before=4 * w_OI.numel(),
            )
        )
    return replaced, skipped


def write_gguf(
    directory: Path,
    model: Any,
    tokenizer: Any | None,
    scheme: str,
    quantized: Collection[str],
    *,
    name: str | None = None,
) -> list[str]:
    """Write a model and its tokenizer as one GGUF file, and return the names of the files written.

    Args:
        directory: Output directory, created if missing.
        model: A transformers model whose weights `fake_quantize_gguf_weights` has rounded.
        tokenizer: The model's tokenizer, or None.
        scheme: The scheme that was passed to `fake_quantize_gguf_weights`.
        quantized: Names of the quantized layers.
        name: The model's name, Hub ID or path. Default: the name in the model's config.

    Raises:
        UserError: The model or the tokenizer is not supported.
        WorkFailed: The disk is full.
    """
    import gguf

    check_architecture(model)
    architecture = GGUF_ARCHITECTURES[model.config.model_type]
    temporary = directory / f".{GGUF_FILE_NAME}.tmp"
    writer = gguf.GGUFWriter(temporary, architecture)
    writer.add_string("general.type", "model")
    writer.add_name(_get_model_name(name or model.config.name_or_path, model.config.model_type))
    writer.add_file_type(
        gguf.LlamaFileType[f"MOSTLY_{GGUF_TENSOR_TYPES[scheme] if quantized else 'F16'}"]
    )
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    write_hyperparameters(writer, model)
    if tokenizer is None:
        writer.add_tokenizer_model("no_vocab")
    else:
        write_vocabulary(writer, convert_tokenizer(tokenizer, model).vocabulary)
    _add_tensors(writer, model, GGUF_TENSOR_TYPES[scheme], set(quantized))
    with translate_write_errors(directory / GGUF_FILE_NAME):
        directory.mkdir(parents=True, exist_ok=True)
        try:
            writer.write_header_to_file()
            writer.write_kv_data_to_file()
            writer.write_tensors_to_file()
        finally:
            writer.close()
        temporary.replace(directory / GGUF_FILE_NAME)
    return [GGUF_FILE_NAME]


def interleave_rotary_halves(tensor: Tensor, num_heads: int) -> Tensor:
    """Reorder the rows of a query or key projection for llama.cpp's `llama` architecture.

    llama.cpp rotates adjacent features together, and transformers features half a head apart.
    """
    halves = tensor.view(num_heads, 2, -1, *tensor.shape[1:])
    return halves.transpose(1, 2).reshape(tensor.shape)


def _get_model_name(source: str | None, default: str) -> str:
    """Return `general.name` for a Hub ID or path, without revealing the directories above it."""
    path = Path(source or "")
    name = path.stem if path.suffix in WEIGHT_FILE_SUFFIXES else path.name
    if path.parent.name == "snapshots":  # the Hub cache: models--OWNER--NAME/snapshots/COMMIT
        name = path.parent.parent.name.rpartition("--")[2]
    name = sanitize_for_display(name.strip(".")) or default
    # Some names change how a file is read: llama.cpp strips whitespace next to special tokens for
    # Phi-3 and ModernBERT, and transformers adds a sliding window if the name is "mistral".
    name = re.sub(r"(?i)(phi)-?(?=3)|(modern)-(?=bert)", r"\1\2 ", name)
    return "Mistral" if name == "mistral" else name


def _map_tensor_names(model: Any) -> dict[str, str]:
    """Return the GGUF name of each parameter. A tied LM head is omitted.

    Raises:
        UserError: A parameter has no counterpart in llama.cpp.
    """
    import gguf

    architecture = GGUF_ARCHITECTURES[model.config.model_type]
    key = next(key for key, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture)
    name_map = gguf.get_tensor_name_map(key, model.config.num_hidden_layers)
    embedding = model.get_input_embeddings().weight
    names = {}
    for name, param in model.named_parameters(remove_duplicate=False):
        if name.startswith("lm_head") and param is embedding:
            continue
        gguf_name = name_map.get_name(name, try_suffixes=(".weight", ".bias"))
        if gguf_name is None:
            raise UserError(
                f"GGUF export does not support the parameter {name}", USE_OTHER_FORMAT_HINT
            )
        names[name] = gguf_name
    return names


def _add_tensors(writer: Any, model: Any, quantized_type: str, quantized: set[str]) -> None:
    import gguf

    config = model.config
    num_rotary_heads = {}
    if GGUF_ARCHITECTURES[config.model_type] == "llama":
        num_rotary_heads["q_proj"] = config.num_attention_heads
        num_rotary_heads["k_proj"] = config.num_key_value_heads
    if (rope_factors := compute_rope_factors(model)) is not None:
        writer.add_tensor(ROPE_FACTORS_TENSOR, rope_factors.numpy())
    for name, gguf_name in _map_tensor_names(model).items():
        module_name = name.rpartition(".")[0]
        tensor = model.get_parameter(name).detach().float()
        if type(model.get_submodule(module_name)).__name__ == "Conv1D":
            tensor = tensor.t()
        if num_heads := num_rotary_heads.get(module_name.rpartition(".")[2]):
            tensor = interleave_rotary_halves(tensor, num_heads)
        if tensor.dim() == 1:
            type_name = "F32"
        else:
            type_name = quantized_type if module_name in quantized else _choose_half_type(tensor)
        tensor_type = gguf.GGMLQuantizationType[type_name]
        data = gguf.quants.quantize(tensor.contiguous().numpy(), tensor_type)
        writer.add_tensor(gguf_name, data, raw_dtype=tensor_type)


def _choose_half_type(tensor: Tensor) -> str:
    """Return "F16", or "BF16" for values that overflow or underflow float16."""
    float16_error = (tensor - tensor.half()).norm()
    if float16_error <= MAX_FLOAT16_ERROR * tensor.norm():
        return "F16"
    return "F16" if float16_error <= (tensor - tensor.bfloat16()).norm() else "BF16"
