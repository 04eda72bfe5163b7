"""Tests that a bare state dict and a head count reproduce the saved model exactly."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from mlscale.quant.loading.checkpoint import get_vocab_size
from mlscale.quant.loading.load import load_checkpoint

LLAMA = {
    "vocab_size": 67,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "bos_token_id": None,
    "eos_token_id": None,
}
ENCODER = {
    "vocab_size": 67,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}
OPT = {
    "vocab_size": 67,
    "hidden_size": 32,
    "ffn_dim": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "word_embed_proj_dim": 32,
    "max_position_embeddings": 64,
}
GPT2 = {
    "vocab_size": 67,
    "n_embd": 32,
    "n_layer": 2,
    "n_head": 4,
    "n_positions": 64,
    "bos_token_id": None,
    "eos_token_id": None,
}
FALCON = {
    "vocab_size": 67,
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}
ROBERTA = {
    **ENCODER,
    "max_position_embeddings": 66,
    "type_vocab_size": 1,
    "layer_norm_eps": 1e-5,
}
ALBERT = {
    "vocab_size": 67,
    "embedding_size": 16,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_attention_heads": 4,
}

CASES: list[tuple[str, str, dict[str, Any], int | None]] = [
    ("LlamaForCausalLM", "llama", LLAMA, 4),
    ("LlamaForCausalLM", "llama", {**LLAMA, "tie_word_embeddings": True}, 4),
    ("LlamaForCausalLM", "llama", {**LLAMA, "head_dim": 16}, 4),
    ("LlamaForCausalLM", "llama", {**LLAMA, "attention_bias": True, "mlp_bias": True}, 4),
    ("LlamaModel", "llama", LLAMA, 4),
    ("MistralForCausalLM", "llama", {**LLAMA, "head_dim": 8}, 4),
    ("Qwen2ForCausalLM", "qwen2", {**LLAMA, "rope_theta": 1e6}, 4),
    ("Qwen3ForCausalLM", "qwen3", {**LLAMA, "rope_theta": 1e6, "head_dim": 16}, None),
    ("OPTForCausalLM", "opt", OPT, 4),
    ("OPTForCausalLM", "opt", {**OPT, "word_embed_proj_dim": 16, "do_layer_norm_before": False}, 4),
    ("OPTModel", "opt", OPT, 4),
    ("GPT2LMHeadModel", "gpt2", GPT2, 4),
    ("GPT2LMHeadModel", "gpt2", {**GPT2, "n_inner": 40}, 4),
    ("GPTNeoXForCausalLM", "gpt_neox", ENCODER, 4),
    ("GPTNeoXModel", "gpt_neox", ENCODER, 4),
    (
        "BloomForCausalLM",
        "bloom",
        {"vocab_size": 67, "hidden_size": 32, "n_layer": 2, "n_head": 4},
        4,
    ),
    ("BloomModel", "bloom", {"vocab_size": 67, "hidden_size": 32, "n_layer": 2, "n_head": 4}, 4),
    ("FalconForCausalLM", "falcon", FALCON, None),
    (
        "FalconForCausalLM",
        "falcon",
        {**FALCON, "multi_query": False, "alibi": True, "bias": True, "parallel_attn": False},
        4,
    ),
    (
        "FalconForCausalLM",
        "falcon",
        {**FALCON, "new_decoder_architecture": True, "num_kv_heads": 2},
        4,
    ),
    ("BertModel", "bert", ENCODER, 4),
    ("BertForMaskedLM", "bert", ENCODER, 4),
    ("BertForSequenceClassification", "bert", {**ENCODER, "num_labels": 5}, 4),
    ("BertForTokenClassification", "bert", {**ENCODER, "num_labels": 5}, 4),
    ("BertForQuestionAnswering", "bert", ENCODER, 4),
    ("RobertaModel", "roberta", ROBERTA, 4),
    ("RobertaForMaskedLM", "roberta", ROBERTA, 4),
    ("RobertaForSequenceClassification", "roberta", {**ROBERTA, "num_labels": 3}, 4),
    (
        "DistilBertForMaskedLM",
        "distilbert",
        {"vocab_size": 67, "dim": 32, "hidden_dim": 48, "n_layers": 2, "n_heads": 4},
        4,
    ),
    (
        "DistilBertModel",
        "distilbert",
        {"vocab_size": 67, "dim": 32, "hidden_dim": 48, "n_layers": 2, "n_heads": 4},
        4,
    ),
    ("AlbertModel", "albert", ALBERT, 4),
    ("AlbertForMaskedLM", "albert", ALBERT, 4),
    ("AlbertForMaskedLM", "albert", {**ALBERT, "num_hidden_groups": 2, "inner_group_num": 2}, 4),
]


def build_reference_model(
    name: str, settings: dict[str, Any], build_model: Callable[..., Any]
) -> Any:
    cls = getattr(transformers, name)
    return build_model(cls, cls.config_class(**settings))


@pytest.mark.parametrize(("name", "family", "settings", "heads"), CASES)
def test_inferred_config_reproduces_saved_model(
    name: str,
    family: str,
    settings: dict[str, Any],
    heads: int | None,
    build_model: Callable[..., Any],
    save_checkpoint: Callable[..., Path],
    outputs_equal: Callable[..., bool],
) -> None:
    model = build_reference_model(name, settings, build_model)
    checkpoint = load_checkpoint(save_checkpoint(model.state_dict()), num_heads=heads)
    assert checkpoint.model is not None, checkpoint.why_no_model
    assert checkpoint.family == family
    assert checkpoint.why_no_model == ""
    assert outputs_equal(model, checkpoint.model)
    assert not checkpoint.model.training
    assert get_vocab_size(checkpoint) == 67
    tied = {id(tensor) for tensor in model.parameters()}
    assert len(checkpoint.state) == len(tied)


@pytest.mark.parametrize(
    "prefix", ["model.", "net.", "module.", "_orig_mod.", "model.model.", "a.b."]
)
@pytest.mark.parametrize("name", ["LlamaForCausalLM", "BertForMaskedLM"])
def test_config_inference_ignores_wrapper_prefixes(
    prefix: str,
    name: str,
    build_model: Callable[..., Any],
    save_checkpoint: Callable[..., Path],
    outputs_equal: Callable[..., bool],
) -> None:
    model = build_reference_model(name, LLAMA if name.startswith("Llama") else ENCODER, build_model)
    state = {f"{prefix}{key}": tensor for key, tensor in model.state_dict().items()}
    checkpoint = load_checkpoint(save_checkpoint({"state_dict": state}), num_heads=4)
    assert outputs_equal(model, checkpoint.model)


def test_config_inference_returns_only_weights_without_num_heads(
    build_model: Callable[..., Any], save_checkpoint: Callable[..., Path]
) -> None:
    model = build_reference_model("LlamaForCausalLM", LLAMA, build_model)
    checkpoint = load_checkpoint(save_checkpoint(model.state_dict()))
    assert checkpoint.model is None
    assert checkpoint.family == "llama"
    assert "--num-heads N or --model-config FILE" in checkpoint.why_no_model
    assert get_vocab_size(checkpoint) == 67
    assert set(checkpoint.state) == set(model.state_dict())


@pytest.mark.parametrize(
    ("name", "settings", "heads", "reason"),
    [
        ("LlamaForCausalLM", LLAMA, 5, "5 attention heads do not divide the hidden size 32"),
        ("LlamaForCausalLM", LLAMA, 1, "of size 32 do not match the key projection's size 16"),
        ("BertModel", ENCODER, 3, "3 attention heads do not divide the hidden size 32"),
    ],
)
def test_config_inference_rejects_impossible_num_heads(
    name: str,
    settings: dict[str, Any],
    heads: int,
    reason: str,
    build_model: Callable[..., Any],
    save_checkpoint: Callable[..., Path],
) -> None:
    model = build_reference_model(name, settings, build_model)
    checkpoint = load_checkpoint(save_checkpoint(model.state_dict()), num_heads=heads)
    assert checkpoint.model is None
    assert reason in checkpoint.why_no_model


def test_config_inference_notes_assumed_defaults(
    build_model: Callable[..., Any], save_checkpoint: Callable[..., Path]
) -> None:
    model = build_reference_model("GPTNeoXForCausalLM", ENCODER, build_model)
    notes = " ".join(load_checkpoint(save_checkpoint(model.state_dict()), num_heads=4).notes)
    for text in ("norm epsilon 1e-05", "rotary fraction 0.25", "rotary base 10000"):
        assert text in notes


def test_config_inference_prefers_stored_hyperparameters_over_defaults(
    build_model: Callable[..., Any],
    save_checkpoint: Callable[..., Path],
    outputs_equal: Callable[..., bool],
) -> None:
    odd = {"rms_norm_eps": 1e-3, "rope_parameters": {"rope_theta": 77.0, "rope_type": "default"}}
    model = build_reference_model("LlamaForCausalLM", {**LLAMA, **odd}, build_model)
    settings = {"n_heads": 4, "norm_eps": 1e-3, "rope_theta": 77.0, "lr": 0.1, "activation": "odd"}
    path = save_checkpoint({"model": model.state_dict(), "hyper_parameters": settings})
    checkpoint = load_checkpoint(path)
    assert outputs_equal(model, checkpoint.model)
    assert any("are from the config stored in the checkpoint" in note for note in checkpoint.notes)
    assert not any("norm epsilon" in note for note in checkpoint.notes)


def test_config_inference_reads_head_dim_and_rope_base_from_inv_freq(
    build_model: Callable[..., Any],
    save_checkpoint: Callable[..., Path],
    outputs_equal: Callable[..., bool],
) -> None:
    rope = {"rope_theta": 5000.0, "rope_type": "default"}
    model = build_reference_model(
        "LlamaForCausalLM", {**LLAMA, "rope_parameters": rope}, build_model
    )
    state = model.state_dict()
    for layer in range(2):
        name = f"model.layers.{layer}.self_attn.rotary_emb.inv_freq"
        state[name] = 5000.0 ** (-torch.arange(0, 8, 2) / 8)
    checkpoint = load_checkpoint(save_checkpoint(state))
    assert outputs_equal(model, checkpoint.model)
    assert not any("inv_freq" in name for name in checkpoint.state)


def test_config_inference_accepts_legacy_lm_head_name(
    build_model: Callable[..., Any],
    save_checkpoint: Callable[..., Path],
    outputs_equal: Callable[..., bool],
) -> None:
    model = build_reference_model("GPTNeoXForCausalLM", ENCODER, build_model)
    state = {
        name.replace("lm_head", "embed_out"): tensor for name, tensor in model.state_dict().items()
    }
    assert outputs_equal(model, load_checkpoint(save_checkpoint(state), num_heads=4).model)


def test_config_inference_does_not_tie_lm_head_with_unknown_name(
    build_model: Callable[..., Any], save_checkpoint: Callable[..., Path]
) -> None:
    state = build_reference_model("LlamaForCausalLM", LLAMA, build_model).state_dict()
    state["to_logits.weight"] = state.pop("lm_head.weight")
    checkpoint = load_checkpoint(save_checkpoint(state), num_heads=4)
    assert checkpoint.model is None
    assert "to_logits.weight may be the LM head of a Llama model" in checkpoint.why_no_model


def test_config_inference_loads_decoder_classifier_as_backbone(
    build_model: Callable[..., Any],
    save_checkpoint: Callable[..., Path],
    outputs_equal: Callable[..., bool],
) -> None:
    model = build_reference_model(
        "LlamaForSequenceClassification", {**LLAMA, "pad_token_id": 0}, build_model
    )
    checkpoint = load_checkpoint(save_checkpoint(model.state_dict()), num_heads=4)
    assert type(checkpoint.model).__name__ == "LlamaModel"
    assert outputs_equal(model.model, checkpoint.model)
    assert "1 tensor not part of the model: score.weight" in checkpoint.notes


def test_config_inference_returns_only_weights_for_unexpected_tensors(
    build_model: Callable[..., Any], save_checkpoint: Callable[..., Path]
) -> None:
    state = build_reference_model("LlamaForCausalLM", LLAMA, build_model).state_dict()
    extra = {**state, "model.layers.1.pre_feedforward_layernorm.weight": torch.ones(32)}
    checkpoint = load_checkpoint(save_checkpoint(extra), num_heads=4)
    assert checkpoint.model is None
    assert (
        "does not expect the tensors model.layers.1.pre_feedforward_layernorm.weight"
        in checkpoint.why_no_model
    )


def test_config_inference_returns_only_weights_for_missing_tensors(
    build_model: Callable[..., Any], save_checkpoint: Callable[..., Path]
) -> None:
    state = build_reference_model("LlamaForCausalLM", LLAMA, build_model).state_dict()
    del state["model.layers.1.mlp.up_proj.weight"]
    checkpoint = load_checkpoint(save_checkpoint(state), num_heads=4)
    assert checkpoint.model is None
    assert "lacks: model.layers.1.mlp.up_proj.weight" in checkpoint.why_no_model


def test_config_inference_detects_gap_in_layer_indices(
    build_model: Callable[..., Any], save_checkpoint: Callable[..., Path]
) -> None:
    state = build_reference_model(
        "LlamaForCausalLM", {**LLAMA, "num_hidden_layers": 3}, build_model
    ).state_dict()
    kept = {name: tensor for name, tensor in state.items() if "layers.1." not in name}
    checkpoint = load_checkpoint(save_checkpoint(kept), num_heads=4)
    assert checkpoint.why_no_model == "layers are missing from the checkpoint: found 2 of 3"


def test_config_inference_reports_multiple_models_in_one_file(
    build_model: Callable[..., Any], save_checkpoint: Callable[..., Path]
) -> None:
    state = build_reference_model("BertModel", ENCODER, build_model).state_dict()
    both = {
        f"{part}.{name}": tensor for part in ("query", "passage") for name, tensor in state.items()
    }
    checkpoint = load_checkpoint(save_checkpoint(both), num_heads=4)
    assert checkpoint.why_no_model == "the checkpoint contains several models: query., passage."


def test_config_inference_explains_unknown_encoder_decoder(
    build_model: Callable[..., Any], save_checkpoint: Callable[..., Path]
) -> None:
    small = {"vocab_size": 67, "d_model": 16, "encoder_layers": 1, "decoder_layers": 1}
    heads = {"encoder_attention_heads": 2, "decoder_attention_heads": 2}
    widths = {"encoder_ffn_dim": 16, "decoder_ffn_dim": 16, "max_position_embeddings": 32}
    model = build_reference_model("BartModel", {**small, **heads, **widths}, build_model)
    checkpoint = load_checkpoint(save_checkpoint(model.state_dict()), num_heads=2)
    assert checkpoint.model is None
    assert "encoder-decoder" in checkpoint.why_no_model


def test_config_inference_suggests_model_factory_for_unknown_architecture(
    save_checkpoint: Callable[..., Path], state: dict
) -> None:
    checkpoint = load_checkpoint(save_checkpoint(state))
    assert checkpoint.model is None
    assert checkpoint.family is None
    assert "--model-factory" in checkpoint.why_no_model
    assert get_vocab_size(checkpoint) is None
