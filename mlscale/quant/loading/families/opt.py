"""Infer an OPT config. Its learned position table starts with two padding rows."""

from __future__ import annotations

from mlscale.quant.loading.families.base import (
    InferredConfig,
    ModelFamily,
    ModelTensors,
    use_hint_or_default,
)

FIRST_LAYER_PREFIX = "decoder.layers.0."
OPT_POSITION_OFFSET = 2
"""Rows at the start of the position table that no position uses."""


def infer_opt_config(parts: ModelTensors) -> InferredConfig:
    """Infer an OPT config from tensor names and shapes."""
    assumed: list[str] = []
    width = parts.size(f"{FIRST_LAYER_PREFIX}self_attn.q_proj.weight", 0)
    has_last_norm = parts.has("decoder.final_layer_norm.weight")
    config = {
        "model_type": "opt",
        "architectures": ["OPTModel" if parts.is_bare else "OPTForCausalLM"],
        "vocab_size": parts.size("decoder.embed_tokens.weight", 0),
        "word_embed_proj_dim": parts.size("decoder.embed_tokens.weight", 1),
        "hidden_size": width,
        "ffn_dim": parts.size(f"{FIRST_LAYER_PREFIX}fc1.weight", 0),
        "num_hidden_layers": parts.num_layers("decoder.layers."),
        "num_attention_heads": parts.num_heads(width),
        "max_position_embeddings": parts.size("decoder.embed_positions.weight", 0)
        - OPT_POSITION_OFFSET,
        "do_layer_norm_before": has_last_norm,
        "enable_bias": parts.has(f"{FIRST_LAYER_PREFIX}fc1.bias"),
        "layer_norm_elementwise_affine": parts.has(f"{FIRST_LAYER_PREFIX}final_layer_norm.weight"),
        "activation_function": use_hint_or_default(
            parts.known.activation, "relu", "activation", assumed
        ),
        "tie_word_embeddings": parts.tied,
        "pad_token_id": 1,
        "bos_token_id": None,
        "eos_token_id": None,
    }
    assumed.append(f"{'pre' if has_last_norm else 'post'}-norm blocks")
    return InferredConfig(config=config, assumed=tuple(assumed))


OPT_FAMILY = ModelFamily(
    name="opt",
    title="OPT",
    base="model.",
    anchors=(f"{FIRST_LAYER_PREFIX}self_attn.k_proj.weight", f"{FIRST_LAYER_PREFIX}fc1.weight"),
    infer_config=infer_opt_config,
    embedding="decoder.embed_tokens.weight",
)
