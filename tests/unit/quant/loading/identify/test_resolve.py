"""Tests that a bare state dict gets its own base model's config and tokenizer."""

import argparse
import shutil

import huggingface_hub
import pytest
import torch
import transformers

from mlscale.core.errors import UserError
from mlscale.quant.loading.identify import resolve
from mlscale.quant.loading.identify.attention_heads import HeadCountScores

pytestmark = pytest.mark.slow

BERT = {
    "model_type": "bert",
    "vocab_size": 70,
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "intermediate_size": 48,
    "max_position_embeddings": 128,
    "layer_norm_eps": 0.1,
}


def suggest_heads(monkeypatch, num_heads):
    correlations = dict.fromkeys((2, 4, 8), 0.1) | {num_heads: 0.5}
    monkeypatch.setattr(
        resolve, "score_head_counts", lambda _: HeadCountScores(correlations, 10_000)
    )


def test_identify_model_announces_and_downloads_config_and_tokenizer_once(
    hub, pretrained, outputs_equal
):
    hub.publish("acme/base")
    checkpoint = hub.read(pretrained.state_dict())
    assert outputs_equal(checkpoint.model, pretrained)
    identification = checkpoint.identification
    assert (identification.base_model, identification.confirmed_by) == ("acme/base", "loss")
    assert checkpoint.tokenizer("river").input_ids == [hub.words.index("river") + 1]
    (first_kind, first_text), second = hub.events[:2]
    assert (first_kind, second) == ("note", ("download", "acme/base"))
    assert "acme/base" in first_text
    assert not list((hub.root / "cache").rglob("*.safetensors"))
    assert hub.read(pretrained.state_dict()).identification == identification
    assert hub.downloads == ["acme/base"]


def test_identify_model_offline_uses_builtin_config(hub, pretrained, outputs_equal, monkeypatch):
    hub.publish("acme/base")
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    checkpoint = hub.read(pretrained.state_dict())
    assert hub.downloads == []
    assert checkpoint.tokenizer is None
    assert outputs_equal(checkpoint.model, pretrained)
    assert any("HF_HUB_OFFLINE" in note for note in hub.run.notes)


def test_identify_model_skips_unavailable_and_mismatched_tokenizers(hub, pretrained):
    shutil.rmtree(hub.publish("acme/gated"))
    hub.publish("acme/other-language", words=hub.words[::-1])
    assert hub.read(pretrained.state_dict()).tokenizer is None
    assert any("acme/other-language does not match" in note for note in hub.run.notes)
    hub.publish("acme/base")
    assert hub.read(pretrained.state_dict()).identification.tokenizer_source == "acme/base"


def test_identify_model_picks_lowest_loss_among_base_models_with_equal_shapes(
    hub, pretrained, outputs_equal
):
    hub.publish("acme/sibling", hub.config | {"layer_norm_epsilon": 0.03})
    hub.publish("acme/base")
    hub.publish("acme/twin", hub.config | {"layer_norm_epsilon": 1e-7})
    checkpoint = hub.read(pretrained.state_dict())
    assert checkpoint.identification.base_model == "acme/base"
    assert outputs_equal(checkpoint.model, pretrained)
    assert "acme/twin" not in hub.downloads
    assert any("also fit acme/twin" in note for note in hub.run.notes)


@pytest.mark.parametrize("change", [{"n_layer": 3}, {"n_layer": 1}, {"n_inner": 64}])
def test_identify_model_uses_only_tokenizer_of_base_model_with_different_shapes(
    change, hub, pretrained, outputs_equal
):
    hub.publish("acme/other-size", hub.config | change | {"n_head": 8})
    checkpoint = hub.read(pretrained.state_dict())
    identification = checkpoint.identification
    assert (identification.base_model, identification.tokenizer_source) == (None, "acme/other-size")
    assert (identification.num_heads, identification.heads_method) == (4, "loss")
    assert outputs_equal(checkpoint.model, pretrained)


def test_identify_model_rejects_match_with_wrong_head_count(
    hub, pretrained, outputs_equal, monkeypatch
):
    folder = hub.publish("acme/eight-heads", hub.config | {"n_head": 8})
    suggest_heads(monkeypatch, 4)
    checkpoint = hub.read(pretrained.state_dict())
    assert checkpoint.identification.base_model is None
    assert outputs_equal(checkpoint.model, pretrained)
    with pytest.raises(UserError, match=r"has 8 attention heads, .* indicate 4"):
        hub.read(pretrained.state_dict(), base_model=str(folder))
    assert (
        hub.read(pretrained.state_dict(), base_model=str(folder), num_heads=8).model.config.n_head
        == 8
    )


def test_identify_model_picks_head_count_by_loss_over_weight_structure(
    hub, pretrained, monkeypatch
):
    hub.publish("acme/base")
    suggest_heads(monkeypatch, 8)
    assert hub.read(pretrained.state_dict()).identification.base_model == "acme/base"


def test_identify_model_without_evidence_warns_about_assumed_heads(hub, build_model, monkeypatch):
    state = build_model(
        transformers.BertModel, transformers.AutoConfig.for_model(**BERT)
    ).state_dict()
    assert hub.read(state).identification.heads_method == "assumed"
    assert any(note.startswith("WARNING") and "--num-heads" in note for note in hub.run.notes)
    suggest_heads(monkeypatch, 8)
    checkpoint = hub.read(state)
    assert checkpoint.identification.heads_method == "weights"
    assert checkpoint.model.config.num_attention_heads == 8
    assert hub.read(state, num_heads=2).model.config.num_attention_heads == 2


