"""A tiny Qwen3-MoE checkpoint, and GGUF templates of it that the `gguf` package writes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import gguf
from gguf_sources import make_backend, make_model, save_tokenizer

from mlscale.quant.quantize.gguf.architecture import write_hyperparameters
from mlscale.quant.quantize.gguf.vocabulary import convert_tokenizer, write_vocabulary

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    import torch

NUM_EXPERTS, NUM_ACTIVE, EXPERT_WIDTH = 4, 2, 32


def make_moe(**settings: Any) -> Any:
    """Return a mixture of experts whose weights are exact in bfloat16."""
    experts = {"num_experts": NUM_EXPERTS, "num_experts_per_tok": NUM_ACTIVE}
    experts |= {"moe_intermediate_size": EXPERT_WIDTH, "norm_topk_prob": True}
    model = make_model("qwen3_moe", **(experts | settings)).requires_grad_(False)
    for param in model.parameters():
        param.copy_((param / param.dim()).bfloat16())
    return model


def save_checkpoint(model: Any, directory: Path) -> Any:
    """Save a model with a tokenizer, and return the tokenizer."""
    model.save_pretrained(directory)
    return save_tokenizer(make_backend("qwen2"), directory)


def convert_tensors(model: Any) -> dict[str, torch.Tensor]:
    """Return copies of a model's tensors under their GGUF names, with split experts."""
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.QWEN3MOE, model.config.num_hidden_layers)
    tensors = {}
    for name, param in model.named_parameters():
        if "experts" in name:
            kinds = ("gate", "up") if "gate_up" in name else ("down",)
            for kind, part in zip(kinds, param.chunk(len(kinds), 1), strict=True):
                tensors[f"blk.{name.split('.')[2]}.ffn_{kind}_exps.weight"] = part.clone()
        else:
            tensors[names.get_name(name, (".weight", ".bias"))] = param.clone()
    return tensors


def write_template(
    path: Path,
    model: Any,
    tokenizer: Any = None,
    *,
    tensors: dict[str, torch.Tensor] | None = None,
    type_name: str = "F16",
    edit: Callable[[Any], object] = lambda writer: None,
    **writer_options: Any,
) -> str:
    """Write a template, after passing its writer to `edit`, and return the path."""
    writer = gguf.GGUFWriter(path, "qwen3moe", **writer_options)
    write_hyperparameters(writer, model)
    writer.add_expert_count(NUM_EXPERTS)
    writer.add_expert_used_count(NUM_ACTIVE)
    writer.add_expert_feed_forward_length(EXPERT_WIDTH)
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_F16)
    if tokenizer is not None:
        write_vocabulary(writer, convert_tokenizer(tokenizer, model).vocabulary)
    edit(writer)
    for name, tensor in (tensors or convert_tensors(model)).items():
        is_small = tensor.dim() == 1 or "gate_inp" in name
        dtype = gguf.GGMLQuantizationType["F32" if is_small else type_name]
        writer.add_tensor(name, gguf.quantize(tensor.contiguous().numpy(), dtype), raw_dtype=dtype)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return str(path)
