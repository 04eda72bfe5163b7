"""Quantizing a checkpoint from the file to the model that is written, and what stays as it is."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from transformers import (
    Dinov2Config,
    Dinov2Model,
    ViTConfig,
    ViTForImageClassification,
)
from transformers.conversion_mapping import get_model_conversion_mapping

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs import Run, open_run
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.metrics.outputs import kl_rows
from mlscale.quant.probe.advice import TOOLS, settings_of
from mlscale.quant.quantize import run as quantize
from mlscale.quant.quantize.config import PRESETS, QuantizeConfig
from mlscale.quant.quantize.keep import kept_names
from mlscale.quant.runtime.layers import Int8Linear, MixedInt8Linear, SmoothedInt8Linear
from mlscale.quant.runtime.restore import load_quantized, read_description
from mlscale.quant.schemes.smoothquant import smoothing_scale

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from mlscale.core.results import Result

    Quantise = Callable[..., tuple[Result, Run]]
    Make = Callable[[str], Any]


def logits(model: Any, ids: Path, num_sequences: int = 4) -> torch.Tensor:
    with torch.inference_mode():
        found: torch.Tensor = model(input_ids=torch.from_numpy(np.load(ids)[:num_sequences])).logits
    return found


@pytest.mark.parametrize("name", ["llama", "gpt2"])
@pytest.mark.parametrize("scheme", ["w8a8", "llm-int8", "smoothquant", "w4-group", "gptq"])
def test_the_model_that_is_written_is_the_one_that_was_measured(
    make: Make, name: str, scheme: str, quantise: Quantise, ids: Path, tmp_path: Path
) -> None:
    result, run = quantise(name, scheme=scheme)
    restored = load_quantized(tmp_path / "run")
    exact_SNV, found_SNV = logits(make(name), ids, 2), logits(restored, ids, 2)
    kl = float(kl_rows(exact_SNV.flatten(0, 1), found_SNV.flatten(0, 1)).mean())
    assert result.metrics["kl"].value == pytest.approx(kl, rel=1e-4, abs=1e-9)
    assert 0 < kl < (1 if scheme in ("w4-group", "gptq") else 0.05)
    assert len(result.tables["layers"]) == {"llama": 14, "gpt2": 8}[name]
    ratios = [row["weight_sqnr_db"] for row in result.tables["layers"]]
    assert ratios == sorted(ratios)
    stem = "quantised" if scheme == "llm-int8" else "model"
    assert f"model/{stem}.safetensors" in run.artifacts
    assert "model/vocab.txt" in run.artifacts
    assert all((tmp_path / "run" / each).is_file() for each in run.artifacts)
    before, after = result.metrics["bytes_before"].value, result.metrics["bytes"].value
    assert before is not None
    assert after is not None
    assert 0.1 * before < after < 0.75 * before


def test_a_run_is_read_as_the_model_that_it_wrote(quantise: Quantise, tmp_path: Path) -> None:
    result, run = quantise("llama", scheme="w4-group")
    run.finish(result)
    checkpoint = load_checkpoint(tmp_path / "run")
    assert type(checkpoint.model).__name__ == "LlamaForCausalLM"
    assert "compressed-tensors" in checkpoint.weights_note


def test_weights_beside_a_result_come_before_a_folder_model(make: Make, tmp_path: Path) -> None:
    make("gpt2").save_pretrained(tmp_path)
    (tmp_path / "model").mkdir()
    (tmp_path / "result.json").write_text("{}")
    assert type(load_checkpoint(tmp_path).model).__name__ == "GPT2LMHeadModel"


def test_llm_int8_keeps_what_calibration_found_large(quantise: Quantise, tmp_path: Path) -> None:
    quantise("gpt2", scheme="llm-int8")
    model = load_quantized(tmp_path / "run")
    fed = model.get_submodule("transformer.h.1.mlp.c_proj")
    assert isinstance(fed, MixedInt8Linear)
    described = read_description(tmp_path / "run" / "model")
    layer = described["layers"]["transformer.h.1.mlp.c_proj"]
    assert layer["kept_features"] == fed.kept.tolist()
    assert described["threshold"] == 6.0
    assert described["calibration"]["num_tokens"] == 48


def test_smoothquant_divides_what_one_norm_feeds_by_the_same(
    make: Make, quantise: Quantise, ids: Path, tmp_path: Path
) -> None:
    quantise("llama", scheme="smoothquant", alpha=0.7, format="mlscale")
    model, exact = load_quantized(tmp_path / "run"), make("llama")
    fed = {}
    attention = exact.model.layers[0].self_attn
    attention.q_proj.register_forward_hook(lambda _, x, y: fed.update(x=x[0].flatten(0, 1)))
    logits(exact, ids)
    weights = [getattr(attention, f"{letter}_proj").weight.detach() for letter in "qkv"]
    calibrated = fed["x"][2 * 24 :]  # the first two sequences are for comparing
    expected_I = smoothing_scale(calibrated.abs().amax(dim=0), weights, 0.7)
    for letter in "qkv":
        layer = model.get_submodule(f"model.layers.0.self_attn.{letter}_proj")
        assert isinstance(layer, SmoothedInt8Linear)
        torch.testing.assert_close(layer.divisor, expected_I)
    assert read_description(tmp_path / "run" / "model")["alpha"] == 0.7


def test_what_is_kept_is_rounded_to_16_bit(make: Make, quantise: Quantise, tmp_path: Path) -> None:
    result, _ = quantise("llama", keep=("*.down_proj", "model.layers.0.mlp.up_proj"))
    model, exact = load_quantized(tmp_path / "run"), make("llama")
    kept = [f"model.layers.{n}.mlp.down_proj" for n in (0, 1)]
    kept += ["model.layers.0.mlp.up_proj", "model.layers.0.mlp.gate_proj"]
    assert sorted(result.tables["kept"]) == sorted(kept)
    for name in kept:
        layer = model.get_submodule(name)
        assert isinstance(layer, torch.nn.Linear)
        assert torch.equal(layer.weight, exact.get_submodule(name).weight.half().float())
    assert isinstance(model.get_submodule("model.layers.1.mlp.up_proj"), Int8Linear)
    assert read_description(tmp_path / "run" / "model")["kept"] == result.tables["kept"]


def test_a_model_that_is_mostly_tables_is_not_larger_than_float16(
    make: Make, quantise: Quantise, tmp_path: Path
) -> None:
    result, _ = quantise("llama", keep=("*.self_attn.*", "*.up_proj"))
    model = make("llama")
    in_half = 2 * sum(one.numel() for one in model.parameters())
    vectors = sum(one.numel() for one in model.parameters() if one.dim() == 1)
    assert result.metrics["bytes"].value <= in_half + 2 * vectors
    tensors = load_file(tmp_path / "run" / "model" / "model.safetensors")
    assert sum(one.nbytes for one in tensors.values()) <= result.metrics["bytes"].value


def test_a_full_disk_is_one_line_and_leaves_no_half_a_model(
    quantise: Quantise, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(tensors: object, path: Path, **more: object) -> None:
        path.write_bytes(b"half")
        text = "Error while serializing: I/O error: No space left on device (os error 28)"
        raise SafetensorError(text)

    monkeypatch.setattr("safetensors.torch.save_file", full)
    with pytest.raises(WorkFailed, match=r"cannot write .*: No space left on device$"):
        quantise("llama")
    assert not [path for path in (tmp_path / "run").iterdir() if path.is_dir()]


def test_keeping_more_changes_less(quantise: Quantise) -> None:
    damages = []
    for keep in ((), ("model.layers.0",), ("model.layers.0", "model.layers.1.mlp")):
        result, _ = quantise("llama", f"run {len(keep)}", keep=keep, scheme="w4-group")
        damages.append(result.metrics["kl"].value)
    assert damages == sorted(damages, reverse=True)
    assert len(set(damages)) == 3


def test_shards_and_no_comparison(quantise: Quantise, tmp_path: Path, ids: Path) -> None:
    result, run = quantise("llama", shard_gb=1e-5, check_sequences=0)
    assert "kl" not in result.metrics
    assert result.tables["model"] is None
    assert "model/model.safetensors.index.json" in run.artifacts
    assert logits(load_quantized(tmp_path / "run"), ids).shape == (4, 24, 40)


def test_keeping_all_is_refused(quantise: Quantise) -> None:
    with pytest.raises(UserError, match="no layer is left to quantize"):
        quantise("llama", keep=("*",))


def test_weights_without_a_model_are_refused(tmp_path: Path) -> None:
    torch.save({"a.weight": torch.ones(4, 4)}, tmp_path / "model.pt")
    config = QuantizeConfig(ckpt=tmp_path / "model.pt")
    with pytest.raises(UserError, match=r"model\.pt cannot be quantised without its model: "):
        quantize.run(config, Run("quant.quantize", config))


def test_nothing_is_written_without_a_folder(make: Make, tmp_path: Path, ids: Path) -> None:
    make("llama").save_pretrained(tmp_path / "llama")
    config = QuantizeConfig(ckpt=tmp_path / "llama", text=str(ids), length=24)
    run = Run("quant.quantize", config)
    assert quantize.run(config, run).metrics["kl"].value is not None
    assert run.artifacts == []


def test_the_preset_and_the_protocol(quantise: Quantise) -> None:
    assert PRESETS["tiny"]().sequences == 2
    result, _ = quantise("gpt2", scheme="smoothquant")
    protocol = json.loads(json.dumps(result.protocol))
    assert protocol["model"] == "GPT2LMHeadModel"
    assert protocol["compared_on"]["num_tokens"] == 48
    assert protocol["calibration"]["num_tokens"] == 48


def test_a_text_of_few_sequences_serves_for_both(quantise: Quantise) -> None:
    result, run = quantise("gpt2", scheme="smoothquant", check_sequences=4)
    assert result.protocol["calibration"]["num_tokens"] == 96
    assert any("too short to be calibrated and compared" in note for note in run.notes)


NAMES = ["layers.0.up", "layers.0.down", "layers.1.up", "layers.1.down", "layers.10.up"]


def kept(*wanted: str) -> list[str]:
    return kept_names(wanted, NAMES, ["lm_head"])


@pytest.mark.parametrize(
    ("wanted", "found"),
    [
        ([], []),
        (["layers.1.up"], ["layers.1.up"]),
        (["layers.1.down", "layers.0.up"], ["layers.0.up", "layers.1.down"]),
        (["*.down"], ["layers.0.down", "layers.1.down"]),
        (["layers.1"], ["layers.1.up", "layers.1.down"]),  # and not layers.10
        (["*"], NAMES),
        (["lm_head"], []),
        (["layers.[01].up", "lm_head"], ["layers.0.up", "layers.1.up"]),
    ],
)
def test_names_and_patterns(wanted: list[str], found: list[str]) -> None:
    assert kept(*wanted) == found


@pytest.mark.parametrize(
    "content",
    [
        ["layers.0.down", "*.1.up"],
        {"keep": ["layers.0.down", "*.1.up"]},
        *(settings_of(tool, ["layers.0.down", "layers.1.up", "lm_head"]) for tool in TOOLS),
    ],
)
def test_files_of_a_probe_and_lists(content: object, tmp_path: Path) -> None:
    path = tmp_path / "keep.json"
    path.write_text(json.dumps(content))
    assert kept(str(path)) == ["layers.0.down", "layers.1.up"]
    assert kept(str(path), "layers.0.up") == ["layers.0.up", "layers.0.down", "layers.1.up"]


def test_a_name_of_nothing() -> None:
    with pytest.raises(UserError, match=r"no matrix is called 'layers\.0\.dwn'") as caught:
        kept("layers.0.dwn")
    assert caught.value.hint == "did you mean 'layers.0.down'?"
    with pytest.raises(UserError) as caught:
        kept("zzz*")
    assert caught.value.hint == "they are called as in layers.0.up"


@pytest.mark.parametrize("content", ["{", '{"other": 1}', "[1, 2]", "3"])
def test_files_that_name_nothing(content: str, tmp_path: Path) -> None:
    path = tmp_path / "keep.json"
    path.write_text(content)
    with pytest.raises(UserError, match=r"cannot be read|names no matrices"):
        kept(str(path))
    with pytest.raises(UserError, match="no such file"):
        kept(str(tmp_path / "none.json"))


def test_a_convolution_of_patches_stays_and_all_else_is_for_others(tmp_path: Path) -> None:
    torch.manual_seed(0)
    sizes: dict[str, Any] = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    vit = ViTForImageClassification(
        ViTConfig(**sizes, intermediate_size=128, image_size=16, patch_size=4, num_labels=5)
    )
    vit.save_pretrained(tmp_path / "vit")
    settings = {"image_processor_type": "ViTImageProcessor", "size": {"height": 16, "width": 16}}
    (tmp_path / "vit" / "preprocessor_config.json").write_text(json.dumps(settings))
    config = QuantizeConfig(ckpt=tmp_path / "vit", sequences=2, check_sequences=2)
    run = open_run("quant.quantize", config, out=tmp_path / "run")
    result = quantize.run(config, run)
    assert result.protocol["format"] == "compressed-tensors"
    assert result.tables["kept"] == ["vit.embeddings.patch_embeddings.projection"]
    assert "model/preprocessor_config.json" in run.artifacts
    whole = QuantizeConfig(ckpt=tmp_path / "vit", sequences=2, check_sequences=2, format="mlscale")
    assert quantize.run(whole, Run("quant.quantize", whole)).tables["kept"] == []


def test_select_format_uses_mlscale_if_transformers_splits_weights(tmp_path: Path) -> None:
    sizes: dict[str, Any] = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 4}
    model = Dinov2Model(Dinov2Config(**sizes, image_size=16, patch_size=4))
    if all(len(rule.target_patterns) == 1 for rule in get_model_conversion_mapping(model)):
        pytest.skip("this version of transformers (e.g. 5.2) does not split DINOv2's weights")
    model.save_pretrained(tmp_path)
    settings = {"image_processor_type": "ViTImageProcessor", "size": {"height": 16, "width": 16}}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(settings))
    config = QuantizeConfig(ckpt=tmp_path, sequences=1, check_sequences=1)
    run = Run("quant.quantize", config)
    assert quantize.run(config, run).protocol["format"] == "mlscale"
    assert "transformers does not read Dinov2Model quantised" in run.notes[-1]
