"""Tests that an export keeps the files and the dtype of its input, and names what it lacks."""

import json

import pytest
import torch
import transformers
from export_outputs import assert_kept_or_named
from safetensors.torch import save_file

import mlscale
from mlscale.core.runs.run import Run
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.quantize.auxiliary_files import find_auxiliary_files
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.runtime.restore import load_quantized


def write_files(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read(path, **options):
    config = QuantizeConfig(ckpt=path, **options)
    return read_checkpoint(config, Run("quant.quantize", config))


def test_export_keeps_files_and_dtype(make_model, run_quantize, tmp_path):
    files = {
        "chat_template.jinja": "default",
        "additional_chat_templates/tool_use.jinja": "tools",
        "LICENSE": "terms",
    }
    write_files(tmp_path / "llama", files | {"optimizer.pt": ""})
    model = make_model("llama").bfloat16()
    model.generation_config.eos_token_id = [2, 7]
    _, run = run_quantize(model=model)
    assert load_quantized(run.path).generation_config.eos_token_id == [2, 7]
    export = run.path / "model"
    assert {name: (export / name).read_text() for name in files} == files
    assert {f"model/{name}" for name in files} <= set(run.artifacts)
    assert not (export / "optimizer.pt").exists()
    assert json.loads((export / "config.json").read_text())["dtype"] == "bfloat16"


def test_generation_config_comes_from_the_base_model(make_model, tmp_path):
    model = make_model("llama")
    model.save_pretrained(tmp_path / "base")
    write_files(tmp_path, {"generation_config.json": "of another model"})
    torch.save(model.state_dict(), tmp_path / "model.pt")
    files = find_auxiliary_files(read(tmp_path / "model.pt", base_model=str(tmp_path / "base")))
    assert files == {"generation_config.json": tmp_path / "base" / "generation_config.json"}


@pytest.mark.parametrize("source", ["directory", "ignored", "state dict", "base model"])
def test_export_keeps_unused_tensors_unchanged(source, make_model, ids_file, tmp_path, monkeypatch):
    model = make_model("llama").bfloat16()
    # Transformers renames `LayerNorm.gamma`, and the first tensor would fit in 16 bits.
    unused = {
        "critic.LayerNorm.gamma": torch.ones(32),
        "critic.LayerNorm.num_batches_tracked": torch.tensor(3),
        "critic.weight": torch.randn(1, 32).bfloat16(),
    }
    state = model.state_dict() | unused
    model.save_pretrained(tmp_path / "base")
    save_file(state, tmp_path / "base" / "model.safetensors")
    options = {"ckpt": tmp_path / "base"}
    if source == "ignored":
        monkeypatch.setattr(type(model), "_keys_to_ignore_on_load_unexpected", ["critic"])
    elif source == "state dict":
        torch.save(state, tmp_path / "model.pt")
        options = {"ckpt": tmp_path / "model.pt", "num_heads": 4}
    elif source == "base model":
        torch.save(model.state_dict(prefix="policy.") | unused, tmp_path / "model.pt")
        options = {"ckpt": tmp_path / "model.pt", "base_model": str(tmp_path / "base")}
    options |= {"text": str(ids_file), "seq_len": 24, "format": "mlscale", "report": False}
    result = mlscale.run("quant.quantize", out=tmp_path / "run", quiet=True, **options)
    assert_kept_or_named(unused, result, tmp_path / "run")
    weights = tmp_path / "run" / "model" / "quantised.safetensors"
    assert result.metrics["output_bytes"].value == weights.stat().st_size


@pytest.mark.parametrize(
    ("used", "other"),
    [("model.", "ema."), ("", "teacher."), ("policy.", "ref_model."), ("query.", "passage.")],
)
def test_one_of_several_models_is_loaded_whole(used, other, make_model, tmp_path):
    config = make_model("llama").config
    first, second = (transformers.LlamaForSequenceClassification(config) for _ in range(2))
    first.save_pretrained(tmp_path / "base")
    state = second.state_dict(prefix=other) | first.state_dict(prefix=used)
    torch.save(state, tmp_path / "model.pt")
    checkpoint = read(tmp_path / "model.pt", base_model=str(tmp_path / "base"))
    torch.testing.assert_close(checkpoint.model.state_dict(), first.state_dict(), rtol=0, atol=0)
    assert any(f"and not {other[:-1]}" in note for note in checkpoint.notes)


@pytest.mark.parametrize("base_class", ["BertForMaskedLM", "BertForSequenceClassification"])
def test_ambiguous_head_is_reported(base_class, make_model, tmp_path):
    model = make_model("bert")
    getattr(transformers, base_class)(model.config).save_pretrained(tmp_path / "base")
    torch.save(model.state_dict(), tmp_path / "model.pt")
    notes = " ".join(read(tmp_path / "model.pt", base_model=str(tmp_path / "base")).notes)
    assert ("also fit BertForTokenClassification" in notes) == (base_class == "BertForMaskedLM")


@pytest.mark.slow
def test_encoder_export_runs_without_forward_hooks(make_model, run_quantize):
    pytest.importorskip("compressed_tensors")
    model, ids = make_model("bert").bert, torch.arange(4, 20)[None]
    _, run = run_quantize("encoder", model=model)
    exported = transformers.AutoModel.from_pretrained(run.path / "model")
    with torch.no_grad():  # sentence-transformers calls `forward` directly
        torch.testing.assert_close(exported.forward(ids)[0], model(ids)[0], atol=0.2, rtol=0)
