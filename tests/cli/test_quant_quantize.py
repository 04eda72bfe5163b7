"""CLI tests for the output and error handling of `quant quantize` and `quant diff`."""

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

pytestmark = pytest.mark.slow

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
QUANTIZE_ARGS = (
    "quantize",
    "--ckpt",
    "model.pt",
    "--num-heads",
    "4",
    "--num-sequences",
    "2",
    "--seq-len",
    "32",
)
Capture = pytest.CaptureFixture[str]


def make_llama() -> Any:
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
def work_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a temporary directory that contains a checkpoint."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    torch.save(make_llama().state_dict(), "model.pt")
    return tmp_path


def run_quant(*arguments: str) -> int:
    return main.run_command(["quant", *arguments])


def quant_stdout(capsys: Capture, *arguments: str) -> str:
    capsys.readouterr()
    assert run_quant(*arguments) == 0
    return capsys.readouterr().out


def quant_json(capsys: Capture, *arguments: str) -> dict[str, Any]:
    result: dict[str, Any] = json.loads(quant_stdout(capsys, *arguments, "--json"))
    jsonschema.validate(result, SCHEMA)
    return result


def quant_error(capsys: Capture, *arguments: str) -> tuple[str, str]:
    """Run a command that must fail with exit code 2, and return its error and hint."""
    capsys.readouterr()
    assert run_quant(*arguments) == 2
    out, err = capsys.readouterr()
    assert out == ""
    lines = [line for line in err.splitlines() if not line.startswith("note: ")]
    (error, hint) = (*lines, "")[:2]
    assert len(lines) <= 2
    return error.removeprefix("error: "), hint.removeprefix("hint: ")


def test_quantize_and_diff_print_expected_summaries(capsys: Capture, work_dir: Path) -> None:
    text = quant_stdout(capsys, *QUANTIZE_ARGS, "--keep", "*.down_proj", "--out", "made")
    _answer, _, *lines = text.splitlines()
    assert lines[0] == "LlamaForCausalLM, w8a8"
    assert [text.count(part) for part in ("perplexity", "% of the original", "SQNR")] == [1, 1, 0]
    assert lines.pop(1).startswith("architecture: ")
    assert lines.pop(1) == "12 linear layers quantized; nominal size 25.7 kB"
    assert lines[1] == (
        "kept in 16 bits: model.layers.0.mlp.down_proj, model.layers.1.mlp.down_proj, lm_head"
    )
    assert lines[2] == "compared with float32 on 128 sampled tokens:"
    assert lines[3].startswith("  KL ")
    assert any(line.startswith("verified with load_quantized: same weights") for line in lines)
    assert lines[-2] == "layer schemes meet the requirements for vLLM (vLLM was not run)"
    assert "Blackwell" in lines[-1]
    assert "WARNING" not in text
    assert (work_dir / "made" / "model" / "mlscale_quant.json").is_file()
    text = quant_stdout(capsys, "diff", "model.pt", "made", "--rows", "3")
    _answer, _, *lines = text.splitlines()
    assert lines[0] == "tensors: 5 same, 16 changed"
    assert sum(line.endswith("float32 to int8") for line in lines) == 3
    assert all(len(line) <= 80 for line in lines)


