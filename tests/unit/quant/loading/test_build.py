"""Models from configs: everything is accounted for, nothing is random, and no code is run."""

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
from mlscale.quant.loading.build import (
    ConfigMismatchError,
    find_shape_mismatch,
    make_config,
    strip_wrapper_prefix,
)
from mlscale.quant.loading.checkpoint import vocabulary_size
from mlscale.quant.loading.load import load_checkpoint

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
def test_a_folder_of_transformers_is_read(
    cls: type,
    config: Any,
    shard: str,
    folder: Path,
    build: Callable[..., Any],
    same_output: Callable[..., bool],
) -> None:
    model = build(cls, config)
    model.save_pretrained(folder, max_shard_size=shard)
    assert (folder / "model.safetensors").exists() is (shard == "1GB")
    found = load_checkpoint(folder)
    assert found.kind == "huggingface folder"
    assert type(found.model) is cls
    assert found.family == config.model_type
    assert same_output(model, found.model)
    assert vocabulary_size(found) == 67
    assert "architecture from config.json" in found.notes


def test_experts_saved_as_they_are_in_memory_are_read_with_a_config(
    saved: Callable[..., Path],
    folder: Path,
    build: Callable[..., Any],
    same_output: Callable[..., bool],
) -> None:
    model = build(transformers.MixtralForCausalLM, MIXTRAL)
    MIXTRAL.save_pretrained(folder)
    assert any(each.ndim == 3 for each in model.state_dict().values())
    found = load_checkpoint(saved(model.state_dict()), config=folder)
    assert same_output(model, found.model)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_the_model_is_in_float32_whatever_the_file_has(
    dtype: torch.dtype, folder: Path, build: Callable[..., Any]
) -> None:
    build(transformers.LlamaForCausalLM, LLAMA).to(dtype).save_pretrained(folder)
    found = load_checkpoint(folder)
    assert {each.dtype for each in found.model.parameters()} == {torch.float32}
    assert {each.dtype for each in found.state.values()} == {dtype}


@pytest.mark.parametrize("form", ["pt", "safetensors"])
def test_weights_in_float32_are_not_copied(
    form: str, saved: Callable[..., Path], folder: Path, build: Callable[..., Any]
) -> None:
    model = build(transformers.LlamaForCausalLM, LLAMA)
    model.save_pretrained(folder)
    path = folder if form == "safetensors" else saved(model.state_dict())
    found = load_checkpoint(path, config=folder)
    places = {each.data_ptr() for each in found.state.values()}
    assert all(each.data_ptr() in places for each in found.model.parameters())


@pytest.mark.parametrize(
    ("changes", "tensor"),
    [
        (
            {"hidden_size": 64, "num_attention_heads": 8},
            r"has the shape \[67, 32\] in the file and \[67, 64\]",
        ),
        ({"intermediate_size": 50}, r"mlp\.\w+\.weight has the shape .*48.* and .*50"),
        ({"num_hidden_layers": 3}, r"needs model\.layers\.2\..*, not in the file"),
        ({"num_hidden_layers": 1}, r"has no model\.layers\.1\."),
        ({"vocab_size": 10**9}, r"\[67, 32\] in the file and \[1000000000, 32\]"),
        ({"num_hidden_layers": 10**9}, r"says num_hidden_layers 1,000,000,000"),
    ],
)
def test_a_config_that_contradicts_the_weights_is_one_line(
    changes: dict[str, Any], tensor: str, folder: Path, build: Callable[..., Any]
) -> None:
    build(transformers.LlamaForCausalLM, LLAMA).save_pretrained(folder)
    write_config(folder, **changes)
    with pytest.raises(UserError, match=rf"^config\.json contradicts .*{tensor}") as caught:
        load_checkpoint(folder)
    assert "\n" not in caught.value.message
    assert "--model-config" in (caught.value.hint or "")


def test_weights_beside_the_config_of_another_model_are_read_alone(
    folder: Path, state: dict[str, torch.Tensor]
) -> None:
    BERT.save_pretrained(folder)
    torch.save(state, folder / "mine.pt")
    found = load_checkpoint(folder / "mine.pt")
    assert (found.model, set(found.state)) == (None, set(state))
    assert found.why_no_model.startswith("config.json beside it is of another model")


