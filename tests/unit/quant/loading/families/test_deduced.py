"""A bare state dict and a number of heads give back the very model that was saved."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from mlscale.quant.loading.checkpoint import vocabulary_size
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


def original(name: str, settings: dict[str, Any], build: Callable[..., Any]) -> Any:
    cls = getattr(transformers, name)
    return build(cls, cls.config_class(**settings))


@pytest.mark.parametrize(("name", "family", "settings", "heads"), CASES)
def test_the_model_is_the_one_that_was_saved(
    name: str,
    family: str,
    settings: dict[str, Any],
    heads: int | None,
    build: Callable[..., Any],
    saved: Callable[..., Path],
    same_output: Callable[..., bool],
) -> None:
    model = original(name, settings, build)
    found = load_checkpoint(saved(model.state_dict()), heads=heads)
    assert found.model is not None, found.why_no_model
    assert found.family == family
    assert found.why_no_model == ""
    assert same_output(model, found.model)
    assert not found.model.training
    assert vocabulary_size(found) == 67
    tied = {id(each) for each in model.parameters()}
    assert len(found.state) == len(tied)


@pytest.mark.parametrize(
    "prefix", ["model.", "net.", "module.", "_orig_mod.", "model.model.", "a.b."]
)
@pytest.mark.parametrize("name", ["LlamaForCausalLM", "BertForMaskedLM"])
def test_prefixes_make_no_difference(
    prefix: str,
    name: str,
    build: Callable[..., Any],
    saved: Callable[..., Path],
    same_output: Callable[..., bool],
) -> None:
    model = original(name, LLAMA if name.startswith("Llama") else ENCODER, build)
    state = {f"{prefix}{key}": each for key, each in model.state_dict().items()}
    found = load_checkpoint(saved({"state_dict": state}), heads=4)
    assert same_output(model, found.model)


def test_without_heads_the_weights_alone_are_known(
    build: Callable[..., Any], saved: Callable[..., Path]
) -> None:
    model = original("LlamaForCausalLM", LLAMA, build)
    found = load_checkpoint(saved(model.state_dict()))
    assert found.model is None
    assert found.family == "llama"
    assert found.why_no_model == (
        "the number of attention heads is not in the file: give --num-heads N or --model-config "
        "FILE"
    )
    assert vocabulary_size(found) == 67
    assert set(found.state) == set(model.state_dict())


@pytest.mark.parametrize(
    ("name", "settings", "heads", "reason"),
    [
        ("LlamaForCausalLM", LLAMA, 5, "5 heads do not divide a width of 32"),
        ("LlamaForCausalLM", LLAMA, 1, "1 heads of 32 do not fit keys of width 16"),
        ("BertModel", ENCODER, 3, "3 heads do not divide a width of 32"),
    ],
)
def test_heads_that_cannot_be(
    name: str,
    settings: dict[str, Any],
    heads: int,
    reason: str,
    build: Callable[..., Any],
    saved: Callable[..., Path],
) -> None:
    model = original(name, settings, build)
    found = load_checkpoint(saved(model.state_dict()), heads=heads)
    assert found.model is None
    assert reason in found.why_no_model


def test_what_is_assumed_is_said(build: Callable[..., Any], saved: Callable[..., Path]) -> None:
    model = original("GPTNeoXForCausalLM", ENCODER, build)
    notes = " ".join(load_checkpoint(saved(model.state_dict()), heads=4).notes)
    for text in ("norm epsilon 1e-05", "rotary share of a head 0.25", "rotary base 10000"):
        assert text in notes


def test_settings_in_the_file_go_over_what_is_usual(
    build: Callable[..., Any], saved: Callable[..., Path], same_output: Callable[..., bool]
) -> None:
    odd = {"rms_norm_eps": 1e-3, "rope_parameters": {"rope_theta": 77.0, "rope_type": "default"}}
    model = original("LlamaForCausalLM", {**LLAMA, **odd}, build)
    settings = {"n_heads": 4, "norm_eps": 1e-3, "rope_theta": 77.0, "lr": 0.1, "activation": "odd"}
    path = saved({"model": model.state_dict(), "hyper_parameters": settings})
    found = load_checkpoint(path)
    assert same_output(model, found.model)
    assert "what shapes do not tell is from settings inside the file" in found.notes
    assert not any("norm epsilon" in note for note in found.notes)


def test_frequencies_in_old_files_tell_heads_and_base(
    build: Callable[..., Any], saved: Callable[..., Path], same_output: Callable[..., bool]
) -> None:
    rope = {"rope_theta": 5000.0, "rope_type": "default"}
    model = original("LlamaForCausalLM", {**LLAMA, "rope_parameters": rope}, build)
    state = model.state_dict()
    for layer in range(2):
        name = f"model.layers.{layer}.self_attn.rotary_emb.inv_freq"
        state[name] = 5000.0 ** (-torch.arange(0, 8, 2) / 8)
    found = load_checkpoint(saved(state))
    assert same_output(model, found.model)
    assert not any("inv_freq" in name for name in found.state)


def test_an_output_by_an_older_name(
    build: Callable[..., Any], saved: Callable[..., Path], same_output: Callable[..., bool]
) -> None:
    model = original("GPTNeoXForCausalLM", ENCODER, build)
    state = {
        name.replace("lm_head", "embed_out"): each for name, each in model.state_dict().items()
    }
    assert same_output(model, load_checkpoint(saved(state), heads=4).model)


def test_an_output_by_an_unknown_name_is_never_taken_for_tied(
    build: Callable[..., Any], saved: Callable[..., Path]
) -> None:
    state = original("LlamaForCausalLM", LLAMA, build).state_dict()
    state["to_logits.weight"] = state.pop("lm_head.weight")
    found = load_checkpoint(saved(state), heads=4)
    assert found.model is None
    assert "to_logits.weight may be the output of a Llama model" in found.why_no_model


def test_a_decoder_that_classifies_has_no_output_over_tokens(
    build: Callable[..., Any], saved: Callable[..., Path], same_output: Callable[..., bool]
) -> None:
    model = original("LlamaForSequenceClassification", {**LLAMA, "pad_token_id": 0}, build)
    found = load_checkpoint(saved(model.state_dict()), heads=4)
    assert type(found.model).__name__ == "LlamaModel"
    assert same_output(model.model, found.model)
    assert "1 tensor not part of the model: score.weight" in found.notes


def test_tensors_that_do_not_fit_leave_the_weights_alone(
    build: Callable[..., Any], saved: Callable[..., Path]
) -> None:
    state = original("LlamaForCausalLM", LLAMA, build).state_dict()
    extra = {**state, "model.layers.1.pre_feedforward_layernorm.weight": torch.ones(32)}
    found = load_checkpoint(saved(extra), heads=4)
    assert found.model is None
    assert "has no model.layers.1.pre_feedforward_layernorm.weight" in found.why_no_model


def test_tensors_that_are_missing_leave_the_weights_alone(
    build: Callable[..., Any], saved: Callable[..., Path]
) -> None:
    state = original("LlamaForCausalLM", LLAMA, build).state_dict()
    del state["model.layers.1.mlp.up_proj.weight"]
    found = load_checkpoint(saved(state), heads=4)
    assert found.model is None
    assert "needs model.layers.1.mlp.up_proj.weight, not in the file" in found.why_no_model


def test_layers_left_out_are_noticed(build: Callable[..., Any], saved: Callable[..., Path]) -> None:
    state = original("LlamaForCausalLM", {**LLAMA, "num_hidden_layers": 3}, build).state_dict()
    kept = {name: each for name, each in state.items() if "layers.1." not in name}
    found = load_checkpoint(saved(kept), heads=4)
    assert found.why_no_model == "layers are missing: of 3 there are 2"


def test_several_models_in_a_file_are_named(
    build: Callable[..., Any], saved: Callable[..., Path]
) -> None:
    state = original("BertModel", ENCODER, build).state_dict()
    both = {f"{part}.{name}": each for part in ("query", "passage") for name, each in state.items()}
    found = load_checkpoint(saved(both), heads=4)
    assert found.why_no_model == "several models are in the file: query., passage."


def test_an_encoder_with_a_decoder_is_explained(
    build: Callable[..., Any], saved: Callable[..., Path]
) -> None:
    small = {"vocab_size": 67, "d_model": 16, "encoder_layers": 1, "decoder_layers": 1}
    heads = {"encoder_attention_heads": 2, "decoder_attention_heads": 2}
    widths = {"encoder_ffn_dim": 16, "decoder_ffn_dim": 16, "max_position_embeddings": 32}
    model = original("BartModel", {**small, **heads, **widths}, build)
    found = load_checkpoint(saved(model.state_dict()), heads=2)
    assert found.model is None
    assert "encoder-decoder" in found.why_no_model


def test_no_known_architecture(saved: Callable[..., Path], state: dict) -> None:
    found = load_checkpoint(saved(state))
    assert found.model is None
    assert found.family is None
    assert "--model-factory" in found.why_no_model
    assert vocabulary_size(found) is None
