"""Tests for building models from configs without random weights or custom code."""

import dataclasses
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from transformers import LlamaConfig

from mlscale.core.errors import UserError
from mlscale.quant.loading.checkpoint import get_vocab_size
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.loading.model_classes import ConfigMismatchError, make_config
from mlscale.quant.loading.tensor_names import find_shape_mismatch, strip_wrapper_prefix

BERT = transformers.BertConfig(
    vocab_size=67,
    hidden_size=32,
    intermediate_size=48,
    num_hidden_layers=2,
    num_attention_heads=4,
    hidden_act="relu",
)
LLAMA = transformers.LlamaConfig(
    vocab_size=67,
    hidden_size=32,
    intermediate_size=48,
    num_hidden_layers=2,
    num_attention_heads=4,
    num_key_value_heads=2,
    rms_norm_eps=1e-2,
    bos_token_id=None,
    eos_token_id=None,
)
MIXTRAL = transformers.MixtralConfig(
    vocab_size=67,
    hidden_size=32,
    intermediate_size=48,
    num_hidden_layers=2,
    num_attention_heads=4,
    num_key_value_heads=2,
    num_local_experts=3,
    bos_token_id=None,
    eos_token_id=None,
)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "model"


def write_config(folder: Path, **changes: Any) -> None:
    path = folder / "config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), **changes}))


@pytest.mark.parametrize(
    ("cls", "config"),
    [
        (transformers.LlamaForCausalLM, LLAMA),
        (transformers.BertForMaskedLM, BERT),
        (transformers.BertModel, BERT),
        (transformers.MixtralForCausalLM, MIXTRAL),
    ],
)
@pytest.mark.parametrize("shard", ["1GB", "10KB"])
def test_load_checkpoint_reads_transformers_directory(
    cls: type,
    config: Any,
    shard: str,
    folder: Path,
    build_model: Callable[..., Any],
    outputs_equal: Callable[..., bool],
) -> None:
    model = build_model(cls, config)
    model.save_pretrained(folder, max_shard_size=shard)
    assert (folder / "model.safetensors").exists() is (shard == "1GB")
    checkpoint = load_checkpoint(folder)
    assert checkpoint.kind == "huggingface folder"
    assert type(checkpoint.model) is cls
    assert checkpoint.family == config.model_type
    assert outputs_equal(model, checkpoint.model)
    assert get_vocab_size(checkpoint) == 67
    assert "architecture from config.json" in checkpoint.notes


def test_load_checkpoint_reads_fused_experts_with_config(
    save_checkpoint: Callable[..., Path],
    folder: Path,
    build_model: Callable[..., Any],
    outputs_equal: Callable[..., bool],
) -> None:
    model = build_model(transformers.MixtralForCausalLM, MIXTRAL)
    MIXTRAL.save_pretrained(folder)
    assert any(tensor.ndim == 3 for tensor in model.state_dict().values())
    checkpoint = load_checkpoint(save_checkpoint(model.state_dict()), config=folder)
    assert outputs_equal(model, checkpoint.model)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_load_checkpoint_builds_float32_model_from_any_dtype(
    dtype: torch.dtype, folder: Path, build_model: Callable[..., Any]
) -> None:
    build_model(transformers.LlamaForCausalLM, LLAMA).to(dtype).save_pretrained(folder)
    checkpoint = load_checkpoint(folder)
    assert {tensor.dtype for tensor in checkpoint.model.parameters()} == {torch.float32}
    assert {tensor.dtype for tensor in checkpoint.state.values()} == {dtype}


@pytest.mark.parametrize("form", ["pt", "safetensors"])
def test_load_checkpoint_does_not_copy_float32_weights(
    form: str, save_checkpoint: Callable[..., Path], folder: Path, build_model: Callable[..., Any]
) -> None:
    model = build_model(transformers.LlamaForCausalLM, LLAMA)
    model.save_pretrained(folder)
    path = folder if form == "safetensors" else save_checkpoint(model.state_dict())
    checkpoint = load_checkpoint(path, config=folder)
    addresses = {tensor.data_ptr() for tensor in checkpoint.state.values()}
    assert all(tensor.data_ptr() in addresses for tensor in checkpoint.model.parameters())


