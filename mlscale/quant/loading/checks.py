"""Whether tensors are weights that can be measured, and which of them are not weights at all."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.report.numbers import counted
from mlscale.quant.loading import refusals
from mlscale.quant.loading.words import listed, printable

if TYPE_CHECKING:
    from pathlib import Path


BUFFER = re.compile(
    r"(?:.*\.)?(?:inv_freq|position_ids|token_type_ids|masked_bias|num_batches_tracked"
    r"|freqs_(?:cis|cos|sin)|(?:cos|sin)_cached|(?:\w+_)?mask|tril)"
)
"""Names of constants that old files hold beside the weights."""
MASK = re.compile(r"(?:.*\.)?(?:attn|attention)(?:\.attention)?\.bias")
"""A causal mask by this name has three dimensions or more; a bias has one."""
ADAPTED = re.compile(r".*\.lora_[AB](?:\..*)?")
"""Matrices of an adapter, beside a model's or alone."""
QUANTISED = {
    "GPTQ or AWQ": re.compile(r"(?:.*\.)?(?:qweight|qzeros|g_idx)"),
    "bitsandbytes": re.compile(r"(?:.*\.)?(?:SCB|weight_format|weight\.(?:absmax|quant_.*))"),
    "compressed-tensors": re.compile(r"(?:.*\.)?(?:weight_packed|weight_shape)"),
    "fp8": re.compile(r"(?:.*\.)?(?:weight_scale_inv|weight_scale|input_scale)"),
}
"""Names that tell who quantized a file."""
GIVE_FLOATS = "give the checkpoint from before it was quantised: damage is measured against that"
MOST_REPEATED = 2**24
"""Numbers a tensor may show that share fewer in the file, as masks do."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sorted:
    """Tensors of a file, sorted.

    Args:
        weights: Floating-point tensors that a model learns.
        buffers: Constants: masks, positions, frequencies.
        notes: What was left out.
    """

    weights: Mapping[str, Tensor]
    buffers: Mapping[str, Tensor]
    notes: tuple[str, ...]


def sort_tensors(state: Mapping[str, Tensor], path: Path) -> Sorted:
    """Return the weights and the constants among tensors.

    Raises:
        UserError: They are an adapter's, quantized, of another type than floating point, not
            dense, or of more numbers than the file holds.
    """
    tensors = dict(state)
    if not tensors:
        raise UserError(f"{path} holds no tensors", "give the file with the weights")
    if any(ADAPTED.fullmatch(name) for name in tensors):
        raise refusals.ADAPTER.error(path)
    _check_quantised(tensors, path)
    buffers = {name: each for name, each in tensors.items() if _is_buffer(name, each)}
    weights = {name: each for name, each in tensors.items() if name not in buffers}
    _check_dense({**weights, **buffers}, path)
    _check_types(weights, path)
    empty = [name for name, each in weights.items() if not each.numel()]
    counts = [name for name, each in weights.items() if _is_count(each)]
    notes = []
    if empty:
        notes.append(f"{counted(len(empty), 'tensor')} of no numbers left out: {listed(empty)}")
    if counts:
        notes.append(f"left out, being counts or indices and no weights: {listed(counts)}")
    kept = {name: each for name, each in weights.items() if name not in {*empty, *counts}}
    if not kept:
        held = [
            f"{name} ({_kind(each)}, {counted(each.numel(), 'number')})"
            for name, each in tensors.items()
        ]
        raise UserError(
            f"{path} holds no weights, only {listed(held, 3)}", "give the file with the weights"
        )
    return Sorted(weights=kept, buffers=buffers, notes=tuple(notes))


def check_finite(weights: Mapping[str, Tensor], path: Path) -> None:
    """Refuse weights with NaN or infinity, by name.

    Args:
        weights: Floating-point tensors that are not empty.
        path: Where they are from, for messages.

    Raises:
        UserError: There are such.
    """
    bad = []
    for name, tensor in weights.items():
        low, high = torch.aminmax(tensor)  # NaN comes through, and no copy is made
        if not (math.isfinite(low.item()) and math.isfinite(high.item())):
            bad.append(name)
    if bad:
        raise UserError(
            f"{path} has NaN or infinity in {counted(len(bad), 'tensor')}: {listed(bad)}",
            "its training diverged, or the file is damaged; give an earlier checkpoint",
        )


def without_tied(weights: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the weights with those kept once that are one tensor under two names.

    Returns:
        The weights, and the name that was kept by the name that was not.
    """
    seen: dict[tuple[object, ...], str] = {}
    kept, tied = {}, {}
    for name, tensor in weights.items():
        place = (tensor.data_ptr(), tensor.dtype, tuple(tensor.shape), tensor.stride())
        if place in seen:
            tied[name] = seen[place]
        else:
            seen[place] = name
            kept[name] = tensor
    return kept, tied


def _is_buffer(name: str, tensor: Tensor) -> bool:
    return bool(BUFFER.fullmatch(name) or (MASK.fullmatch(name) and tensor.ndim >= 3))


def _is_count(tensor: Tensor) -> bool:
    """Return whether a tensor holds indices or counts; weights are never of 64-bit integers."""
    is_whole = not tensor.is_floating_point() and not tensor.is_complex()
    return is_whole and (tensor.ndim < 2 or tensor.dtype in (torch.int64, torch.bool))


def _check_quantised(tensors: Mapping[str, Tensor], path: Path) -> None:
    for who, pattern in QUANTISED.items():
        if found := [name for name in tensors if pattern.fullmatch(name)]:
            raise UserError(
                f"{path} is quantised already ({who}: it holds {listed(found, 2)})", GIVE_FLOATS
            )


def _check_dense(tensors: Mapping[str, Tensor], path: Path) -> None:
    for name, tensor in tensors.items():
        if tensor.layout is not torch.strided or tensor.is_quantized or tensor.is_nested:
            raise UserError(
                f"{path} holds {printable(name)} as a tensor that is not dense: "
                f"{tensor.layout}, {tensor.dtype}",
                GIVE_FLOATS if tensor.is_quantized else "save it dense: tensor.to_dense()",
            )
        if tensor.is_meta:
            raise UserError(
                f"{path} holds the shape of {printable(name)} and no numbers (device meta)",
                "save the model after its weights are loaded",
            )
        held = tensor.untyped_storage().nbytes() // tensor.element_size()
        if tensor.numel() > max(held, MOST_REPEATED):
            raise UserError(
                f"{path} declares {tensor.numel():,} numbers for {printable(name)} and holds "
                f"{held:,}: not weights, or damaged",
                "download or save it again",
            )


def _kind(tensor: Tensor) -> str:
    """Return what the type of a tensor's numbers is called."""
    return str(tensor.dtype).removeprefix("torch.")


def _check_types(weights: Mapping[str, Tensor], path: Path) -> None:
    floats = (torch.float32, torch.bfloat16, torch.float16, torch.float64)
    for name, tensor in weights.items():
        if tensor.dtype in floats or _is_count(tensor):
            continue
        raise UserError(
            f"{path} holds {printable(name)} in {_kind(tensor)}, not floating point of 16 bits or "
            "more: quantised already, or no weights",
            GIVE_FLOATS,
        )
