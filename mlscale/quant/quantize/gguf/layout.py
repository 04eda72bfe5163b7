"""Which matrices of a GGUF file can be quantized, and the size of everything else in it."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mlscale.core.errors import UserError
from mlscale.quant.quantize.allocation import check_size_budget, get_size_budget
from mlscale.quant.quantize.gguf.matrices import Matrix, list_matrices
from mlscale.quant.quantize.gguf.writer import compute_gguf_bytes
from mlscale.quant.quantize.keep import resolve_kept_layers
from mlscale.quant.schemes.ggml.block_types import list_block_types

if TYPE_CHECKING:
    from mlscale.quant.loading.checkpoint import Checkpoint
    from mlscale.quant.quantize.config import QuantizeConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class GgufLayout:
    """The contents of a GGUF file whose types are yet to be selected.

    Args:
        matrices: All matrices, in the order of the file.
        quantizable: Those that a quantized type fits, except for position embeddings.
        selected: Those of them that `--keep` does not match.
        fixed_bytes: Size of the header and of all tensors that are not selected.
        max_bytes: The size target; None without one.
    """

    matrices: list[Matrix]
    quantizable: list[Matrix]
    selected: list[Matrix]
    fixed_bytes: int
    max_bytes: int | None


def plan_gguf_layout(config: QuantizeConfig, checkpoint: Checkpoint) -> GgufLayout:
    """Check the options against a supported model, without reading any weight.

    Raises:
        UserError: `--keep` is invalid, no matrix remains, or the size target is too small.
    """
    model = checkpoint.model
    assert model is not None  # noqa: S101 - checked by the caller
    matrices = list_matrices(model)
    num_uses = Counter(matrix.weight.data_ptr() for matrix in matrices)
    quantizable = [
        matrix
        for matrix in matrices
        if matrix.role != "position embedding"
        and list_block_types(matrix.weight.shape[1])
        and num_uses[matrix.weight.data_ptr()] == 1  # layers that share a weight need one encoding
    ]
    names = [name for matrix in matrices for name in matrix.modules]
    kept = set(resolve_kept_layers(config.keep, names, ()))
    selected = [matrix for matrix in quantizable if kept.isdisjoint(matrix.modules)]
    if not selected and config.gguf_type not in ("F16", "BF16"):
        raise UserError(
            "no layer is left to quantize",
            "exclude fewer layers with --keep"
            if quantizable
            else "GGUF types need rows that are multiples of 32; use --gguf-type F16",
        )
    half_bytes = compute_gguf_bytes(model, checkpoint.tokenizer, "w8a8", (), name=str(config.ckpt))
    fixed_bytes = half_bytes - sum(matrix.count_bytes("F16") for matrix in selected)
    min_bytes = fixed_bytes + sum(
        matrix.count_bytes(list_block_types(matrix.weight.shape[1])[0].name) for matrix in selected
    )
    num_weights = sum(param.numel() for param in model.parameters())
    check_size_budget(
        config, num_weights, min_bytes, "with the smallest type that fits each matrix"
    )
    return GgufLayout(
        matrices=matrices,
        quantizable=quantizable,
        selected=selected,
        fixed_bytes=fixed_bytes,
        max_bytes=get_size_budget(config, num_weights),
    )
