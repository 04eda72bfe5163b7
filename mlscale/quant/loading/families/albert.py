"""Infer an ALBERT config. Its layers share weights, so shapes do not reveal the layer count."""

from __future__ import annotations

import re

from mlscale.quant.loading.families.base import (
    InferredConfig,
    ModelFamily,
    ModelTensors,
    use_hint_or_default,
)

FIRST_LAYER_PREFIX = "encoder.albert_layer_groups.0.albert_layers.0."
DEFAULT_NUM_LAYERS = 12


def infer_albert_config(parts: ModelTensors) -> InferredConfig:
    """Infer an ALBERT config from tensor names and shapes."""
    assumed: list[str] = []
    width = parts.size(f"{FIRST_LAYER_PREFIX}attention.query.weight", 0)
    inner = re.compile(r"encoder\.albert_layer_groups\.0\.albert_layers\.(\d+)\.")
    config = {
        "model_type": "albert",
        "architectures": [f"Albert{parts.encoder_head}"],
        "vocab_size": parts.size("embeddings.word_embeddings.weight", 0),
        "embedding_size": parts.size("embeddings.word_embeddings.weight", 1),
        "hidden_size": width,
        "intermediate_size": parts.size(f"{FIRST_LAYER_PREFIX}ffn.weight", 0),
        "num_hidden_layers": use_hint_or_default(
            parts.known.layers, DEFAULT_NUM_LAYERS, "number of layers (they share weights)", assumed
        ),
        "num_hidden_groups": parts.num_layers("encoder.albert_layer_groups."),
        "inner_group_num": len({match[1] for name in parts.state if (match := inner.match(name))}),
        "num_attention_heads": parts.num_heads(width),
        "max_position_embeddings": parts.size("embeddings.position_embeddings.weight", 0),
        "type_vocab_size": parts.size("embeddings.token_type_embeddings.weight", 0),
        "hidden_act": use_hint_or_default(
            parts.known.activation, "gelu_new", "activation", assumed
        ),
        "layer_norm_eps": use_hint_or_default(parts.known.norm_eps, 1e-12, "norm epsilon", assumed),
        "tie_word_embeddings": parts.tied,
        "bos_token_id": None,
        "eos_token_id": None,
        **parts.labels,
    }
    return InferredConfig(config=config, assumed=tuple(assumed))


ALBERT_FAMILY = ModelFamily(
    name="albert",
    title="ALBERT",
    base="albert.",
    anchors=(f"{FIRST_LAYER_PREFIX}attention.query.weight", "embeddings.word_embeddings.weight"),
    infer_config=infer_albert_config,
    heads=(r"predictions\..+", r"sop_classifier\..+", r"classifier\..+", r"qa_outputs\..+"),
    outputs=("predictions.decoder.weight",),
    embedding="embeddings.word_embeddings.weight",
    unused_tensor_pattern=r"sop_classifier\..+|albert\.pooler.*",
)