def test_a_config_that_contradicts_experts_is_one_line(
    folder: Path, build: Callable[..., Any]
) -> None:
    build(transformers.MixtralForCausalLM, MIXTRAL).save_pretrained(folder)
    write_config(folder, intermediate_size=50)
    with pytest.raises(UserError, match=r"experts\.\w+ has the shape .*48.* and .*50") as caught:
        load_checkpoint(folder)
    assert "\n" not in caught.value.message


def test_a_config_far_larger_than_its_file_is_not_built(
    folder: Path, saved: Callable[..., Path]
) -> None:
    huge = transformers.LlamaConfig(hidden_size=32, vocab_size=67, intermediate_size=10**10)
    huge.save_pretrained(folder)
    path = saved(
        {"model.norm.weight": torch.ones(32), "model.embed_tokens.weight": torch.ones(67, 32)}
    )
    with pytest.raises(UserError, match="numbers, and the file holds"):
        load_checkpoint(path, config=folder)


def test_a_head_that_the_file_lacks_is_not_made_up(
    folder: Path, build: Callable[..., Any], same_output: Callable[..., bool]
) -> None:
    model = build(transformers.BertModel, BERT)
    model.save_pretrained(folder)
    write_config(folder, architectures=["BertForSequenceClassification"])
    found = load_checkpoint(folder)
    assert type(found.model) is transformers.BertModel
    assert same_output(model, found.model)
    assert (
        "loaded as BertModel, since BertForSequenceClassification needs classifier.bias, "
        "classifier.weight, not in the file"
    ) in found.notes


def test_a_pooler_that_the_file_lacks_is_left_out(
    folder: Path, build: Callable[..., Any], same_output: Callable[..., bool]
) -> None:
    masked = build(transformers.BertForMaskedLM, BERT)
    masked.bert.save_pretrained(folder)
    found = load_checkpoint(folder)
    assert found.model.pooler is None
    assert same_output(masked.bert, found.model)


def test_weights_that_lack_a_layer_are_named(
    folder: Path, saved: Callable[..., Path], build: Callable[..., Any]
) -> None:
    model = build(transformers.LlamaForCausalLM, LLAMA)
    LLAMA.save_pretrained(folder)
    state = {name: each for name, each in model.state_dict().items() if "up_proj" not in name}
    with pytest.raises(UserError, match=r"needs model\.layers\.0\.mlp\.up_proj\.weight, model"):
        load_checkpoint(saved(state), config=folder)


def test_what_the_class_has_no_use_for_is_named(
    folder: Path, saved: Callable[..., Path], build: Callable[..., Any]
) -> None:
    model = build(transformers.LlamaForCausalLM, LLAMA)
    LLAMA.save_pretrained(folder)
    state = {**model.state_dict(), "value_head.weight": torch.ones(1, 32)}
    found = load_checkpoint(saved(state), config=folder)
    assert "1 tensor of the file not used by LlamaForCausalLM: value_head.weight" in found.notes


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"model_type": "my_own"}, "does not know the architecture 'my_own'"),
        ({"model_type": "clip", "architectures": ["CLIPModel"]}, "takes several kinds of input"),
        ({"model_type": "bert", "hidden_size": "wide"}, "settings are not those of bert"),
    ],
)
def test_why_there_is_no_model(
    settings: dict[str, Any],
    reason: str,
    saved: Callable[..., Path],
    state: dict,
    tmp_path: Path,
) -> None:
    if "hidden_size" in settings and not dataclasses.is_dataclass(BERT):
        reason = "no model can be built"  # transformers 5.2 does not validate config types
    (tmp_path / "config.json").write_text(json.dumps(settings))
    found = load_checkpoint(saved(state))
    assert found.model is None
    assert reason in found.why_no_model
    assert found.family == settings["model_type"]


def test_code_beside_the_weights_is_never_run(
    folder: Path, build: Callable[..., Any], tmp_path: Path
) -> None:
    build(transformers.BertModel, BERT).save_pretrained(folder)
    marker = tmp_path / "it-ran"
    (folder / "evil.py").write_text(f"open({str(marker)!r}, 'w')\nclass Evil: pass\n")
    auto_map = dict.fromkeys(("AutoConfig", "AutoModel", "AutoTokenizer"), "evil.Evil")
    write_config(folder, auto_map=auto_map)
    (folder / "tokenizer_config.json").write_text(json.dumps({"auto_map": auto_map}))
    found = load_checkpoint(folder, trust=True)
    assert found.model is not None
    assert not marker.exists()
    write_config(folder, model_type="evil")
    found = load_checkpoint(folder, trust=True)
    assert found.model is None
    assert not marker.exists()
    assert "config.json names code of its own (auto_map), which is not run" in found.notes


