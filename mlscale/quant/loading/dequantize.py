"""Dequantize compressed-tensors checkpoints, as written by llm-compressor and `quant quantize`.

The quantization scheme is inferred from tensor names and shapes, so no config is needed.

Shape letters: O, I output and input features; G groups per row; W packed words; R, C rows and
columns.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.quant.loading.formatting import sanitize_for_display

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

PACKED_WEIGHT_KEY, SCALE_KEY, SHAPE_KEY = "weight_packed", "weight_scale", "weight_shape"
ZERO_POINT_KEY, GROUP_INDEX_KEY, GLOBAL_SCALE_KEY = (
    "weight_zero_point",
    "weight_g_idx",
    "weight_global_scale",
)
QUANTIZATION_PARAM_KEYS = (
    SCALE_KEY,
    SHAPE_KEY,
    ZERO_POINT_KEY,
    GROUP_INDEX_KEY,
    "input_scale",
    "input_zero_point",
    "output_scale",
    "k_scale",
    "v_scale",
)
"""Names of a quantized module's tensors other than its weight."""
FP8_DTYPE_LABELS = {torch.float8_e4m3fn: "FP8", torch.float8_e5m2: "FP8"}


def is_compressed_tensors(state: Mapping[str, Tensor]) -> bool:
    """Return whether a state dict has packed weights, or int8 or FP8 weights with scales."""
    return any(
        name.endswith(f".{PACKED_WEIGHT_KEY}") or (f"{name}_scale" in state and _is_8bit(tensor))
        for name, tensor in state.items()
        if name.endswith((".weight", f".{PACKED_WEIGHT_KEY}"))
    )


def _is_8bit(tensor: Tensor) -> bool:
    return tensor.dtype in FP8_DTYPE_LABELS or tensor.dtype == torch.int8


def dequantize_state_dict(state: Mapping[str, Tensor], path: Path) -> tuple[dict[str, Tensor], str]:
    """Dequantize a compressed-tensors state dict; return it with a note for the user.

    Raises:
        UserError: The weights use an unsupported packing or number type.
    """
    result: dict[str, Tensor] = {}
    num_elements: Counter[str] = Counter()
    for name, tensor in state.items():
        module_name, _, part = name.rpartition(".")
        if part == PACKED_WEIGHT_KEY or (part == "weight" and f"{name}_scale" in state):
            params = {
                key: state[f"{module_name}.{key}"]
                for key in QUANTIZATION_PARAM_KEYS
                if f"{module_name}.{key}" in state
            }
            if f"{module_name}.{GLOBAL_SCALE_KEY}" in state:
                raise _make_unsupported_error(path, module_name, "4-bit floating point")
            weight_OI, kind = _dequantize_weight(tensor, params, path, module_name)
            result[f"{module_name}.weight"] = weight_OI
            num_elements[kind] += weight_OI.numel()
        elif part not in QUANTIZATION_PARAM_KEYS:
            result[name] = tensor
    total = sum(value.numel() for value in result.values())
    summary = ", ".join(
        f"{kind} ({100 * size / total:.0f}%)" for kind, size in num_elements.most_common()
    )
    return result, (
        f"dequantized from compressed-tensors, {summary} of all parameters: requantizing these "
        "weights causes less error than quantizing the originals"
    )


def _dequantize_weight(
    tensor: Tensor, params: Mapping[str, Tensor], path: Path, module_name: str
) -> tuple[Tensor, str]:
    """Dequantize one weight to float32 (O, I); also return a label for its stored type."""
    if SCALE_KEY not in params:
        raise _make_unsupported_error(path, module_name, "no scales")
    zero = params.get(ZERO_POINT_KEY)
    if SHAPE_KEY in params:
        num_out, num_in = (int(size) for size in params[SHAPE_KEY])
        bits = tensor.shape[1] * 32 // max(1, num_in)
        if bits not in (4, 8) or tensor.shape[0] != num_out:
            raise _make_unsupported_error(
                path, module_name, f"{tensor.shape[1]} packed words for {num_in} features"
            )
        codes_OI, kind = (
            unpack_int32_words(tensor, bits)[:, :num_in].float(),
            f"{bits}-bit integers",
        )
        if zero is not None and zero.dtype == torch.int32:
            zero = unpack_int32_words(zero.T, bits)[:, :num_out].T
    else:
        codes_OI, kind = tensor.float(), FP8_DTYPE_LABELS.get(tensor.dtype, "8-bit integers")
    scale_OI = _broadcast_to_weight(
        params[SCALE_KEY].float(), codes_OI, params.get(GROUP_INDEX_KEY)
    )
    if zero is not None:
        codes_OI = codes_OI - _broadcast_to_weight(
            zero.float(), codes_OI, params.get(GROUP_INDEX_KEY)
        )
    return codes_OI * scale_OI, kind


def unpack_int32_words(words_RW: Tensor, bits: int) -> Tensor:
    """Unpack int32 words (R, W) into signed int8 codes (R, C), least significant bits first."""
    bytes_RC = words_RW.contiguous().view(torch.uint8)
    if bits == 8:
        return bytes_RC.to(torch.int16).sub_(128).to(torch.int8)
    halves = torch.stack((bytes_RC & 15, bytes_RC >> 4), dim=2).flatten(1)
    return halves.to(torch.int8).sub_(8)


def _broadcast_to_weight(values: Tensor, like_OI: Tensor, group_I: Tensor | None) -> Tensor:
    """Broadcast per-tensor, per-channel or per-group scales or zero points to the weight."""
    if values.dim() < 2:
        return values.reshape(-1, 1) if values.numel() > 1 else values.reshape(1, 1)
    if group_I is not None and int(group_I.min()) >= 0:
        return values[:, group_I.long()]
    for axis, length in enumerate(like_OI.shape):
        if 1 < values.shape[axis] < length:
            size = -(-length // values.shape[axis])
            values = values.repeat_interleave(size, dim=axis).narrow(axis, 0, length)
    return values


def _make_unsupported_error(path: Path, module_name: str, reason: str) -> UserError:
    return UserError(
        f"{path} is quantized with an unsupported compressed-tensors scheme: "
        f"{sanitize_for_display(module_name)} ({reason})",
        "pass the original unquantized checkpoint",
    )