@pytest.mark.parametrize(
    ("changes", "tensor"),
    [
        (
            {"hidden_size": 64, "num_attention_heads": 8},
            r"has shape \[67, 32\] .* expects \[67, 64\]",
        ),
        ({"intermediate_size": 50}, r"mlp\.\w+\.weight has shape .*48.* expects .*50"),
        ({"num_hidden_layers": 3}, r"lacks: model\.layers\.2\."),
        ({"num_hidden_layers": 1}, r"does not expect the tensors model\.layers\.1\."),
        ({"vocab_size": 10**9}, r"\[67, 32\] .* expects \[1000000000, 32\]"),
        ({"num_hidden_layers": 10**9}, r"num_hidden_layers of 1,000,000,000"),
    ],
)
def test_load_checkpoint_reports_config_mismatch_in_one_line(
    changes: dict[str, Any], tensor: str, folder: Path, build_model: Callable[..., Any]
) -> None:
    build_model(transformers.LlamaForCausalLM, LLAMA).save_pretrained(folder)
    write_config(folder, **changes)
    with pytest.raises(UserError, match=rf"^config\.json contradicts .*{tensor}") as caught:
        load_checkpoint(folder)
    assert "\n" not in caught.value.message
    assert "--model-config" in (caught.value.hint or "")


def test_load_checkpoint_returns_only_weights_next_to_unrelated_config(
    folder: Path, state: dict[str, torch.Tensor]
) -> None:
    BERT.save_pretrained(folder)
    torch.save(state, folder / "mine.pt")
    checkpoint = load_checkpoint(folder / "mine.pt")
    assert (checkpoint.model, set(checkpoint.state)) == (None, set(state))
    assert "config.json next to the checkpoint belongs to another model" in checkpoint.why_no_model


def test_load_checkpoint_reports_expert_shape_mismatch_in_one_line(
    folder: Path, build_model: Callable[..., Any]
) -> None:
    build_model(transformers.MixtralForCausalLM, MIXTRAL).save_pretrained(folder)
    write_config(folder, intermediate_size=50)
    with pytest.raises(UserError, match=r"experts\.\w+ has shape .*48.* expects .*50") as caught:
        load_checkpoint(folder)
    assert "\n" not in caught.value.message


def test_load_checkpoint_rejects_config_far_larger_than_file(
    folder: Path, save_checkpoint: Callable[..., Path]
) -> None:
    huge = transformers.LlamaConfig(hidden_size=32, vocab_size=67, intermediate_size=10**10)
    huge.save_pretrained(folder)
    path = save_checkpoint(
        {"model.norm.weight": torch.ones(32), "model.embed_tokens.weight": torch.ones(67, 32)}
    )
    with pytest.raises(UserError, match="parameters, but the checkpoint has only"):
        load_checkpoint(path, config=folder)


def test_load_checkpoint_falls_back_to_backbone_if_head_is_missing(
    folder: Path, build_model: Callable[..., Any], outputs_equal: Callable[..., bool]
) -> None:
    model = build_model(transformers.BertModel, BERT)
    model.save_pretrained(folder)
    write_config(folder, architectures=["BertForSequenceClassification"])
    checkpoint = load_checkpoint(folder)
    assert type(checkpoint.model) is transformers.BertModel
    assert outputs_equal(model, checkpoint.model)
    assert (
        "loaded as BertModel, since BertForSequenceClassification needs tensors that the "
        "checkpoint lacks: classifier.bias, classifier.weight"
    ) in checkpoint.notes


def test_load_checkpoint_omits_missing_pooler(
    folder: Path, build_model: Callable[..., Any], outputs_equal: Callable[..., bool]
) -> None:
    masked = build_model(transformers.BertForMaskedLM, BERT)
    masked.bert.save_pretrained(folder)
    checkpoint = load_checkpoint(folder)
    assert checkpoint.model.pooler is None
    assert outputs_equal(masked.bert, checkpoint.model)


