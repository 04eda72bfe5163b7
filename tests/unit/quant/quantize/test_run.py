"""Tests for `quant quantize` from checkpoint to export, and for `--keep`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
import torch
from matrix import pairwise
from safetensors.torch import load_file
from transformers import Dinov2Config, Dinov2Model, ViTConfig, ViTForImageClassification
from transformers.conversion_mapping import get_model_conversion_mapping

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.quant.loading.load import load_checkpoint
from mlscale.quant.metrics.outputs import kl_divergence_per_position
from mlscale.quant.probe.advice import QUANTIZATION_TOOLS, build_tool_settings
from mlscale.quant.quantize import run as quantize
from mlscale.quant.quantize.config import QUANTIZE_PRESETS, QuantizeConfig
from mlscale.quant.quantize.keep import resolve_kept_layers
from mlscale.quant.runtime.layers import Int8Linear, LlmInt8Linear, SmoothedInt8Linear
from mlscale.quant.runtime.restore import load_quantized, read_quant_metadata
from mlscale.quant.schemes.smoothquant import compute_smoothquant_scales

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from mlscale.core.runs.results import Result

    RunQuantize = Callable[..., tuple[Result, Run]]
    MakeModel = Callable[[str], Any]


def compute_logits(model: Any, ids: Path, num_sequences: int = 4) -> torch.Tensor:
    with torch.inference_mode():
        logits: torch.Tensor = model(
            input_ids=torch.from_numpy(np.load(ids)[:num_sequences])
        ).logits
    return logits


@pytest.mark.parametrize(
    ("scheme", "name"),
    pairwise(["w8a8", "llm-int8", "smoothquant", "w4-group", "gptq", "fp8"], ["llama", "gpt2"]),
)
def test_exported_model_reproduces_reported_kl(
    make_model: MakeModel,
    name: str,
    scheme: str,
    run_quantize: RunQuantize,
    ids_file: Path,
    tmp_path: Path,
) -> None:
    result, run = run_quantize(name, scheme=scheme)
    restored = load_quantized(tmp_path / "run")
    reference_SNV, actual_SNV = (
        compute_logits(make_model(name), ids_file, 2),
        compute_logits(restored, ids_file, 2),
    )
    kl = float(
        kl_divergence_per_position(reference_SNV.flatten(0, 1), actual_SNV.flatten(0, 1)).mean()
    )
    assert result.metrics["kl"].value == pytest.approx(kl, rel=1e-4, abs=1e-7)
    assert 0 < kl < (1 if scheme in ("w4-group", "gptq") else 0.05)
    assert len(result.tables["layers"]) == {"llama": 14, "gpt2": 8}[name]
    sqnrs = [row["weight_sqnr_db"] for row in result.tables["layers"]]
    assert sqnrs == sorted(sqnrs)
    stem = "quantised" if scheme == "llm-int8" else "model"
    assert f"model/{stem}.safetensors" in run.artifacts
    assert "model/vocab.txt" in run.artifacts
    assert all((tmp_path / "run" / artifact).is_file() for artifact in run.artifacts)
    before, after = result.metrics["bytes_before"].value, result.metrics["bytes"].value
    assert before is not None
    assert after is not None
    assert 0.1 * before < after < 0.75 * before


def test_load_checkpoint_reads_quantize_run_directory(
    run_quantize: RunQuantize, tmp_path: Path
) -> None:
    result, run = run_quantize("llama", scheme="w4-group")
    run.finish(result)
    checkpoint = load_checkpoint(tmp_path / "run")
    assert type(checkpoint.model).__name__ == "LlamaForCausalLM"
    assert "compressed-tensors" in checkpoint.weights_note


def test_load_checkpoint_prefers_top_level_weights_to_model_subdir(
    make_model: MakeModel, tmp_path: Path
) -> None:
    make_model("gpt2").save_pretrained(tmp_path)
    (tmp_path / "model").mkdir()
    (tmp_path / "result.json").write_text("{}")
    assert type(load_checkpoint(tmp_path).model).__name__ == "GPT2LMHeadModel"


def test_llm_int8_stores_calibrated_outlier_features(
    run_quantize: RunQuantize, tmp_path: Path
) -> None:
    run_quantize("gpt2", scheme="llm-int8")
    model = load_quantized(tmp_path / "run")
    module = model.get_submodule("transformer.h.1.mlp.c_proj")
    assert isinstance(module, LlmInt8Linear)
    metadata = read_quant_metadata(tmp_path / "run" / "model")
    layer = metadata["layers"]["transformer.h.1.mlp.c_proj"]
    assert layer["kept_features"] == module.kept.tolist()
    assert metadata["threshold"] == 6.0
    assert metadata["calibration"]["num_tokens"] == 48


def test_smoothquant_shares_scales_among_layers_fed_by_one_norm(
    make_model: MakeModel, run_quantize: RunQuantize, ids_file: Path, tmp_path: Path
) -> None:
    run_quantize("llama", scheme="smoothquant", alpha=0.7, format="mlscale")
    model, original = load_quantized(tmp_path / "run"), make_model("llama")
    captured = {}
    attention = original.model.layers[0].self_attn
    attention.q_proj.register_forward_hook(lambda _, x, y: captured.update(x=x[0].flatten(0, 1)))
    compute_logits(original, ids_file)
    weights = [getattr(attention, f"{letter}_proj").weight.detach() for letter in "qkv"]
    calibrated = captured["x"][2 * 24 :]  # the first two sequences are held out
    expected_I = compute_smoothquant_scales(calibrated.abs().amax(dim=0), weights, 0.7)
    for letter in "qkv":
        layer = model.get_submodule(f"model.layers.0.self_attn.{letter}_proj")
        assert isinstance(layer, SmoothedInt8Linear)
        torch.testing.assert_close(layer.divisor, expected_I)
    assert read_quant_metadata(tmp_path / "run" / "model")["alpha"] == 0.7


def test_kept_layers_are_rounded_to_16_bits(
    make_model: MakeModel, run_quantize: RunQuantize, tmp_path: Path
) -> None:
    result, _ = run_quantize("llama", keep=("*.down_proj", "model.layers.0.mlp.up_proj"))
    model, original = load_quantized(tmp_path / "run"), make_model("llama")
    kept = [f"model.layers.{n}.mlp.down_proj" for n in (0, 1)]
    kept += ["model.layers.0.mlp.up_proj", "model.layers.0.mlp.gate_proj"]
    assert sorted(result.tables["kept"]) == sorted(kept)
    for name in kept:
        layer = model.get_submodule(name)
        assert isinstance(layer, torch.nn.Linear)
        assert torch.equal(layer.weight, original.get_submodule(name).weight.half().float())
    assert isinstance(model.get_submodule("model.layers.1.mlp.up_proj"), Int8Linear)
    assert read_quant_metadata(tmp_path / "run" / "model")["kept"] == result.tables["kept"]


def test_mostly_unquantized_export_is_no_larger_than_float16(
    make_model: MakeModel, run_quantize: RunQuantize, tmp_path: Path
) -> None:
    result, _ = run_quantize("llama", keep=("*.self_attn.*", "*.up_proj"))
    model = make_model("llama")
    half_bytes = 2 * sum(tensor.numel() for tensor in model.parameters())
    vectors = sum(tensor.numel() for tensor in model.parameters() if tensor.dim() == 1)
    assert result.metrics["bytes"].value <= half_bytes + 2 * vectors
    tensors = load_file(tmp_path / "run" / "model" / "model.safetensors")
    assert sum(tensor.nbytes for tensor in tensors.values()) <= result.metrics["bytes"].value


def test_quantize_kl_decreases_with_more_layers_kept_in_16_bits(run_quantize: RunQuantize) -> None:
    kl_values = []
    for keep in ((), ("model.layers.0",), ("model.layers.0", "model.layers.1.mlp")):
        result, _ = run_quantize("llama", f"run {len(keep)}", keep=keep, scheme="w4-group")
        kl_values.append(result.metrics["kl"].value)
    assert kl_values == sorted(kl_values, reverse=True)
    assert len(set(kl_values)) == 3


def test_quantize_writes_shards_without_evaluation(
    run_quantize: RunQuantize, tmp_path: Path, ids_file: Path
) -> None:
    result, run = run_quantize("llama", shard_gb=1e-5, num_eval_sequences=0)
    assert "kl" not in result.metrics
    assert result.tables["model"] is None
    assert "model/model.safetensors.index.json" in run.artifacts
    assert compute_logits(load_quantized(tmp_path / "run"), ids_file).shape == (4, 24, 40)


def test_quantize_rejects_keep_option_that_matches_every_layer(run_quantize: RunQuantize) -> None:
    with pytest.raises(UserError, match="no layer is left to quantize"):
        run_quantize("llama", keep=("*",))


def test_quantize_rejects_weights_without_architecture(tmp_path: Path) -> None:
    torch.save({"a.weight": torch.ones(4, 4)}, tmp_path / "model.pt")
    config = QuantizeConfig(ckpt=tmp_path / "model.pt")
    with pytest.raises(UserError, match=r"model\.pt because its model could not be built"):
        quantize.run(config, Run("quant.quantize", config))


def test_quantize_without_run_directory_writes_nothing(
    make_model: MakeModel, tmp_path: Path, ids_file: Path
) -> None:
    make_model("llama").save_pretrained(tmp_path / "llama")
    config = QuantizeConfig(ckpt=tmp_path / "llama", text=str(ids_file), seq_len=24)
    run = Run("quant.quantize", config)
    assert quantize.run(config, run).metrics["kl"].value is not None
    assert run.artifacts == []


def test_quantize_protocol_records_model_and_token_counts(run_quantize: RunQuantize) -> None:
    assert QUANTIZE_PRESETS["tiny"]().num_sequences == 2
    result, _ = run_quantize("gpt2", scheme="smoothquant")
    protocol = json.loads(json.dumps(result.protocol))
    assert protocol["model"] == "GPT2LMHeadModel"
    assert protocol["compared_on"]["num_tokens"] == 48
    assert protocol["calibration"]["num_tokens"] == 48


def test_short_text_is_divided_between_calibration_and_evaluation(run_quantize) -> None:
    result, _ = run_quantize("gpt2", scheme="smoothquant", num_eval_sequences=4)
    halves, _ = run_quantize("gpt2", "halves", scheme="smoothquant", num_eval_sequences=2)
    assert result.protocol["calibration"]["num_tokens"] == 48
    assert result.protocol["compared_on"]["num_tokens"] == 48
    assert result.tables["model"]["kl"] == halves.tables["model"]["kl"]


def test_single_sequence_calibrates_and_gives_no_error(run_quantize, ids_file: Path) -> None:
    np.save(ids_file, np.load(ids_file)[:1])
    result, run = run_quantize("gpt2", scheme="smoothquant")
    assert result.tables["model"] is None
    assert any("no error is measured" in note for note in run.notes)
    with pytest.raises(UserError, match="calibration uses the only one"):
        run_quantize("gpt2", "target", target_kl=0.1)


LAYER_NAMES = ["layers.0.up", "layers.0.down", "layers.1.up", "layers.1.down", "layers.10.up"]


def resolve_keep(*wanted: str) -> list[str]:
    return resolve_kept_layers(wanted, LAYER_NAMES, ["lm_head"])


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ([], []),
        (["layers.1.up"], ["layers.1.up"]),
        (["layers.1.down", "layers.0.up"], ["layers.0.up", "layers.1.down"]),
        (["*.down"], ["layers.0.down", "layers.1.down"]),
        (["layers.1"], ["layers.1.up", "layers.1.down"]),  # and not layers.10
        (["*"], LAYER_NAMES),
        (["lm_head"], []),
        (["layers.[01].up", "lm_head"], ["layers.0.up", "layers.1.up"]),
    ],
)
def test_keep_option_matches_layer_names_prefixes_and_globs(
    wanted: list[str], expected: list[str]
) -> None:
    assert resolve_keep(*wanted) == expected


@pytest.mark.parametrize(
    "content",
    [
        ["layers.0.down", "*.1.up"],
        {"keep": ["layers.0.down", "*.1.up"]},
        *(
            build_tool_settings(tool, ["layers.0.down", "layers.1.up", "lm_head"])
            for tool in QUANTIZATION_TOOLS
        ),
    ],
)
def test_keep_option_reads_json_lists_and_probe_advice_files(
    content: object, tmp_path: Path
) -> None:
    path = tmp_path / "keep.json"
    path.write_text(json.dumps(content))
    assert resolve_keep(str(path)) == ["layers.0.down", "layers.1.up"]
    assert resolve_keep(str(path), "layers.0.up") == ["layers.0.up", "layers.0.down", "layers.1.up"]


def test_keep_option_rejects_unknown_layer_with_suggestion() -> None:
    with pytest.raises(UserError, match=r"'layers\.0\.dwn' matches no") as caught:
        resolve_keep("layers.0.dwn")
    assert caught.value.hint == "did you mean 'layers.0.down'?"
    with pytest.raises(UserError) as caught:
        resolve_keep("zzz*")
    assert "layers.0.up" in caught.value.hint


@pytest.mark.parametrize("content", ["{", '{"other": 1}', "[1, 2]", "3"])
def test_keep_option_rejects_invalid_or_missing_json_file(content: str, tmp_path: Path) -> None:
    path = tmp_path / "keep.json"
    path.write_text(content)
    with pytest.raises(UserError, match=r"cannot read .*keep\.json|keep\.json does not contain"):
        resolve_keep(str(path))
    with pytest.raises(UserError, match=r"not found: .*none\.json"):
        resolve_keep(str(tmp_path / "none.json"))


def test_vit_keeps_patch_convolution_to_allow_compressed_tensors(tmp_path: Path) -> None:
    torch.manual_seed(0)
    sizes: dict[str, Any] = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    vit = ViTForImageClassification(
        ViTConfig(**sizes, intermediate_size=128, image_size=16, patch_size=4, num_labels=5)
    )
    vit.save_pretrained(tmp_path / "vit")
    settings = {"image_processor_type": "ViTImageProcessor", "size": {"height": 16, "width": 16}}
    (tmp_path / "vit" / "preprocessor_config.json").write_text(json.dumps(settings))
    config = QuantizeConfig(ckpt=tmp_path / "vit", num_sequences=2, num_eval_sequences=2)
    run = open_run("quant.quantize", config, out=tmp_path / "run")
    result = quantize.run(config, run)
    assert result.protocol["format"] == "compressed-tensors"
    assert result.tables["kept"] == ["vit.embeddings.patch_embeddings.projection"]
    assert "model/preprocessor_config.json" in run.artifacts
    mlscale_config = QuantizeConfig(
        ckpt=tmp_path / "vit",
        num_sequences=2,
        num_eval_sequences=2,
        format="mlscale",
        scheme="w8a8",
    )
    assert quantize.run(mlscale_config, Run("quant.quantize", mlscale_config)).tables["kept"] == []


def test_select_export_format_uses_mlscale_if_transformers_splits_weights(tmp_path: Path) -> None:
    sizes: dict[str, Any] = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 4}
    model = Dinov2Model(Dinov2Config(**sizes, image_size=16, patch_size=4))
    if all(len(rule.target_patterns) == 1 for rule in get_model_conversion_mapping(model)):
        pytest.skip("this version of transformers (e.g. 5.2) does not split DINOv2's weights")
    model.save_pretrained(tmp_path)
    settings = {"image_processor_type": "ViTImageProcessor", "size": {"height": 16, "width": 16}}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(settings))
    config = QuantizeConfig(ckpt=tmp_path, num_sequences=1, num_eval_sequences=1)
    run = Run("quant.quantize", config)
    assert quantize.run(config, run).protocol["format"] == "mlscale"
    assert "cannot load a quantized Dinov2Model" in "".join(run.notes)


def test_notes_give_the_sequences_of_each_stage(run_quantize):
    _, run = run_quantize(scheme="smoothquant", eval_offset=3, format="mlscale")
    assert [note.partition(", because")[0] for note in run.notes if "instead of" in note] == [
        "calibration uses 3 sequences (72 tokens) instead of 16",
        "evaluation uses 1 sequence (24 tokens) instead of 2",
    ]
    with pytest.raises(UserError, match="--eval-offset 4"):
        run_quantize(out="beyond", eval_offset=4)
