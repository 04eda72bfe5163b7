"""The options and messages of `--format onnx` that need no ONNX package."""

import importlib.util
from pathlib import Path

import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.onnx.format import OnnxFormat
from mlscale.quant.quantize.tasks.pooling import POOLING_MODES, Pooling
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


@pytest.mark.parametrize("mode", POOLING_MODES)
@pytest.mark.parametrize("tokens", [slice(0, 3), slice(2, 5)], ids=["right", "left"])
def test_pooling_ignores_padding(mode, tokens):
    hidden_BND = torch.randn(2, 5, 4)
    mask_BN = torch.zeros(2, 5, dtype=torch.long)
    mask_BN[:, tokens] = 1
    pooling = Pooling(modes=(mode,))
    torch.testing.assert_close(pooling(hidden_BND, mask_BN), pooling(hidden_BND[:, tokens]))