def test_load_checkpoint_names_missing_weights(
    folder: Path, save_checkpoint: Callable[..., Path], build_model: Callable[..., Any]
) -> None:
    model = build_model(transformers.LlamaForCausalLM, LLAMA)
    LLAMA.save_pretrained(folder)
    state = {name: tensor for name, tensor in model.state_dict().items() if "up_proj" not in name}
    with pytest.raises(UserError, match=r"lacks: model\.layers\.0\.mlp\.up_proj\.weight, model"):
        load_checkpoint(save_checkpoint(state), config=folder)


def test_load_checkpoint_notes_unused_tensors(
    folder: Path, save_checkpoint: Callable[..., Path], build_model: Callable[..., Any]
) -> None:
    model = build_model(transformers.LlamaForCausalLM, LLAMA)
    LLAMA.save_pretrained(folder)
    state = {**model.state_dict(), "value_head.weight": torch.ones(1, 32)}
    checkpoint = load_checkpoint(save_checkpoint(state), config=folder)
    assert (
        "1 tensor in the checkpoint not used by LlamaForCausalLM: value_head.weight"
        in checkpoint.notes
    )


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"model_type": "my_own"}, "does not support the model type 'my_own'"),
        ({"model_type": "clip", "architectures": ["CLIPModel"]}, "multimodal"),
        ({"model_type": "bert", "hidden_size": "wide"}, "invalid config for model type bert"),
    ],
)
def test_load_checkpoint_explains_why_no_model_is_built(
    settings: dict[str, Any],
    reason: str,
    save_checkpoint: Callable[..., Path],
    state: dict,
    tmp_path: Path,
) -> None:
    if "hidden_size" in settings and not dataclasses.is_dataclass(BERT):
        reason = "cannot build the model"  # transformers 5.2 does not validate config types
    (tmp_path / "config.json").write_text(json.dumps(settings))
    checkpoint = load_checkpoint(save_checkpoint(state))
    assert checkpoint.model is None
    assert reason in checkpoint.why_no_model
    assert checkpoint.family == settings["model_type"]


def test_load_checkpoint_never_runs_auto_map_code(
    folder: Path, build_model: Callable[..., Any], tmp_path: Path
) -> None:
    build_model(transformers.BertModel, BERT).save_pretrained(folder)
    marker = tmp_path / "it-ran"
    (folder / "evil.py").write_text(f"open({str(marker)!r}, 'w')\nclass Evil: pass\n")
    auto_map = dict.fromkeys(("AutoConfig", "AutoModel", "AutoTokenizer"), "evil.Evil")
    write_config(folder, auto_map=auto_map)
    (folder / "tokenizer_config.json").write_text(json.dumps({"auto_map": auto_map}))
    checkpoint = load_checkpoint(folder, trust=True)
    assert checkpoint.model is not None
    assert not marker.exists()
    write_config(folder, model_type="evil")
    checkpoint = load_checkpoint(folder, trust=True)
    assert checkpoint.model is None
    assert not marker.exists()
    assert "config.json refers to custom code (auto_map), which is not run" in checkpoint.notes


def test_load_checkpoint_infers_missing_model_type_from_names(
    folder: Path, build_model: Callable[..., Any], outputs_equal: Callable[..., bool]
) -> None:
    model = build_model(transformers.BertForMaskedLM, BERT)
    model.save_pretrained(folder)
    write_config(folder, model_type=None, architectures=None)
    checkpoint = load_checkpoint(folder)
    assert outputs_equal(model, checkpoint.model)  # the activation is not the default
    write_config(folder, intermediate_size=50)
    with pytest.raises(UserError, match=r"config\.json contradicts"):
        load_checkpoint(folder)


@pytest.mark.parametrize(
    "odd", [{"architectures": [3]}, {"architectures": 3}, {"model_type": 3}, {"model_type": [""]}]
)
def test_load_checkpoint_ignores_non_string_architecture_values(
    folder: Path, odd: dict[str, Any]
) -> None:
    transformers.LlamaForCausalLM(LLAMA).save_pretrained(folder)
    write_config(folder, **odd)
    assert isinstance(load_checkpoint(folder).model, transformers.LlamaForCausalLM)


