"""GPT-2, whose linears keep their weights transposed, and nanoGPT, whose do not.

Letters in shapes: D width; I input features; O output features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.quant.loading.families.base import CannotDeduceError, Deduced, Family, Parts, usual

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

LINEARS = ("attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj")
NORMS = ("ln_1", "ln_2", "ln_f")


def deduce_gpt2(parts: Parts) -> Deduced:
    """Return the architecture of a GPT-2 or a nanoGPT model, told apart by one matrix's shape."""
    width = parts.size("wte.weight", 1)
    is_nano = parts.shape("h.0.attn.c_attn.weight") == (3 * width, width)
    if not is_nano and parts.shape("h.0.attn.c_attn.weight") != (width, 3 * width):
        raise CannotDeduceError(
            "its names are like GPT-2's, but h.0.attn.c_attn.weight has the shape "
            f"{list(parts.shape('h.0.attn.c_attn.weight'))} at a width of {width}"
        )
    assumed: list[str] = []
    usual_activation = "gelu" if is_nano else "gelu_new"
    activation = usual(parts.known.activation, usual_activation, "activation", assumed)
    epsilon = usual(parts.known.norm_eps, 1e-5, "norm epsilon", assumed)
    config: dict[str, Any] = {
        "model_type": "gpt2",
        "architectures": ["GPT2LMHeadModel"],
        "vocab_size": parts.size("wte.weight", 0),
        "n_positions": parts.size("wpe.weight", 0),
        "n_embd": width,
        "n_layer": parts.num_layers("h."),
        "n_head": parts.num_heads(width),
        "n_inner": parts.size("h.0.mlp.c_fc.weight", 0 if is_nano else 1),
        "activation_function": activation,
        "layer_norm_epsilon": epsilon,
        "tie_word_embeddings": parts.tied,
        "bos_token_id": None,
        "eos_token_id": None,
    }
    if not is_nano:
        return Deduced(config=config, assumed=tuple(assumed))
    return Deduced(config=config, assumed=tuple(assumed), layout="nanoGPT", convert=gpt2_from_nano)


def gpt2_from_nano(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return nanoGPT's tensors as GPT-2's: (O, I) matrices as (I, O), absent biases as zeros.

    Args:
        state: Tensors by name, "transformer." included.
    """
    converted = {}
    for name, tensor in state.items():
        module = name.removesuffix(".weight")
        is_linear = module.endswith(LINEARS) and name.endswith(".weight")
        converted[name] = tensor.t().contiguous() if is_linear else tensor
        if (is_linear or module.endswith(NORMS)) and f"{module}.bias" not in state:
            converted[f"{module}.bias"] = torch.zeros(tensor.shape[0], dtype=tensor.dtype)
    return converted


GPT2 = Family(
    name="gpt2",
    title="GPT-2",
    base="transformer.",
    anchors=("h.0.attn.c_attn.weight", "wte.weight", "wpe.weight"),
    deduce=deduce_gpt2,
    embedding="wte.weight",
    always_output=True,
)
