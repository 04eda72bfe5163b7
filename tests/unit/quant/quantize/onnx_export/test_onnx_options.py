"""The options and messages of `--format onnx` that need no ONNX package."""

import importlib.util
from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.onnx.format import OnnxFormat
from mlscale.quant.quantize.terminal import summarize_export


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("scheme", "smoothquant"),
        ("target_mb", 10.0),
        ("target_kl", 0.1),
        ("alpha", 0.8),
        ("shard_gb", 1.0),
        ("dtype", "bfloat16"),
        ("device", "cuda"),
        ("max_memory", "4GB"),
        ("gguf_type", "Q4_0"),
    ],
)
def test_config_rejects_unsupported_option(name, value):
    with pytest.raises(UserError, match=f"--{name.replace('_', '-')}"):
        QuantizeConfig(ckpt=Path("model.pt"), format="onnx", **{name: value})


def test_missing_extra_is_named(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: name != "onnxscript")
    with pytest.raises(UserError, match="'onnx' extra, but onnxscript"):
        OnnxFormat.check_installed()


@pytest.mark.parametrize(("name", "is_mentioned"), [("bert", True), ("llama", False)])
def test_other_formats_mention_onnx_for_an_encoder(name, is_mentioned, run_quantize):
    result, _ = run_quantize(name, format="mlscale")
    lines = summarize_export(result.protocol, result.tables)
    assert any("--format onnx" in line for line in lines) == is_mentioned