def test_load_checkpoint_uses_embedded_config(
    save_checkpoint: Callable[..., Path],
    build_model: Callable[..., Any],
    outputs_equal: Callable[..., bool],
) -> None:
    model = build_model(transformers.LlamaForCausalLM, LLAMA)
    state = {f"model.{name}": tensor for name, tensor in model.state_dict().items()}
    settings = {"lr": 0.1, "model": LLAMA.to_dict()}
    path = save_checkpoint(
        {"state_dict": state, "pytorch-lightning_version": "2.4", "hyper_parameters": settings},
        "last.ckpt",
    )
    checkpoint = load_checkpoint(path)
    assert checkpoint.kind == "lightning"
    assert outputs_equal(model, checkpoint.model)
    assert "architecture from the config stored in the checkpoint" in checkpoint.notes


def test_load_checkpoint_notes_float_weights_declared_as_quantized(
    folder: Path, build_model: Callable[..., Any]
) -> None:
    build_model(transformers.LlamaForCausalLM, LLAMA).save_pretrained(folder)
    write_config(folder, quantization_config={"quant_method": "gptq", "bits": 4})
    checkpoint = load_checkpoint(folder)
    assert checkpoint.model is not None
    assert any("declares quantized weights" in note for note in checkpoint.notes)


def test_load_checkpoint_is_silent_and_restores_transformers_logging(
    folder: Path, build_model: Callable[..., Any], capfd: pytest.CaptureFixture[str]
) -> None:
    build_model(transformers.BertModel, BERT).save_pretrained(folder)
    before = transformers.logging.get_verbosity(), transformers.logging.is_progress_bar_enabled()
    capfd.readouterr()
    load_checkpoint(folder)
    after = transformers.logging.get_verbosity(), transformers.logging.is_progress_bar_enabled()
    assert after == before
    assert capfd.readouterr() == ("", "")


def make_tensors(*names: str) -> dict[str, torch.Tensor]:
    return {name: torch.ones(2) for name in names}


EXPECTED_TENSORS = make_tensors("model.embed.weight", "model.layers.0.w", "lm_head.weight")


@pytest.mark.parametrize(
    ("names", "plain"),
    [
        (["model.embed.weight", "model.layers.0.w"], ["model.embed.weight", "model.layers.0.w"]),
        (["embed.weight", "layers.0.w"], ["embed.weight", "layers.0.w"]),
        (
            ["net.model.embed.weight", "net.model.layers.0.w", "net.lm_head.weight"],
            ["model.embed.weight", "model.layers.0.w", "lm_head.weight"],
        ),
        (["net.embed.weight", "net.layers.0.w"], ["embed.weight", "layers.0.w"]),
        (
            ["model.model.embed.weight", "model.model.layers.0.w", "loss.weight"],
            ["model.embed.weight", "model.layers.0.w", "loss.weight"],
        ),
        (["other"], ["other"]),
    ],
)
def test_strip_wrapper_prefix_removes_common_prefix(names: list[str], plain: list[str]) -> None:
    assert list(strip_wrapper_prefix(make_tensors(*names), EXPECTED_TENSORS, "model")) == plain


def test_find_shape_mismatch_names_tensor_and_both_shapes() -> None:
    state = {"embed.weight": torch.ones(2), "layers.0.w": torch.ones(3, 4)}
    assert find_shape_mismatch(state, EXPECTED_TENSORS, "model") == (
        "layers.0.w has shape [3, 4] in the checkpoint, but the model expects [2]"
    )
    assert find_shape_mismatch({"embed.weight": torch.ones(2)}, EXPECTED_TENSORS, "model") is None


SETTINGS = LlamaConfig(num_hidden_layers=2).to_dict()


@pytest.mark.parametrize("name", ["attn_implementation", "_attn_implementation"])
def test_make_config_ignores_attention_kernel_setting(name: str) -> None:
    config = make_config({**SETTINGS, name: "someone/kernel"})
    assert config._attn_implementation != "someone/kernel"
    assert config.num_hidden_layers == 2


def test_make_config_rejects_implausible_layer_count() -> None:
    with pytest.raises(ConfigMismatchError, match="num_hidden_layers of 1,000,000"):
        make_config({**SETTINGS, "num_hidden_layers": 10**6})
