"""Llama as Meta and llama2.c lay it out: other names, and rotary positions on neighboring pairs.

There the features 2i and 2i + 1 of a head turn together; transformers turns i and i + head_dim/2.
Reordering the rows of queries and keys carries one into the other exactly.

Letters in shapes: O rows of all heads; I input features.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from mlscale.quant.loading.families.base import CannotDeduceError, Deduced, Family, Parts, usual

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch import Tensor

NAMES = {
    "attention.wq": "self_attn.q_proj",
    "attention.wk": "self_attn.k_proj",
    "attention.wv": "self_attn.v_proj",
    "attention.wo": "self_attn.o_proj",
    "feed_forward.w1": "mlp.gate_proj",
    "feed_forward.w2": "mlp.down_proj",
    "feed_forward.w3": "mlp.up_proj",
    "attention_norm": "input_layernorm",
    "ffn_norm": "post_attention_layernorm",
}
OUTSIDE = {
    "tok_embeddings.weight": "model.embed_tokens.weight",
    "norm.weight": "model.norm.weight",
    "output.weight": "lm_head.weight",
}
IN_LAYER = re.compile(r"layers\.(\d+)\.(.+)\.weight")


def deduce_meta(parts: Parts) -> Deduced:
    """Return the architecture of a Llama in Meta's layout."""
    assumed: list[str] = []
    known = parts.known
    width = parts.size("tok_embeddings.weight", 1)
    heads = parts.num_heads(parts.size("layers.0.attention.wq.weight", 0))
    head_dim = parts.size("layers.0.attention.wq.weight", 0) // heads
    kv_heads, left = divmod(parts.size("layers.0.attention.wk.weight", 0), head_dim)
    if left or not kv_heads or head_dim % 2:
        raise CannotDeduceError(f"{heads} heads do not fit its keys: give the right --heads")
    config = {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "vocab_size": parts.size("tok_embeddings.weight", 0),
        "hidden_size": width,
        "intermediate_size": parts.size("layers.0.feed_forward.w1.weight", 0),
        "num_hidden_layers": parts.num_layers("layers."),
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "head_dim": head_dim,
        "tie_word_embeddings": parts.tied,
        "rms_norm_eps": usual(known.norm_eps, 1e-5, "norm epsilon", assumed),
        "rope_theta": usual(known.rotary_base, 10000.0, "rotary base", assumed),
        "max_position_embeddings": known.positions or 131072,
    }

    def convert(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {_renamed(name): _reordered(name, each, head_dim) for name, each in state.items()}

    return Deduced(config=config, assumed=tuple(assumed), layout="Meta", convert=convert)


def halves_from_pairs(weight_OI: Tensor, head_dim: int) -> Tensor:
    """Return a projection whose heads turn halves where the given one's turn pairs.

    Args:
        weight_OI: (O, I) of queries or keys.
        head_dim: Features of a head.
    """
    num_out, num_in = weight_OI.shape
    paired = weight_OI.reshape(num_out // head_dim, head_dim // 2, 2, num_in)
    return paired.transpose(1, 2).reshape(num_out, num_in)


def _renamed(name: str) -> str:
    found = IN_LAYER.fullmatch(name)
    if found is None or found[2] not in NAMES:
        return OUTSIDE.get(name, name)
    return f"model.layers.{found[1]}.{NAMES[found[2]]}.weight"


def _reordered(name: str, tensor: Tensor, head_dim: int) -> Tensor:
    if name.endswith(("attention.wq.weight", "attention.wk.weight")):
        return halves_from_pairs(tensor, head_dim)
    return tensor


LLAMA_META = Family(
    name="llama",
    title="Llama in Meta's layout",
    base="",
    anchors=("layers.0.attention.wq.weight", "tok_embeddings.weight"),
    deduce=deduce_meta,
    heads=(),
    outputs=("output.weight",),
    embedding="tok_embeddings.weight",
)