@pytest.mark.parametrize(
    "name",
    [
        "BertModel",
        "BertForMaskedLM",
        "BertForSequenceClassification",
        "BertForTokenClassification",
        "BertForQuestionAnswering",
        "GPT2ForSequenceClassification",
    ],
)
def test_identify_model_matches_any_task_head(name, hub, build_model):
    settings = BERT if name.startswith("Bert") else hub.config
    hub.publish("acme/base", settings)
    config = transformers.AutoConfig.for_model(**settings, num_labels=2 if "Quest" in name else 5)
    model = build_model(getattr(transformers, name), config)
    checkpoint = hub.read({f"module.net.{key}": val for key, val in model.state_dict().items()})
    assert type(checkpoint.model) is type(model)
    ids = torch.tensor([[5, 9, 2, 33]])
    assert torch.equal(checkpoint.model(ids)[0], model(ids)[0])


def test_identify_model_matches_added_tokens_and_untied_head(hub, pretrained, outputs_equal):
    hub.publish("acme/base")
    pretrained.resize_token_embeddings(hub.config["vocab_size"] + 3, mean_resizing=False)
    pretrained.lm_head.weight = torch.nn.Parameter(pretrained.lm_head.weight * 1.1)
    checkpoint = hub.read(pretrained.state_dict())
    assert checkpoint.identification.tokenizer_source == "acme/base"
    assert outputs_equal(checkpoint.model, pretrained)


def test_identify_model_reads_training_arguments_as_hints(hub, pretrained):
    hub.publish("acme/base")
    args = argparse.Namespace(model_type="gpt2", lr=1e-3)
    checkpoint = hub.read({"model": pretrained.state_dict(), "args": args})
    assert checkpoint.identification.base_model == "acme/base"
    args.n_head = 2
    checkpoint = hub.read({"model": pretrained.state_dict(), "args": args})
    assert (checkpoint.identification.base_model, checkpoint.model.config.n_head) == (None, 2)


def test_identify_model_keeps_local_config_and_ignores_unrelated_config(hub, pretrained):
    hub.publish("acme/base")
    pretrained.config.layer_norm_epsilon = 2e-5
    pretrained.config.save_pretrained(hub.root / "user")
    checkpoint = hub.read(pretrained.state_dict())
    assert checkpoint.model.config.layer_norm_epsilon == 2e-5
    assert checkpoint.identification.tokenizer_source == "acme/base"
    transformers.AutoConfig.for_model(**BERT).save_pretrained(hub.root / "user")
    assert hub.read(pretrained.state_dict()).identification.base_model == "acme/base"


def test_base_model_and_tokenizer_options_override_inference(hub, pretrained):
    hub.publish("acme/base")
    hub.publish("acme/chosen", hub.config | {"layer_norm_epsilon": 2e-5})
    hub.make_tokenizer(hub.words[::-1]).backend_tokenizer.save(str(hub.root / "custom.json"))
    checkpoint = hub.read(
        pretrained.state_dict(), base_model="acme/chosen", tokenizer=str(hub.root / "custom.json")
    )
    assert hub.downloads == ["acme/chosen"]
    assert checkpoint.model.config.layer_norm_epsilon == 2e-5
    assert checkpoint.tokenizer(hub.words[-1]).input_ids == [1]
    assert (checkpoint.folder / "tokenizer.json").is_file()
    assert any(note.startswith("WARNING") and "custom.json" in note for note in hub.run.notes)


@pytest.mark.parametrize(
    "change", [{"n_layer": 3}, {"n_layer": 1}, {"n_embd": 64}, {"vocab_size": 500}, BERT]
)
def test_base_model_option_rejects_other_architecture(change, hub, pretrained):
    hub.publish("acme/other", change if change is BERT else hub.config | change)
    with pytest.raises(UserError, match="--base-model acme/other does not fit"):
        hub.read(pretrained.state_dict(), base_model="acme/other")


@pytest.mark.parametrize(
    ("field", "flag"), [("base_model", "--base-model"), ("tokenizer", "--tokenizer")]
)
def test_overrides_reject_oversized_or_missing_source(field, flag, hub, pretrained):
    folder = hub.publish("acme/large", words=[*hub.words, "extra"])
    with pytest.raises(UserError, match=rf"{flag} .* embedding table has only"):
        hub.read(pretrained.state_dict(), **{field: str(folder)})
    for name in ("acme/missing", "missing"):
        with pytest.raises(UserError, match=rf"{flag}.*missing"):
            hub.read(pretrained.state_dict(), **{field: name})


def test_identify_model_finds_image_processor_or_falls_back_to_weights(hub, build_model):
    settings = {key: BERT[key] for key in BERT if key not in ("vocab_size", "model_type")}
    settings |= {"model_type": "vit", "image_size": 16, "patch_size": 8}
    folder = hub.publish("acme/vit", settings, words=None)
    config = transformers.AutoConfig.for_model(**settings, num_labels=3)
    state = build_model(transformers.ViTForImageClassification, config).state_dict()
    assert "preprocessor_config.json" in hub.read(state).why_no_model
    (folder / "preprocessor_config.json").write_text("{}")
    checkpoint = hub.read(state)
    assert checkpoint.model.config.num_labels == 3
    assert (checkpoint.folder / "preprocessor_config.json").is_file()
