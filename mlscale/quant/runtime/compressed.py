"""Convert quantized layers to and from the compressed-tensors format of Transformers and vLLM.

It differs from the mlscale format only in tensor names and shapes, so the conversion is lossless.
It supports `nn.Linear`, but not GPT-2's `Conv1D`, convolutions, LLM.int8() outlier features or
unfolded SmoothQuant scales. Such models use the mlscale format.

Shape letters: O output and I input features; P bytes per row (two 4-bit values each); W int32 words
per row (eight values each).

Source: compressed-tensors 0.21 (tensor names, shapes and config).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.runtime.base import FP8_FORMAT, PACKED_FORMAT, QuantizedLinear
from mlscale.quant.schemes.fp8 import FP8_DTYPE

COMPRESSED_TENSORS = "compressed-tensors"
INT4_VALUES_PER_WORD = 8
EXPERTS_TARGET = r"re:.*experts\.\d+\..+"
"""Transformers recognizes the experts' config group by a regular expression that mentions them."""

LayerKind = tuple[str, int | None]
"""The format of a layer, and its group size if it has 4 bits."""


def build_quantization_config(
    layers: Mapping[str, QuantizedLinear],
    ignored: Sequence[str],
    experts: LayerKind | None = None,
) -> dict[str, Any]:
    """Build the `quantization_config` entry of `config.json`.

    Args:
        layers: Quantized layers by name.
        ignored: Names of the `nn.Linear` modules that are not quantized.
        experts: Format and group size of the quantized fused experts, which `layers` omits.
    """
    groups: dict[LayerKind, list[str]] = {}
    for name, layer in layers.items():
        groups.setdefault(_get_layer_kind(layer), []).append(name)
    largest = max(groups.values(), key=len, default=[])
    # Transformers can initialize T5 only with dequantized weights, which needs a single group
    dequantize = [layer_format for layer_format, _ in groups] == [PACKED_FORMAT]
    # Target the largest group by class, so that the base model loads without its head
    targets = [(kind, ["Linear"] if names is largest else names) for kind, names in groups.items()]
    if experts is not None and not (dequantize and experts in groups):
        targets.append((experts, [EXPERTS_TARGET]))
    formats = {layer_format for (layer_format, _), _ in targets}
    return {
        "quant_method": COMPRESSED_TENSORS,
        "dequantize": dequantize,
        "format": next(iter(formats)) if len(formats) == 1 else "mixed-precision",
        "quantization_status": "compressed",
        "config_groups": {
            f"group_{index}": {
                "targets": names,
                "weights": _build_weights_config(layer_format, group),
                "input_activations": _build_activations_config(layer_format),
                "output_activations": None,
                "format": layer_format,
            }
            for index, ((layer_format, group), names) in enumerate(targets)
        },
        "ignore": list(ignored),
        "kv_cache_scheme": None,
    }


def _get_layer_kind(layer: QuantizedLinear) -> LayerKind:
    if layer.compressed_format is None:
        raise ValueError(f"{COMPRESSED_TENSORS} cannot store {type(layer).__name__}")
    return layer.compressed_format, layer.group


def _build_activations_config(layer_format: str) -> dict[str, Any] | None:
    if layer_format == PACKED_FORMAT:
        return None
    return {
        "num_bits": 8,
        "type": "float" if layer_format == FP8_FORMAT else "int",
        "symmetric": True,
        "strategy": "token",
        "dynamic": True,
    }


def _build_weights_config(layer_format: str, group: int | None) -> dict[str, Any]:
    return {
        "num_bits": 8 if group is None else 4,
        "type": "float" if layer_format == FP8_FORMAT else "int",
        "symmetric": True,
        "strategy": "channel" if group is None else "group",
        "group_size": group,
        "dynamic": False,
    }


def to_compressed_tensors(
    layer: QuantizedLinear, tensors: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Convert one layer's tensors to the names and shapes of compressed-tensors.

    Args:
        layer: A layer that has a `compressed_format`.
        tensors: The layer's state dict.
    """
    bias = {"bias": tensors["bias"]} if "bias" in tensors else {}
    layer_format, _ = _get_layer_kind(layer)
    if layer_format == PACKED_FORMAT:
        shape = torch.tensor([layer.out_features, layer.in_features])
        packed_weight = {
            "weight_packed": view_bytes_as_int32(tensors["pairs"]),
            "weight_shape": shape,
        }
        return {**packed_weight, "weight_scale": tensors["scale"], **bias}
    codes = tensors["codes"].view(FP8_DTYPE) if layer_format == FP8_FORMAT else tensors["codes"]
    return {"weight": codes, "weight_scale": tensors["scale"][:, None], **bias}


def from_compressed_tensors(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Convert a state dict from the compressed-tensors layout to that of mlscale's layers."""
    state_dict: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        owner, _, part = name.rpartition(".")
        if part == "weight_packed":
            num_pairs = (int(tensors[f"{owner}.weight_shape"][1]) + 1) // 2
            state_dict[f"{owner}.pairs"] = view_int32_as_bytes(tensor)[:, :num_pairs]
        elif part == "weight_scale":
            is_per_channel = f"{owner}.weight" in tensors
            state_dict[f"{owner}.scale"] = tensor.flatten() if is_per_channel else tensor
        elif part == "weight" and f"{name}_scale" in tensors:
            is_fp8 = tensor.dtype == FP8_DTYPE
            state_dict[f"{owner}.codes"] = tensor.view(torch.uint8) if is_fp8 else tensor
        elif part != "weight_shape":
            state_dict[name] = tensor
    return state_dict


def view_bytes_as_int32(pairs_OP: Tensor) -> Tensor:
    """Repack values from uint8 (O, P) to int32 (O, W), padding each row."""
    missing = -pairs_OP.shape[1] % (INT4_VALUES_PER_WORD // 2)
    padded_OP = F.pad(pairs_OP, (0, missing)) if missing else pairs_OP
    return padded_OP.contiguous().view(torch.int32)


def view_int32_as_bytes(words_OW: Tensor) -> Tensor:
    """Reinterpret int32-packed 4-bit values as uint8, two values per byte."""
    return words_OW.contiguous().view(torch.uint8)
