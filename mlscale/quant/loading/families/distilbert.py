"""Infer a DistilBERT config. It has its own tensor names and no token type embeddings."""

from __future__ import annotations

from mlscale.quant.loading.families.base import (
    InferredConfig,
    ModelFamily,
    ModelTensors,
    use_hint_or_default,
)

FIRST_LAYER_PREFIX = "transformer.layer.0."


def infer_distilbert_config(parts: ModelTensors) -> InferredConfig:
    """Infer a DistilBERT config from tensor names and shapes."""
    assumed: list[str] = []
    width = parts.size("embeddings.word_embeddings.weight", 1)
    config = {
        "model_type": "distilbert",
        "architectures": [f"DistilBert{parts.encoder_head}"],
        "vocab_size": parts.size("embeddings.word_embeddings.weight", 0),
        "dim": width,
        "hidden_dim": parts.size(f"{FIRST_LAYER_PREFIX}ffn.lin1.weight", 0),
        "n_layers": parts.num_layers("transformer.layer."),
        "n_heads": parts.num_heads(width),
        "max_position_embeddings": parts.size("embeddings.position_embeddings.weight", 0),
        "activation": use_hint_or_default(parts.known.activation, "gelu", "activation", assumed),
        "tie_word_embeddings": parts.tied,
        **parts.labels,
    }
    return InferredConfig(config=config, assumed=tuple(assumed))


DISTILBERT_FAMILY = ModelFamily(
    name="distilbert",
    title="DistilBERT",
    base="distilbert.",
    anchors=(f"{FIRST_LAYER_PREFIX}attention.q_lin.weight", "embeddings.word_embeddings.weight"),
    infer_config=infer_distilbert_config,
    heads=(r"vocab_.+", r"pre_classifier\..+", r"classifier\..+", r"qa_outputs\..+"),
    outputs=("vocab_projector.weight",),
    embedding="embeddings.word_embeddings.weight",
)
