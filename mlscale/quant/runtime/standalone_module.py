"""Load the quantized module in this directory with PyTorch alone, without mlscale.

    model.load_state_dict(dequantize_state_dict(DIRECTORY))

The weights are expanded to float32 and activations are not rounded, so the model is no faster than
the original. `mlscale.quant.load_quantized(DIRECTORY, model)` installs the int8 layers instead.

This file is copied verbatim into model directories, so it must not import mlscale.

Shape letters: O output and I input features; P bytes per row of a packed 4-bit weight.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor


def dequantize_state_dict(folder: Path | str) -> dict[str, Tensor]:
    """Return a state dict for the unquantized module, with floating-point tensors in float32."""
    directory = Path(folder)
    metadata = json.loads((directory / "mlscale_quant.json").read_text(encoding="utf-8"))
    state: dict[str, Tensor] = {}
    for file in sorted(directory.glob("quantised*.safetensors")):
        state |= load_file(file)
    state = expand_stored_tensors(state, metadata)
    for name, layer in metadata["layers"].items():
        module = layer["module"]
        parts = {
            part: state.pop(f"{name}.{part}")
            for part in ("codes", "pairs", "scale", "divisor", "kept", "kept_weight", "bias")
            if f"{name}.{part}" in state
        }
        weight_OI = _dequantize_layer(parts, layer)
        weight = weight_OI.T if layer["transposed"] else weight_OI.reshape(layer["shape"])
        state[f"{module}.weight"] = weight
        if "bias" in parts:
            state[f"{module}.bias"] = parts["bias"]
    return state


def expand_stored_tensors(stored: dict[str, Tensor], metadata: dict[str, Any]) -> dict[str, Tensor]:
    """Convert to float32, dequantize the weights without an integer layer, and add tied names."""
    state = {
        name: tensor.float() if tensor.is_floating_point() else tensor
        for name, tensor in stored.items()
    }
    for name in metadata["weight_only"]:
        state[name] = state.pop(f"{name}.codes").float() * state.pop(f"{name}.scale")
    return state | {name: state[source] for name, source in metadata["tied"].items()}


def _dequantize_layer(parts: dict[str, Tensor], layer: dict[str, Any]) -> Tensor:
    if "pairs" in parts:
        both_OP2 = torch.stack((parts["pairs"] & 15, parts["pairs"] >> 4), dim=2)
        scale_OI = parts["scale"].repeat_interleave(layer["group"], dim=1)[:, : layer["in"]]
        return (both_OP2.flatten(1)[:, : layer["in"]].float() - 8) * scale_OI
    is_fp8 = layer["kind"] == "fp8"
    codes_OI = parts["codes"].view(torch.float8_e4m3fn) if is_fp8 else parts["codes"]
    weight_OI = codes_OI.float() * parts["scale"][:, None]
    if "divisor" in parts:
        weight_OI = weight_OI / parts["divisor"]
    if "kept" in parts:
        weight_OI = weight_OI.index_copy(1, parts["kept"], parts["kept_weight"])
    return weight_OI
