"""Infer a GPT-NeoX or Pythia config. Their fused QKV weight is interleaved by head."""

from __future__ import annotations

from mlscale.quant.loading.families.base import (
    InferredConfig,
    ModelFamily,
    ModelTensors,
    use_hint_or_default,
)

FIRST_LAYER_PREFIX = "layers.0."
DEFAULT_ROTARY_FRACTION = 0.25


def infer_gpt_neox_config(parts: ModelTensors) -> InferredConfig:
    """Infer a GPT-NeoX config from tensor names and shapes."""
    assumed: list[str] = []
    known = parts.known
    width = parts.size("embed_in.weight", 1)
    heads = parts.num_heads(width)
    rotary_fraction = _infer_rotary_fraction(parts, width // heads)
    config = {
        "model_type": "gpt_neox",
        "architectures": ["GPTNeoXModel" if parts.is_bare else "GPTNeoXForCausalLM"],
        "vocab_size": parts.size("embed_in.weight", 0),
        "hidden_size": width,
        "intermediate_size": parts.size(f"{FIRST_LAYER_PREFIX}mlp.dense_h_to_4h.weight", 0),
        "num_hidden_layers": parts.num_layers("layers."),
        "num_attention_heads": heads,
        "attention_bias": parts.has(f"{FIRST_LAYER_PREFIX}attention.query_key_value.bias"),
        "hidden_act": use_hint_or_default(known.activation, "gelu", "activation", assumed),
        "layer_norm_eps": use_hint_or_default(known.norm_eps, 1e-5, "norm epsilon", assumed),
        "rotary_pct": use_hint_or_default(
            rotary_fraction, DEFAULT_ROTARY_FRACTION, "rotary fraction", assumed
        ),
        "rotary_emb_base": use_hint_or_default(known.rotary_base, 10000, "rotary base", assumed),
        "max_position_embeddings": known.positions or 2048,
        "use_parallel_residual": True,
        "tie_word_embeddings": parts.tied,
        "bos_token_id": None,
        "eos_token_id": None,
    }
    assumed.append("parallel attention and feed-forward blocks")
    return InferredConfig(config=config, assumed=tuple(assumed))


def _infer_rotary_fraction(parts: ModelTensors, head_dim: int) -> float | None:
    frequencies = parts.constants.get(f"{FIRST_LAYER_PREFIX}attention.rotary_emb.inv_freq")
    return None if frequencies is None else 2 * frequencies.numel() / head_dim


GPT_NEOX_FAMILY = ModelFamily(
    name="gpt_neox",
    title="GPT-NeoX",
    base="gpt_neox.",
    anchors=(f"{FIRST_LAYER_PREFIX}attention.query_key_value.weight", "embed_in.weight"),
    infer_config=infer_gpt_neox_config,
    heads=(r"(?:embed_out|lm_head)\.weight",),
    outputs=("embed_out.weight", "lm_head.weight"),
    embedding="embed_in.weight",
)
