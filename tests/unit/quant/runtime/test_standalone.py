"""The code beside a quantized model loads it without mlscale, and computes what its layers do."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
from typing import TYPE_CHECKING, Any

import pytest
import torch
import transformers

from mlscale.quant.diff.tensors import compare_tensors, read_sides
from mlscale.quant.linears import find_linears
from mlscale.quant.runtime.convert import RUNTIMES, quantise_model
from mlscale.quant.runtime.restore import load_quantized
from mlscale.quant.runtime.stored import save_quantised

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


def resnet() -> Any:
    torch.manual_seed(0)
    config = transformers.ResNetConfig(
        embedding_size=8, hidden_sizes=[16, 24], depths=[1, 1], num_labels=5
    )
    model = transformers.ResNetForImageClassification(config)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.3)
    return model.eval()


def store(model: Any, folder: Path, scheme: str) -> None:
    """Quantize and write a model of which one input feature is an outlier."""
    linears = find_linears(model).linears
    maxima = {one.name: torch.ones(one.weight.shape[1]) for one in linears}
    for one in maxima.values():
        one[3] = 7.0
    quantise_model(model, linears, scheme, maxima=maxima, divisors={})
    save_quantised(folder, model, {"scheme": scheme}, shard_bytes=6_000)


def load_alone(folder: Path) -> Any:
    spec = importlib.util.spec_from_file_location("alone", folder / "modeling_quantised.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.QuantisedModel.from_pretrained(str(folder))


@pytest.mark.parametrize("scheme", RUNTIMES)
@pytest.mark.parametrize("name", ["llama", "gpt2", "bert without a pooler", "albert", "resnet"])
def test_it_answers_as_our_own_layers(
    make_model: Callable[[str], Any], name: str, scheme: str, tmp_path: Path, ids: torch.Tensor
) -> None:
    model = resnet() if name == "resnet" else make_model(name)
    store(model, tmp_path, scheme)
    alone, own = load_alone(tmp_path), load_quantized(tmp_path)
    assert type(alone) is type(own) is type(model)
    given = torch.randn(2, 3, 32, 32) if name == "resnet" else ids
    with torch.inference_mode():
        expected, found = own(given)[0], alone(given)[0]
    # What one layer computes differs in the last digit, which now and then rounds a token otherwise
    assert float((found - expected).norm() / expected.norm()) < 0.02
    matrices = [one for one in alone.modules() if type(one).__name__ == "Matrix"]
    assert len(matrices) == len(
        find_linears(resnet() if name == "resnet" else make_model(name)).linears
    )


def test_whispers_convolutions_over_time_are_integers_too(tmp_path: Path) -> None:
    torch.manual_seed(0)
    config = transformers.WhisperConfig(
        d_model=12,
        encoder_layers=1,
        decoder_layers=1,
        encoder_ffn_dim=16,
        decoder_ffn_dim=16,
        num_mel_bins=8,
        max_source_positions=10,
        init_std=0.3,
    )
    model, sound = transformers.WhisperModel(config).eval(), torch.randn(2, 8, 20)
    expected = model.encoder(sound)[0].detach()
    store(model, tmp_path, "w8a8")
    for loaded in (load_alone(tmp_path), load_quantized(tmp_path)):
        assert not isinstance(loaded.encoder.conv2, torch.nn.Conv1d)
        assert 0 < (loaded.encoder(sound)[0] - expected).norm() < 0.03 * expected.norm()


def test_quantized_kernels_are_compared_with_what_they_were(tmp_path: Path) -> None:
    resnet().save_pretrained(tmp_path / "floats")
    store(resnet(), tmp_path / "small", "w8a8")
    first, second = read_sides(tmp_path / "floats", tmp_path / "small", trust=False)
    rows = compare_tensors(first.tensors, second.tensors)
    assert {row["status"] for row in rows} == {"same", "changed"}
    assert max(row["relative_change"] or 0 for row in rows) < 0.01
    assert "dequantised from mlscale, w8a8" in second.notes[0]


@pytest.mark.slow
def test_transformers_runs_it(tmp_path: Path) -> None:
    model = resnet()
    store(model, tmp_path / "model", "w4-group")
    settings = json.loads((tmp_path / "model" / "config.json").read_text())
    assert settings["auto_map"] == {
        "AutoModelForImageClassification": "modeling_quantised.QuantisedModel"
    }
    code = """
import sys, torch
from transformers import AutoModelForImageClassification
model = AutoModelForImageClassification.from_pretrained("model", trust_remote_code=True)
assert not any(name.split(".")[0] == "mlscale" for name in sys.modules)
with torch.inference_mode():
    torch.save(model(torch.linspace(-1, 1, 3 * 32 * 32).view(1, 3, 32, 32)).logits, "logits.pt")
"""
    environment = {**os.environ, "HF_MODULES_CACHE": str(tmp_path / "code"), "HF_HUB_OFFLINE": "1"}
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=environment, check=True)
    with torch.inference_mode():
        expected = model(torch.linspace(-1, 1, 3 * 32 * 32).view(1, 3, 32, 32)).logits
    torch.testing.assert_close(torch.load(tmp_path / "logits.pt"), expected)
