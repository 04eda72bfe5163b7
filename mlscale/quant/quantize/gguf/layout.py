"""Which matrices of a GGUF file can be quantized, and the size of everything else in it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from mlscale.core.errors import UserError
from mlscale.quant.quantize.allocation import check_size_budget, get_size_budget
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.gguf.contents import GgufContents
from mlscale.quant.quantize.gguf.matrices import Matrix
from mlscale.quant.quantize.gguf.tensors import GgufTensor
from mlscale.quant.quantize.gguf.writer import count_file_bytes
from mlscale.quant.quantize.keep import resolve_kept_layers
from mlscale.quant.schemes.ggml.block_types import list_block_types


@dataclass(frozen=True, slots=True, kw_only=True)
class GgufLayout:
    """The contents of a GGUF file whose types are yet to be selected.

    Args:
        contents: The metadata and all tensors.
        matrices: All matrices, in the order of the file.
        quantizable: Those that can have a quantized type.
        selected: Those of them that the options do not keep in 16 bits.
        kept: Why each other matrix has 16 bits, by tensor name.
        fixed_bytes: Size of the header and of all tensors that are not selected.
        max_bytes: The size target; None without one.
    """

    contents: GgufContents
    matrices: list[Matrix]
    quantizable: list[Matrix]
    selected: list[Matrix]
    kept: dict[str, str]
    fixed_bytes: int
    max_bytes: int | None


def plan_gguf_layout(
    config: QuantizeConfig, contents: GgufContents, known_modules: Sequence[str] = ()
) -> GgufLayout:
    """Check the options against the contents of a file, without reading any weight.

    `--keep` may also name the `known_modules`, whether or not they belong to a matrix.

    Raises:
        UserError: `--keep` is invalid, no matrix remains, or the size target is too small.
    """
    matrices = contents.matrices
    kept = {item.gguf_name: reason for item in matrices if (reason := _find_obstacle(item))}
    quantizable = [matrix for matrix in matrices if matrix.gguf_name not in kept]
    names = list(dict.fromkeys(name for matrix in matrices for name in matrix.module_names))
    kept_names = set(resolve_kept_layers(config.keep, names, known_modules))
    for matrix in quantizable:
        if not kept_names.isdisjoint(matrix.module_names):
            kept[matrix.gguf_name] = "matched by --keep"
        elif matrix.pieces[0].weight.role != "linear" and not (
            config.uses_gptq or config.gguf_type
        ):
            kept[matrix.gguf_name] = f"--scheme {config.main_scheme} quantizes only linear layers"
    selected = [matrix for matrix in quantizable if matrix.gguf_name not in kept]
    if not selected and config.gguf_type not in ("F16", "BF16"):
        raise UserError(
            "no layer is left to quantize",
            "exclude fewer layers with --keep"
            if quantizable
            else "GGUF types need rows that are multiples of 32; use --gguf-type F16",
        )
    half_tensors = [
        GgufTensor(item.gguf_name, torch.empty(item.shape, device="meta"), "F16")
        if isinstance(item, Matrix)
        else item
        for item in contents.tensors
    ]
    half_bytes = count_file_bytes(contents.metadata, half_tensors)
    fixed_bytes = half_bytes - sum(matrix.count_bytes("F16") for matrix in selected)
    min_bytes = fixed_bytes + sum(
        matrix.count_bytes(list_block_types(matrix.shape[-1])[0].name) for matrix in selected
    )
    check_size_budget(
        config, contents.num_weights, min_bytes, "with the smallest type that fits each matrix"
    )
    return GgufLayout(
        contents=contents,
        matrices=matrices,
        quantizable=quantizable,
        selected=selected,
        kept=kept,
        fixed_bytes=fixed_bytes,
        max_bytes=get_size_budget(config, contents.num_weights),
    )


def _find_obstacle(matrix: Matrix) -> str:
    """Return why a matrix cannot be quantized, or "" if it can."""
    if matrix.gguf_name == "position_embd.weight":
        return "never quantized by llama.cpp"
    if not list_block_types(matrix.shape[-1]):
        return "the row length is not a multiple of 32"
    if any(piece.weight.is_shared for piece in matrix.pieces):
        return "shared by several layers"
    return ""
