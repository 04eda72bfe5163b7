"""Infer a BLOOM config. BLOOM uses ALiBi and a layer norm after the embeddings."""

from __future__ import annotations

from mlscale.quant.loading.families.base import (
    InferredConfig,
    ModelFamily,
    ModelTensors,
    use_hint_or_default,
)


def infer_bloom_config(parts: ModelTensors) -> InferredConfig:
    """Infer a BLOOM config from tensor names and shapes."""
    assumed: list[str] = []
    width = parts.size("word_embeddings.weight", 1)
    config = {
        "model_type": "bloom",
        "architectures": ["BloomModel" if parts.is_bare else "BloomForCausalLM"],
        "vocab_size": parts.size("word_embeddings.weight", 0),
        "hidden_size": width,
        "n_layer": parts.num_layers("h."),
        "n_head": parts.num_heads(width),
        "layer_norm_epsilon": use_hint_or_default(
            parts.known.norm_eps, 1e-5, "norm epsilon", assumed
        ),
        "tie_word_embeddings": parts.tied,
        "bos_token_id": None,
        "eos_token_id": None,
        "pad_token_id": None,
    }
    assumed.append("residual connections taken before the layer norms")
    return InferredConfig(config=config, assumed=tuple(assumed))


BLOOM_FAMILY = ModelFamily(
    name="bloom",
    title="BLOOM",
    base="transformer.",
    anchors=("h.0.self_attention.query_key_value.weight", "word_embeddings_layernorm.weight"),
    infer_config=infer_bloom_config,
    embedding="word_embeddings.weight",
)
