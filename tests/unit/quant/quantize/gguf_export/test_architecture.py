"""Tests for the model configs that GGUF export accepts."""

from typing import Any

import pytest
import torch
import transformers
from gguf_sources import make_model

from mlscale.core.errors import UserError
from mlscale.quant.quantize.gguf.architecture import (
    check_architecture,
    get_context_length,
    is_decoder_backbone,
)

YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 128}
LLAMA3 = YARN | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
LONGROPE = YARN | {"rope_type": "longrope", "short_factor": [1.0] * 8, "long_factor": [2.0] * 8}
QWEN_WINDOW = {"use_sliding_window": True, "sliding_window": 16}


def rope(**parameters: Any) -> dict[str, Any]:
    return {"rope_parameters": {"rope_theta": 10000.0, **parameters}}


@pytest.mark.parametrize(
    ("family", "settings", "cause"),
    [
        ("gemma", {}, "GemmaForCausalLM"),
        ("llama", {"hidden_act": "gelu"}, "hidden_act"),
        ("llama", {"is_causal": False}, "is_causal"),
        ("llama", rope(rope_type="dynamic", factor=2.0), "dynamic"),
        ("llama", rope(**LONGROPE), "longrope"),
        ("llama", rope(**YARN, beta_fast=16.0), "beta_fast"),
        ("llama", rope(**YARN, truncate=False), "truncate"),
        ("llama", rope(rope_type="default", partial_rotary_factor=0.5), "partial_rotary_factor"),
        ("mistral", {"sliding_window": 16}, "sliding_window=16"),
        ("qwen2", QWEN_WINDOW | {"max_window_layers": 1}, "sliding_window=16"),
        ("qwen2", {"head_dim": 32}, "head_dim"),
        ("qwen2", rope(**LLAMA3), "llama3"),
        ("qwen3", {"attention_bias": True}, "attention_bias"),
        ("gpt2", {"activation_function": "relu"}, "activation_function"),
        ("gpt2", {"scale_attn_weights": False}, "scale_attn_weights"),
        ("gpt2", {"scale_attn_by_inverse_layer_idx": True}, "scale_attn_by_inverse_layer_idx"),
        ("gpt2", {"add_cross_attention": True}, "add_cross_attention"),
    ],
)
def test_check_architecture_rejects_unsupported_config(
    family: str, settings: dict, cause: str
) -> None:
    model = make_model(family, **settings)
    with pytest.raises(UserError, match=cause):
        check_architecture(model)


def test_check_architecture_rejects_model_without_lm_head() -> None:
    model = transformers.LlamaForSequenceClassification(make_model("llama").config)
    with pytest.raises(UserError, match="LlamaForSequenceClassification"):
        check_architecture(model)


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("mistral", {"sliding_window": 512}),
        ("qwen2", QWEN_WINDOW | {"max_window_layers": 2}),
        ("llama", {"sliding_window": 16}),
    ],
)
def test_check_architecture_accepts_inactive_sliding_window(family: str, settings: dict) -> None:
    model = make_model(family, **settings)
    assert check_architecture(model) == []
    assert get_context_length(model.config) == 512


def test_check_architecture_limits_context_to_large_sliding_window() -> None:
    model = make_model("mistral", sliding_window=4096, max_position_embeddings=32768)
    (note,) = check_architecture(model)
    assert "4,096" in note
    assert get_context_length(model.config) == 4096


@pytest.mark.parametrize("config_class", ["LlamaConfig", "Llama4TextConfig"])
def test_only_a_model_without_its_head_is_a_decoder_backbone(config_class: str) -> None:
    config = getattr(transformers, config_class)(num_hidden_layers=1)
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(config)
    assert not is_decoder_backbone(model)
    assert is_decoder_backbone(model.model)
