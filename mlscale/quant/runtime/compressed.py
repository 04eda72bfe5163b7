"""The format of compressed-tensors, which transformers and vLLM load, for layers of integers.

It differs from our own in names and shapes alone, so that a model goes from one to the other
without loss. It knows `nn.Linear` and neither GPT-2's `Conv1D` nor convolutions, and has no place
for features kept in 16 bit or divided first; such models stay in our own.

Shape letters: O, I output and input features; G groups of a row; W words of eight codes.

Source: the package compressed-tensors 0.21 (names, shapes and settings).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.quant.runtime.layers import Int4Linear

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

METHOD = "compressed-tensors"
EIGHT, FOUR = "int-quantized", "pack-quantized"
"""What the format calls codes of 8 bit with activations of 8 bit, and codes packed into words."""
CODES_OF_A_WORD = 8


def settings_of(layers: Mapping[str, nn.Module], linears: Sequence[str]) -> dict[str, Any]:
    """Return the `quantization_config` of a model.

    Args:
        layers: Layers of integers, by name.
        linears: Names of the `nn.Linear` that stay as they are.
    """
    groups: dict[tuple[str, int | None], list[str]] = {}
    for name, layer in layers.items():
        kind = (FOUR, layer.group) if isinstance(layer, Int4Linear) else (EIGHT, None)
        groups.setdefault(kind, []).append(name)
    largest = max(groups.values(), key=len)
    forms = {form for form, _ in groups}
    return {
        "quant_method": METHOD,
        # transformers sets up T5 only with its weights in place; it can do that for one group
        "dequantize": forms == {FOUR} and len(groups) == 1,
        "format": next(iter(forms)) if len(forms) == 1 else "mixed-precision",
        "quantization_status": "compressed",
        "config_groups": {
            f"group_{number}": {
                # Most are named by their class, so that the base model loads without its head
                "targets": ["Linear"] if names is largest else names,
                "weights": _weights(group),
                "input_activations": TOKENS if form == EIGHT else None,
                "output_activations": None,
                "format": form,
            }
            for number, ((form, group), names) in enumerate(groups.items())
        },
        "ignore": list(linears),
        "kv_cache_scheme": None,
    }


TOKENS = {"num_bits": 8, "type": "int", "symmetric": True, "strategy": "token", "dynamic": True}


def _weights(group: int | None) -> dict[str, Any]:
    return {
        "num_bits": 8 if group is None else 4,
        "type": "int",
        "symmetric": True,
        "strategy": "channel" if group is None else "group",
        "group_size": group,
        "dynamic": False,
    }


def in_their_names(layer: nn.Module, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors of a layer of integers as the format calls and shapes them.

    Args:
        layer: `Int8Linear` itself, or `Int4Linear`.
        tensors: Its own, by name.
    """
    bias = {"bias": tensors["bias"]} if "bias" in tensors else {}
    if isinstance(layer, Int4Linear):
        shape = torch.tensor([layer.out_features, layer.in_features])
        words = {"weight_packed": as_words(tensors["pairs"]), "weight_shape": shape}
        return {**words, "weight_scale": tensors["scale"], **bias}
    return {"weight": tensors["codes"], "weight_scale": tensors["scale"][:, None], **bias}


def in_our_names(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return all tensors of a model with those of layers of integers as our layers have them."""
    found: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        owner, _, part = name.rpartition(".")
        if part == "weight_packed":
            num_pairs = (int(tensors[f"{owner}.weight_shape"][1]) + 1) // 2
            found[f"{owner}.pairs"] = as_pairs(tensor)[:, :num_pairs]
        elif part == "weight_scale":
            is_eight = f"{owner}.weight" in tensors
            found[f"{owner}.scale"] = tensor.flatten() if is_eight else tensor
        elif part == "weight" and f"{name}_scale" in tensors:
            found[f"{owner}.codes"] = tensor
        elif part != "weight_shape":
            found[name] = tensor
    return found


def as_words(pairs_OP: Tensor) -> Tensor:
    """Return codes of four bits, two to a byte, as words of eight (O, W) int32."""
    missing = -pairs_OP.shape[1] % (CODES_OF_A_WORD // 2)
    return F.pad(pairs_OP, (0, missing)).contiguous().view(torch.int32)


def as_pairs(words_OW: Tensor) -> Tensor:
    """Return the bytes of words."""
    return words_OW.contiguous().view(torch.uint8)
