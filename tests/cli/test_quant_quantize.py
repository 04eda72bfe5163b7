"""`mlscale quant quantize` and `quant diff` as they are typed: what they print, and bad input."""

from __future__ import annotations

import json
import shutil
from importlib import resources
from typing import TYPE_CHECKING, Any

import jsonschema
import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.cli import main

if TYPE_CHECKING:
    from pathlib import Path

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
QUANTIZE = ("quantize", "--ckpt", "model.pt", "--heads", "4", "--sequences", "2", "--length", "32")
Capture = pytest.CaptureFixture[str]


def make() -> Any:
    config = LlamaConfig(
        vocab_size=40,
        hidden_size=32,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
    )
    return LlamaForCausalLM(config)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Run in an empty folder, with a checkpoint in it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    torch.save(make().state_dict(), "model.pt")
    return tmp_path


def run(*arguments: str) -> int:
    return main.run_command(["quant", *arguments])


def shown(capsys: Capture, *arguments: str) -> str:
    capsys.readouterr()
    assert run(*arguments) == 0
    return capsys.readouterr().out


def document(capsys: Capture, *arguments: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(shown(capsys, *arguments, "--json"))
    jsonschema.validate(found, SCHEMA)
    return found


def refused(capsys: Capture, *arguments: str) -> tuple[str, str]:
    """Return what is said to be wrong, and the hint."""
    capsys.readouterr()
    assert run(*arguments) == 2
    out, err = capsys.readouterr()
    assert out == ""
    lines = [line for line in err.splitlines() if not line.startswith("note: ")]
    (error, hint) = (*lines, "")[:2]
    assert len(lines) <= 2
    return error.removeprefix("error: "), hint.removeprefix("hint: ")


def test_a_model_of_integers_and_what_changed(capsys: Capture, folder: Path) -> None:
    text = shown(capsys, *QUANTIZE, "--keep", "*.down_proj", "--out", "made")
    lines = text.splitlines()
    assert lines[0].startswith("LlamaForCausalLM under w8a8: ")
    assert lines.pop(1) == "architecture: from the names and shapes of its tensors"
    assert lines[1] == (
        "12 matrices quantised; in 16 bit: model.layers.0.mlp.down_proj, "
        "model.layers.1.mlp.down_proj, lm_head"
    )
    assert lines[2] == "against float32 on 128 sampled tokens:"
    assert lines[3].startswith("  KL ")
    assert any(line.startswith("verified with load_quantized: same weights") for line in lines)
    assert lines[-1] == "layer schemes meet the requirements for vLLM (vLLM was not run)"
    assert "WARNING" not in text
    assert (folder / "made" / "model" / "mlscale_quant.json").is_file()
    text = shown(capsys, "diff", "model.pt", "made", "--rows", "3")
    lines = text.splitlines()
    assert lines[0] == "5 same, 16 changed"
    assert sum(line.endswith("float32 to int8") for line in lines) == 3
    assert all(len(line) <= 80 for line in lines)


def test_names_of_the_hub_are_checkpoints(
    capsys: Capture, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cache is laid out as the hub's client does it; the network is off."""
    cached = folder / "hub" / "models--owner--name"
    snapshot = cached / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text("a" * 40)
    make().save_pretrained(snapshot)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(folder / "hub"))
    for name in ("owner/name", "hf:owner/name"):
        shown(capsys, "quantize", "--ckpt", name, "--preset", "tiny", "--out", "made")
        assert "0 same" not in shown(capsys, "diff", name, "made").splitlines()[0]
        shutil.rmtree("made")
    error, _ = refused(capsys, "probe", "--ckpt", "owner/another")
    assert error == "owner/another is not in the cache, and the hub cannot be reached"


def test_results_are_documents(capsys: Capture) -> None:
    made = document(capsys, *QUANTIZE, "--scheme", "smoothquant", "--out", "made")
    assert made["study"] == "quant.quantize"
    assert "model/model.safetensors" in made["artifacts"]
    assert made["metrics"]["kl"]["value"] > 0
    found = document(capsys, "diff", "model.pt", "made")
    assert (found["study"], found["protocol"]["compared"]) == ("quant.diff", "tensors")
    assert found["protocol"]["second"] == "quantised, smoothquant"


def test_two_probes(capsys: Capture, folder: Path) -> None:
    (folder / "quick.json").write_text('{"report": false}')
    small = ("--heads", "4", "--sequences", "2", "--length", "32", "--config", "quick.json")
    for name, text in (("one", "0"), ("two", "1")):
        shown(capsys, "probe", "--ckpt", "model.pt", *small, "--seed", text, "--out", name)
    lines = shown(capsys, "diff", "one", "two").splitlines()
    assert lines[0].startswith("whole model")
    assert sum("_proj" in line for line in lines) == 14
    assert all(len(line) <= 80 for line in lines)


def test_the_same_run_again_and_another_there(capsys: Capture) -> None:
    first = document(capsys, *QUANTIZE, "--out", "made")["metrics"]["kl"]
    assert document(capsys, *QUANTIZE, "--out", "made")["metrics"]["kl"] == first
    error, _ = refused(capsys, *QUANTIZE, "--scheme", "w4-group", "--out", "made")
    assert error == "made holds a run with other settings: scheme"


def test_quantize_does_not_mention_vllm_for_the_mlscale_format(capsys: Capture) -> None:
    text = shown(capsys, *QUANTIZE, "--scheme", "llm-int8", "--out", "made")
    assert "verified with transformers (remote code)" in text
    assert "vLLM" not in text


def test_quantize_warns_of_severe_degradation_last(capsys: Capture) -> None:
    model = make()
    for layer in model.model.layers:
        # Each group of weights has one huge value for a dead input, so the rest round to zero
        layer.mlp.up_proj.weight.data[0] = 0
        layer.mlp.down_proj.weight.data.mul_(100)[:, 0] = 1000
    model.save_pretrained("fragile")
    arguments = ("--ckpt", "fragile", "--scheme", "w4-group", "--preset", "tiny")
    lines = shown(capsys, "quantize", *arguments, "--check-sequences", "0").splitlines()
    assert lines[-3] == "WARNING: severe degradation compared with the original model"
    assert lines[-2].startswith("  logits have ")
    assert all(len(line) <= 80 for line in lines)


def test_quantize_exits_1_and_leaves_no_model_if_verification_fails(
    capsys: Capture, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run(*QUANTIZE, "--out", "made") == 0  # an earlier export must not survive either
    monkeypatch.setattr("mlscale.quant.runtime.stored._narrowed", lambda tensor: tensor.flip(0))
    capsys.readouterr()
    assert run(*QUANTIZE, "--out", "made", "--json") == 1
    out, err = capsys.readouterr()
    result = json.loads(out)
    jsonschema.validate(result, SCHEMA)
    assert result == json.loads((folder / "made" / "result.json").read_text())
    assert (result["status"], result["artifacts"]) == ("failed", [])
    assert result["tables"]["verification"]["status"] == "failed"
    assert "error: the export differs when loaded by " in err
    assert not list((folder / "made").rglob("*.safetensors"))


def test_bad_input(capsys: Capture, folder: Path) -> None:
    error, hint = refused(capsys, *QUANTIZE, "--keep", "model.layers.0.mlp.dwn_proj")
    assert error == "no matrix is called 'model.layers.0.mlp.dwn_proj'"
    assert hint == "did you mean 'model.layers.0.mlp.down_proj'?"
    error, hint = refused(capsys, *QUANTIZE, "--scheme", "w8a9")
    assert error == "--scheme cannot be 'w8a9'"
    assert "choices: w8a8, llm-int8, smoothquant, w4-group" in hint
    torch.save({"a.weight": torch.ones(4, 4)}, "unknown.pt")
    error, _ = refused(capsys, "quantize", "--ckpt", "unknown.pt")
    assert error.startswith("unknown.pt cannot be quantised without its model: ")
    error, _ = refused(capsys, *QUANTIZE, "--alpha", "1.5")
    assert error == "--alpha must be at most 1, got 1.5"
    error, _ = refused(capsys, "diff", "model.pt", "nothing.pt")
    assert "nothing.pt" in error
    assert not list((folder / "runs").glob("*/*"))
