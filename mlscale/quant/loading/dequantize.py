"""Checkpoints of compressed-tensors, as llm-compressor and `quantize` write them, as floats again.

What a tensor is follows from its name and the shapes beside it; settings are not needed.

Shape letters: O, I output and input features; G groups of a row; W words; R, C rows, columns.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.quant.loading.words import printable

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

PACKED, SCALE, SHAPE = "weight_packed", "weight_scale", "weight_shape"
ZERO, ORDER, GLOBAL = "weight_zero_point", "weight_g_idx", "weight_global_scale"
BESIDE = (
    SCALE,
    SHAPE,
    ZERO,
    ORDER,
    "input_scale",
    "input_zero_point",
    "output_scale",
    "k_scale",
    "v_scale",
)
"""Parts of a quantized module that are no weights."""
FLOATS = {torch.float8_e4m3fn: "FP8", torch.float8_e5m2: "FP8"}


def is_compressed(state: Mapping[str, Tensor]) -> bool:
    """Return whether tensors are of this format: scales by its names, beside integers or fp8."""
    return any(
        name.endswith(f".{PACKED}") or (f"{name}_scale" in state and _is_narrow(tensor))
        for name, tensor in state.items()
        if name.endswith((".weight", f".{PACKED}"))
    )


def _is_narrow(tensor: Tensor) -> bool:
    return tensor.dtype in FLOATS or tensor.dtype == torch.int8


def dequantised(state: Mapping[str, Tensor], path: Path) -> tuple[dict[str, Tensor], str]:
    """Return the tensors as floats, and what that means for what is measured.

    Args:
        state: Of one checkpoint.
        path: Where it is from, for messages.

    Raises:
        UserError: They are packed in a way that is not read.
    """
    found: dict[str, Tensor] = {}
    numbers: Counter[str] = Counter()
    for name, tensor in state.items():
        owner, _, part = name.rpartition(".")
        if part == PACKED or (part == "weight" and f"{name}_scale" in state):
            beside = {one: state[f"{owner}.{one}"] for one in BESIDE if f"{owner}.{one}" in state}
            if f"{owner}.{GLOBAL}" in state:
                raise _unread(path, owner, "4-bit floating point")
            weight_OI, kind = _weight(tensor, beside, path, owner)
            found[f"{owner}.weight"] = weight_OI
            numbers[kind] += weight_OI.numel()
        elif part not in BESIDE:
            found[name] = tensor
    total = sum(one.numel() for one in found.values())
    said = ", ".join(f"{kind} ({100 * size / total:.0f} %)" for kind, size in numbers.most_common())
    return found, (
        f"dequantised from compressed-tensors, {said} of its numbers: rounding these weights again "
        "costs less than rounding the original ones"
    )


def _weight(
    tensor: Tensor, beside: Mapping[str, Tensor], path: Path, owner: str
) -> tuple[Tensor, str]:
    """Return a weight (O, I) float32, and what it was kept as."""
    if SCALE not in beside:
        raise _unread(path, owner, "no scales")
    zero = beside.get(ZERO)
    if SHAPE in beside:
        num_out, num_in = (int(side) for side in beside[SHAPE])
        bits = tensor.shape[1] * 32 // max(1, num_in)
        if bits not in (4, 8) or tensor.shape[0] != num_out:
            raise _unread(path, owner, f"{tensor.shape[1]} words for {num_in} features")
        codes_OI, kind = unpacked_words(tensor, bits)[:, :num_in].float(), f"{bits}-bit integers"
        if zero is not None and zero.dtype == torch.int32:
            zero = unpacked_words(zero.T, bits)[:, :num_out].T
    else:
        codes_OI, kind = tensor.float(), FLOATS.get(tensor.dtype, "8-bit integers")
    scale_OI = _spread(beside[SCALE].float(), codes_OI, beside.get(ORDER))
    if zero is not None:
        codes_OI = codes_OI - _spread(zero.float(), codes_OI, beside.get(ORDER))
    return codes_OI * scale_OI, kind


def unpacked_words(words_RW: Tensor, bits: int) -> Tensor:
    """Return codes (R, C) int8 of words of 32 bit, the first code lowest."""
    bytes_RC = words_RW.contiguous().view(torch.uint8)
    if bits == 8:
        return bytes_RC.to(torch.int16).sub_(128).to(torch.int8)
    halves = torch.stack((bytes_RC & 15, bytes_RC >> 4), dim=2).flatten(1)
    return halves.to(torch.int8).sub_(8)


def _spread(values: Tensor, like_OI: Tensor, group_I: Tensor | None) -> Tensor:
    """Return what a scale or a zero point is for each weight: one of all, of rows, or of blocks."""
    if values.dim() < 2:
        return values.reshape(-1, 1) if values.numel() > 1 else values.reshape(1, 1)
    if group_I is not None and int(group_I.min()) >= 0:
        return values[:, group_I.long()]
    for axis, side in enumerate(like_OI.shape):
        if 1 < values.shape[axis] < side:
            size = -(-side // values.shape[axis])
            values = values.repeat_interleave(size, dim=axis).narrow(axis, 0, side)
    return values


def _unread(path: Path, owner: str, why: str) -> UserError:
    return UserError(
        f"{path} is quantised by compressed-tensors in a way that is not read: "
        f"{printable(owner)} ({why})",
        "give the checkpoint from before it was quantised",
    )