def test_quantize_and_diff_accept_cached_hub_ids(
    capsys: Capture, work_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cache has the layout of huggingface_hub, and the network is disabled."""
    cached = work_dir / "hub" / "models--owner--name"
    snapshot = cached / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text("a" * 40)
    make_llama().save_pretrained(snapshot)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(work_dir / "hub"))
    for name in ("owner/name", "hf:owner/name"):
        quant_stdout(capsys, "quantize", "--ckpt", name, "--preset", "tiny", "--out", "made")
        assert "0 same" not in quant_stdout(capsys, "diff", name, "made").splitlines()[2]
        shutil.rmtree("made")
    error, _ = quant_error(capsys, "probe", "--ckpt", "owner/another")
    assert "owner/another" in error
    assert "cache" in error


def test_quantize_and_diff_json_results_match_schema(capsys: Capture) -> None:
    quantized = quant_json(capsys, *QUANTIZE_ARGS, "--scheme", "smoothquant", "--out", "made")
    assert quantized["study"] == "quant.quantize"
    assert "model/model.safetensors" in quantized["artifacts"]
    assert quantized["metrics"]["kl"]["value"] > 0
    diff = quant_json(capsys, "diff", "model.pt", "made")
    assert (diff["study"], diff["protocol"]["compared"]) == ("quant.diff", "tensors")
    assert diff["protocol"]["second"] == "quantized, smoothquant"


def test_diff_of_two_probe_runs_lists_every_layer(capsys: Capture, work_dir: Path) -> None:
    (work_dir / "quick.json").write_text('{"report": false}')
    small = (
        "--num-heads",
        "4",
        "--num-sequences",
        "2",
        "--seq-len",
        "32",
        "--config",
        "quick.json",
    )
    for name, text in (("one", "0"), ("two", "1")):
        quant_stdout(capsys, "probe", "--ckpt", "model.pt", *small, "--seed", text, "--out", name)
    _answer, _, *lines = quant_stdout(capsys, "diff", "one", "two").splitlines()
    assert lines[0].startswith("scheme")
    assert sum("_proj" in line for line in lines) == 14
    assert all(len(line) <= 80 for line in lines)


def test_quantize_rerun_is_reproducible_and_rejects_changed_config(capsys: Capture) -> None:
    first = quant_json(capsys, *QUANTIZE_ARGS, "--out", "made")["metrics"]["kl"]
    assert quant_json(capsys, *QUANTIZE_ARGS, "--out", "made")["metrics"]["kl"] == first
    error, _ = quant_error(capsys, *QUANTIZE_ARGS, "--scheme", "w4-group", "--out", "made")
    assert "made" in error
    assert "scheme" in error


def test_quantize_does_not_mention_vllm_for_the_mlscale_format(capsys: Capture) -> None:
    text = quant_stdout(capsys, *QUANTIZE_ARGS, "--scheme", "llm-int8", "--out", "made")
    assert "verified with transformers (remote code)" in text
    assert "vLLM" not in text


def test_quantize_prints_severe_degradation_warning_last(capsys: Capture) -> None:
    model = make_llama()
    for layer in model.model.layers:
        # Each group of weights has one huge value for a dead input, so the rest round to zero
        layer.mlp.up_proj.weight.data[0] = 0
        layer.mlp.down_proj.weight.data.mul_(100)[:, 0] = 1000
    model.save_pretrained("fragile")
    arguments = ("--ckpt", "fragile", "--scheme", "w4-group", "--preset", "tiny")
    assert run_quant("quantize", *arguments, "--num-eval-sequences", "0") == 0
    out, err = capsys.readouterr()
    assert "degradation" not in err
    lines = out.splitlines()
    assert lines[-3] == "WARNING: severe degradation compared with the original model"
    assert lines[-2].startswith("  logits have ")


def test_quantize_exits_1_and_keeps_earlier_model_if_verification_fails(
    capsys: Capture, work_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run_quant(*QUANTIZE_ARGS, "--out", "made") == 0
    weights = work_dir / "made" / "model" / "model.safetensors"
    earlier = weights.read_bytes()
    earlier_result = (work_dir / "made" / "result.json").read_bytes()
    monkeypatch.setattr(
        "mlscale.quant.runtime.save._downcast_if_lossless", lambda tensor: tensor.flip(0)
    )
    capsys.readouterr()
    assert run_quant(*QUANTIZE_ARGS, "--out", "made", "--json") == 1
    out, err = capsys.readouterr()
    result = json.loads(out)
    jsonschema.validate(result, SCHEMA)
    assert (work_dir / "made" / "result.json").read_bytes() == earlier_result
    assert (result["status"], result["artifacts"]) == ("failed", [])
    assert result["tables"]["verification"]["status"] == "failed"
    assert "error: the export differs when loaded by " in err
    assert weights.read_bytes() == earlier


def test_quantize_and_diff_report_bad_input(capsys: Capture, work_dir: Path) -> None:
    error, hint = quant_error(capsys, *QUANTIZE_ARGS, "--keep", "model.layers.0.mlp.dwn_proj")
    assert "'model.layers.0.mlp.dwn_proj' matches no linear layer" in error
    assert hint == "did you mean 'model.layers.0.mlp.down_proj'?"
    error, hint = quant_error(capsys, *QUANTIZE_ARGS, "--scheme", "w8a9")
    assert "--scheme" in error
    assert "'w8a9'" in error
    assert "choices: w8a8, w8, llm-int8, smoothquant, w4-group" in hint
    torch.save({"a.weight": torch.ones(4, 4)}, "unknown.pt")
    error, _ = quant_error(capsys, "quantize", "--ckpt", "unknown.pt")
    assert error.startswith("cannot quantize unknown.pt")
    error, _ = quant_error(capsys, *QUANTIZE_ARGS, "--alpha", "1.5")
    assert error == "--alpha must be at most 1, got 1.5"
    error, _ = quant_error(capsys, "diff", "model.pt", "nothing.pt")
    assert "nothing.pt" in error
    assert not list((work_dir / "runs").glob("*/*"))
