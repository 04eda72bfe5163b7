"""GPT-2 written as OPT, the same network with `nn.Linear` in place of `Conv1D`.

The format of compressed-tensors has no place for `Conv1D`. OPT has a matrix each for queries, keys
and values, keeps matrices transposed, and numbers positions from 2. (GPTBigCode is closer to GPT-2,
but vLLM takes the rows of its fused matrix in another order than transformers does.)
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch.nn import functional as F

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch import Tensor, nn

TWINS = {
    "GPT2Model": "OPTModel",
    "GPT2LMHeadModel": "OPTForCausalLM",
    "GPT2ForSequenceClassification": "OPTForSequenceClassification",
    "GPT2ForQuestionAnswering": "OPTForQuestionAnswering",
}
FIXED = {
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "add_cross_attention": False,
    "layer_norm_epsilon": 1e-5,
}
"""Settings that OPT lacks, and what it computes with."""
AROUND = {"wte": "embed_tokens", "wpe": "embed_positions", "ln_f": "final_layer_norm"}
FUSED = "attn.c_attn"
"""What gives queries, keys and values."""
OF_LAYERS = {
    "ln_1": ["self_attn_layer_norm"],
    FUSED: ["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"],
    "attn.c_proj": ["self_attn.out_proj"],
    "ln_2": ["final_layer_norm"],
    "mlp.c_fc": ["fc1"],
    "mlp.c_proj": ["fc2"],
}
MATRICES = ("c_attn", "c_proj", "c_fc")
OFFSET = 2
"""Rows of OPT's table of positions that no token has."""


def has_twin(model: nn.Module) -> bool:
    """Return whether a model can be written as OPT."""
    config: Any = getattr(model, "config", None)
    return type(model).__name__ in TWINS and all(
        getattr(config, name) == value for name, value in FIXED.items()
    )


def is_twin(description: Mapping[str, Any], settings: Mapping[str, Any]) -> bool:
    """Return whether GPT-2 was written as OPT.

    Args:
        description: Of the quantized model.
        settings: The content of its `config.json`.
    """
    return description.get("class") in TWINS and settings.get("model_type") == "opt"


def twin_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of `config.json` for OPT; that of GPT-2 stays beside it."""
    return {
        **settings,
        "model_type": "opt",
        "architectures": [TWINS[name] for name in settings["architectures"]],
        "hidden_size": settings["n_embd"],
        "word_embed_proj_dim": settings["n_embd"],
        "ffn_dim": settings["n_inner"] or 4 * settings["n_embd"],
        "num_hidden_layers": settings["n_layer"],
        "num_attention_heads": settings["n_head"],
        "max_position_embeddings": settings["n_positions"],
        "do_layer_norm_before": True,
        "dropout": settings["resid_pdrop"],
        "attention_dropout": settings["attn_pdrop"],
    }


def twin_names(settings: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return what OPT calls each module of GPT-2, but for heads, which are called the same.

    Args:
        settings: The content of either's `config.json`.
    """
    is_bare = settings["architectures"][0] in ("GPT2Model", "OPTModel")
    own, theirs = ("", "decoder.") if is_bare else ("transformer.", "model.decoder.")
    names = {f"{own}{one}": [f"{theirs}{other}"] for one, other in AROUND.items()}
    for number in range(int(settings["n_layer"])):
        for one, others in OF_LAYERS.items():
            names[f"{own}h.{number}.{one}"] = [f"{theirs}layers.{number}.{to}" for to in others]
    return names


def as_twin(tensors: Mapping[str, Tensor], names: Mapping[str, list[str]]) -> dict[str, Tensor]:
    """Return GPT-2's tensors as OPT has them.

    Args:
        tensors: By name, those of layers of integers as compressed-tensors has them.
        names: What `twin_names` returned.
    """
    found: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        owner, _, part = name.rpartition(".")
        others = names.get(owner, [owner])
        if _is_float_matrix(name, tensors):
            tensor = tensor.T
        elif owner.endswith("wpe"):
            tensor = F.pad(tensor, (0, 0, OFFSET, 0))
        if part == "weight_shape":
            parts = [torch.tensor([int(tensor[0]) // len(others), int(tensor[1])])] * len(others)
        else:
            parts = list(tensor.chunk(len(others)))
        found |= {f"{other}.{part}": one for other, one in zip(others, parts, strict=True)}
    return found


def from_twin(tensors: Mapping[str, Tensor], names: Mapping[str, list[str]]) -> dict[str, Tensor]:
    """Return OPT's tensors as GPT-2 has them: undo `as_twin`.

    Raises:
        KeyError: One of three that belong together is missing.
    """
    first = {others[0]: (name, others) for name, others in names.items()}
    rest = {other for others in names.values() for other in others[1:]}
    found: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        owner, _, part = name.rpartition(".")
        if owner in rest:
            continue
        own, others = first.get(owner, (owner, [owner]))
        if own.endswith("wpe"):
            tensor = tensor[OFFSET:]
        elif part == "weight_shape":
            tensor = torch.tensor([int(tensor[0]) * len(others), int(tensor[1])])
        elif len(others) > 1:
            tensor = torch.cat([tensors[f"{other}.{part}"] for other in others])
        found[f"{own}.{part}"] = tensor
    return {name: one.T if _is_float_matrix(name, found) else one for name, one in found.items()}


def _is_float_matrix(name: str, tensors: Mapping[str, Tensor]) -> bool:
    """Return whether a tensor of GPT-2 is the weight of a `Conv1D`."""
    owner, _, part = name.rpartition(".")
    return part == "weight" and owner.endswith(MATRICES) and f"{name}_scale" not in tensors