def test_a_config_without_a_type_is_completed_from_the_names(
    folder: Path, build: Callable[..., Any], same_output: Callable[..., bool]
) -> None:
    model = build(transformers.BertForMaskedLM, BERT)
    model.save_pretrained(folder)
    write_config(folder, model_type=None, architectures=None)
    found = load_checkpoint(folder)
    assert same_output(model, found.model)  # its activation is none that would be guessed
    write_config(folder, intermediate_size=50)
    with pytest.raises(UserError, match=r"config\.json contradicts"):
        load_checkpoint(folder)


@pytest.mark.parametrize(
    "odd", [{"architectures": [3]}, {"architectures": 3}, {"model_type": 3}, {"model_type": [""]}]
)
def test_settings_that_are_no_names_are_left_aside(folder: Path, odd: dict[str, Any]) -> None:
    transformers.LlamaForCausalLM(LLAMA).save_pretrained(folder)
    write_config(folder, **odd)
    assert isinstance(load_checkpoint(folder).model, transformers.LlamaForCausalLM)


def test_a_config_inside_the_file_is_used(
    saved: Callable[..., Path], build: Callable[..., Any], same_output: Callable[..., bool]
) -> None:
    model = build(transformers.LlamaForCausalLM, LLAMA)
    state = {f"model.{name}": each for name, each in model.state_dict().items()}
    settings = {"lr": 0.1, "model": LLAMA.to_dict()}
    path = saved(
        {"state_dict": state, "pytorch-lightning_version": "2.4", "hyper_parameters": settings},
        "last.ckpt",
    )
    found = load_checkpoint(path)
    assert found.kind == "lightning"
    assert same_output(model, found.model)
    assert "architecture from settings inside the file" in found.notes


def test_floating_point_weights_called_quantized_are_read_with_a_note(
    folder: Path, build: Callable[..., Any]
) -> None:
    build(transformers.LlamaForCausalLM, LLAMA).save_pretrained(folder)
    write_config(folder, quantization_config={"quant_method": "gptq", "bits": 4})
    found = load_checkpoint(folder)
    assert found.model is not None
    assert any("says that the weights are quantised" in note for note in found.notes)


def test_transformers_settings_are_left_as_they_were(
    folder: Path, build: Callable[..., Any], capfd: pytest.CaptureFixture[str]
) -> None:
    build(transformers.BertModel, BERT).save_pretrained(folder)
    before = transformers.logging.get_verbosity(), transformers.logging.is_progress_bar_enabled()
    capfd.readouterr()
    load_checkpoint(folder)
    after = transformers.logging.get_verbosity(), transformers.logging.is_progress_bar_enabled()
    assert after == before
    assert capfd.readouterr() == ("", "")


def tensors(*names: str) -> dict[str, torch.Tensor]:
    return {name: torch.ones(2) for name in names}


EXPECTED = tensors("model.embed.weight", "model.layers.0.w", "lm_head.weight")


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
def test_a_common_prefix_is_taken_off(names: list[str], plain: list[str]) -> None:
    assert list(strip_wrapper_prefix(tensors(*names), EXPECTED, "model")) == plain


def test_the_first_tensor_of_another_shape_is_named_with_both() -> None:
    found = {"embed.weight": torch.ones(2), "layers.0.w": torch.ones(3, 4)}
    assert find_shape_mismatch(found, EXPECTED, "model") == (
        "layers.0.w has the shape [3, 4] in the file and [2] by the settings"
    )
    assert find_shape_mismatch({"embed.weight": torch.ones(2)}, EXPECTED, "model") is None


SETTINGS = LlamaConfig(num_hidden_layers=2).to_dict()


@pytest.mark.parametrize("name", ["attn_implementation", "_attn_implementation"])
def test_kernels_that_settings_name_are_not_fetched(name: str) -> None:
    config = make_config({**SETTINGS, name: "someone/kernel"})
    assert config._attn_implementation != "someone/kernel"
    assert config.num_hidden_layers == 2


def test_more_layers_than_a_model_has() -> None:
    with pytest.raises(ConfigMismatchError, match="num_hidden_layers 1,000,000"):
        make_config({**SETTINGS, "num_hidden_layers": 10**6})
