"""Run an export as its users do, and compare it with the outputs of the library that saved it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import load_file

if TYPE_CHECKING:
    from pathlib import Path

FORMATS = ("compressed-tensors", "mlscale", "onnx", "gguf")


def run_onnx(directory: Path, inputs: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the outputs of an ONNX export, which takes some of the inputs."""
    from mlscale.quant.quantize.onnx.session import Session

    session = Session(directory / "model.onnx")
    return session.run({name: inputs[name] for name in session.input_shapes})


def assert_within_reported_error(actual: torch.Tensor, expected: torch.Tensor, result: Any) -> None:
    """Compare outputs in the measure of the result, allowing for other examples and rounding."""
    row = result.tables["model"]
    assert actual.shape == expected.shape
    if row["kl"] is not None:
        p, q = expected.double().log_softmax(-1), actual.double().log_softmax(-1)
        error = (p.exp() * (p - q)).sum(-1).mean()
    elif row["score_error"] is not None:
        error = (actual - expected).square().mean()
    else:
        error = (actual - expected).square().sum() / expected.square().sum()
    assert 0 < error < 5 * row["quantization_error"] < 0.05


def assert_kept_or_named(unused: dict[str, torch.Tensor], result: Any, run_path: Path) -> None:
    """Check that the result has exactly these unused tensors, and a safetensors export too."""
    assert set(result.tables["unused_tensors"]["names"]) == unused.keys()
    assert all(name in result.answer for name in sorted(unused)[:5])
    files = list(run_path.glob("model/*/*.safetensors"))
    kept = {name: tensor for file in files for name, tensor in load_file(file).items()}
    is_safetensors = result.protocol["format"] in ("compressed-tensors", "mlscale")
    torch.testing.assert_close(kept, unused if is_safetensors else {}, rtol=0, atol=0)
