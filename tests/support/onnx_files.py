"""Small ONNX files in the forms that exporters write, from the text syntax of ONNX."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import onnx
from onnx import numpy_helper

if TYPE_CHECKING:
    from pathlib import Path

MLP = """(float[batch, 64] x) => (float[batch, 64] y) {
    [fc1] a = MatMul(x, w1)
    [act] b = Relu(a)
    [fc2] y = MatMul(b, w2)
}"""
MLP_WEIGHTS = {"w1": (64, 128), "w2": (128, 64)}


def make_model(
    text: str = MLP, weights: dict[str, Any] = MLP_WEIGHTS, opset: int = 18, ir_version: int = 8
) -> onnx.ModelProto:
    """Parse a graph, and add its weights: arrays, or shapes for random ones."""
    imports = f'"" : {opset}, "com.microsoft" : 1, "ai.onnx.ml" : 1, "local" : 1'
    header = f"<ir_version: {ir_version}, opset_import: [{imports}]>"
    model = onnx.parser.parse_model(f"{header} main {text}")
    rng = np.random.default_rng(0)
    for name, value in weights.items():
        array = value
        if isinstance(value, tuple):
            array = (rng.standard_normal(value) / 8).astype(np.float32)
        model.graph.initializer.append(numpy_helper.from_array(array, name))
    return model


def save_model(path: Path, model: onnx.ModelProto | None = None, **options: Any) -> Path:
    """Save a model, by default the MLP."""
    path.parent.mkdir(parents=True, exist_ok=True)
    onnx.save(model or make_model(), path, **options)
    return path


def save_arrays(path: Path, **arrays: Any) -> Path:
    """Save arrays, or random ones of some shapes."""
    rng = np.random.default_rng(1)
    values: dict[str, Any] = {
        name: rng.standard_normal(value, np.float32) if isinstance(value, tuple) else value
        for name, value in arrays.items()
    }
    np.savez(path, **values)
    return path
