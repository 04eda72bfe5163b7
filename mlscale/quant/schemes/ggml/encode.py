"""Encode a matrix in a GGML block type with GPTQ or round-to-nearest, or predict its error.

Shape letters: I input and O output features; G groups per row, of S values each.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from mlscale.quant.schemes.ggml.block_types import BlockType
from mlscale.quant.schemes.ggml.packing import pack_blocks
from mlscale.quant.schemes.ggml.scales import compute_rounding_errors, search_scales
from mlscale.quant.schemes.gptq import (
    HessianFactor,
    ScaledWeight,
    invert_scales,
    select_levels_jointly,
)


def encode_matrix(w_OI: Tensor, block_type: BlockType, factor: HessianFactor | None) -> Tensor:
    """Return the stored rows of a matrix as uint8. Each row is encoded independently.

    Args:
        w_OI: (O, I) finite float32 weight, with I a multiple of the block size.
        block_type: The tensor type.
        factor: The factored Hessian for GPTQ; None for round-to-nearest.
    """
    return encode_matrices([(w_OI, block_type, factor)])[0]


def encode_matrices(
    matrices: Sequence[tuple[Tensor, BlockType, HessianFactor | None]],
) -> list[Tensor]:
    """Like `encode_matrix` for each triple of arguments, with GPTQ on all matrices together."""
    scales = []
    levels: dict[int, Tensor] = {}
    pending: dict[int, ScaledWeight] = {}
    for index, (w_OI, block_type, factor) in enumerate(matrices):
        w_IO = w_OI.T.contiguous()
        importance_I = w_IO.new_ones(len(w_IO)) if factor is None else factor.compute_importance()
        scales.append(search_scales(w_IO, importance_I, block_type))
        scale_GO = scales[-1].scale_GO
        w_GSO = torch.unflatten(w_IO, 0, (-1, block_type.group_size))
        del w_IO
        if block_type.has_offset:
            w_GSO = w_GSO - scales[-1].offset_GO[:, None]
        if factor is None:
            levels_GSO = block_type.round_(w_GSO * invert_scales(scale_GO)[:, None])
            levels[index] = levels_GSO.flatten(0, 1)
        else:
            pending[index] = ScaledWeight(w_GSO.flatten(0, 1), scale_GO, factor, block_type.round_)
    levels.update(zip(pending, select_levels_jointly(list(pending.values())), strict=True))
    return [
        pack_blocks(block_type.to_codes(levels[index]), scales[index], block_type)
        for index, (_, block_type, _) in enumerate(matrices)
    ]


def predict_row_errors(w_OI: Tensor, block_type: BlockType, factor: HessianFactor | None) -> Tensor:
    """Predict the squared output error (O,) of each row under GPTQ, without running GPTQ.

    Args:
        w_OI: (O, I) finite float32 weight, with I a multiple of the block size.
        block_type: The tensor type.
        factor: The factored Hessian; None for the identity.
    """
    w_IO = w_OI.T.contiguous()
    importance_I = w_IO.new_ones(len(w_IO)) if factor is None else factor.compute_importance()
    scales = search_scales(w_IO, importance_I, block_type)
    w_GSO = torch.unflatten(w_IO, 0, (-1, block_type.group_size))
    errors_IO = compute_rounding_errors(w_GSO, scales, block_type).flatten(0, 1)
    return torch.mv(errors_IO.square_().T, importance_I if factor is None else factor.pivots_I)
