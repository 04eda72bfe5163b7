"""The predicted KL divergence of each matrix in each type, and the file that stores it.

Shape letters: O output and I input features; R sampled rows.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import read_run
from mlscale.core.streaming.files import (
    READ_CHUNK_NUMEL,
    iter_chunks,
    read_safetensors_lazily,
    write_safetensors,
)
from mlscale.core.streaming.tensor import materialize
from mlscale.core.system.files import replace_atomically
from mlscale.quant.loading.directories import TENSOR_ERRORS_FILE
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.gguf.matrices import Piece
from mlscale.quant.quantize.gguf.statistics import GradientStatistics
from mlscale.quant.schemes.ggml.block_types import list_block_types
from mlscale.quant.schemes.ggml.encode import predict_row_errors
from mlscale.quant.schemes.gptq import HessianFactor
from mlscale.quant.streaming.rows import to_index

NUM_SAMPLED_ROWS = 64
NUM_SAMPLED_EXPERT_ROWS = 16
UNMEASURED_TYPE = "Q8_0"
"""The only quantized type for a layer whose effect on the output is unknown."""


@dataclass(frozen=True, slots=True)
class TensorErrors:
    """The result of the calibration, which holds for every target.

    Args:
        by_name: Predicted KL divergence by tensor name and type name. Files of 0.2.0 have module
            names instead.
        gradients: The statistics that GPTQ needs for the embedding.
    """

    by_name: dict[str, dict[str, float]]
    gradients: GradientStatistics

    def save(self, run: Run, fingerprint: str, config: QuantizeConfig) -> None:
        """Write the errors and the calibration size to the run directory, if there is one.

        Raises:
            WorkFailed: The disk is full.
        """
        if run.path is not None:
            metadata = {"fingerprint": fingerprint, "errors": json.dumps(self.by_name)}
            metadata["size"] = json.dumps(
                {"sequences": config.num_sequences, "length": config.seq_len}
            )
            with replace_atomically(run.path / TENSOR_ERRORS_FILE, per_process=False) as staged:
                write_safetensors(staged, self.gradients.state_dict(), metadata)
                run.reserve_artifacts({TENSOR_ERRORS_FILE: staged})

    @classmethod
    def load(cls, directory: Path, fingerprint: str, device: torch.device) -> TensorErrors:
        """Read the errors of an earlier run.

        Raises:
            UserError: The file is missing or corrupt, or belongs to other inputs.
        """
        path = directory / TENSOR_ERRORS_FILE
        if not path.is_file():
            raise UserError(
                f"--reuse-errors: {path} not found",
                "pass the directory of a run with --format gguf and a target",
            )
        try:
            tensors, metadata = read_safetensors_lazily(path)
            gradients = GradientStatistics.from_state_dict(tensors, device)
            errors = json.loads(metadata["errors"])
            is_same = metadata["fingerprint"] == fingerprint
        except (AttributeError, LookupError, OSError, TypeError, ValueError):
            raise UserError(f"cannot read {path}", "remove --reuse-errors") from None
        if not is_same:
            raise UserError(
                f"the errors in {directory} belong to another model, calibration data, template, "
                "Transformers version, --dtype or --batch-tokens",
                "repeat the options of that run, or remove --reuse-errors",
            )
        return cls(errors, gradients)


def read_calibration_size(directory: Path) -> tuple[int, int] | None:
    """Return the number and length of an earlier run's calibration sequences, if readable."""
    try:
        _, metadata = read_safetensors_lazily(directory / TENSOR_ERRORS_FILE)
        size = json.loads(metadata["size"]) if "size" in metadata else read_run(directory).config
        return int(size["sequences"]), int(size["length"])
    except (AttributeError, LookupError, OSError, TypeError, UserError, ValueError):
        return None


def select_factor(piece: Piece, factor: HessianFactor | None) -> HessianFactor | None:
    """Return the factor of a weight for the columns of one of its pieces, if they are inputs."""
    if factor is None or piece.num_transposed:
        return None
    return factor if piece.columns_I is None else factor.permute(piece.columns_I)


def predict_piece_errors(
    piece: Piece, gradients: GradientStatistics, factor: HessianFactor | None
) -> dict[str, float]:
    """Predict the KL divergence that a piece adds in each type, given its weight's Hessian."""
    weight = piece.weight
    if factor is None and weight.role == "linear" and weight.expert_index is None:
        return {UNMEASURED_TYPE: 0.0}
    row_weights_R = gradients.row_weights[weight.name].cpu()[to_index(piece.rows)]
    if piece.scale_R1 is not None:
        row_weights_R = row_weights_R / piece.scale_R1[:, 0].square()
    if piece.num_transposed and factor is not None:
        means = row_weights_R.view(piece.num_transposed, -1).mean(1)
        row_weights_R = means.outer(factor.diagonal_I.cpu()).flatten()
    num_rows = NUM_SAMPLED_ROWS if weight.expert_index is None else NUM_SAMPLED_EXPERT_ROWS
    return predict_matrix_errors(
        piece.values, row_weights_R, select_factor(piece, factor), num_rows
    )


def predict_matrix_errors(
    w_OI: Tensor,
    row_weights_O: Tensor,
    factor: HessianFactor | None,
    num_rows: int = NUM_SAMPLED_ROWS,
) -> dict[str, float]:
    """Predict the KL divergence that GPTQ causes in each type that fits a matrix.

    Rows are sampled at even intervals of the cumulative distribution of their expected errors,
    because a few rows can dominate, such as those of frequent tokens.

    Args:
        w_OI: (O, I) weight, which may be lazy.
        row_weights_O: (O,) `GradientStatistics.row_weights`.
        factor: The factored Hessian; None for the identity.
        num_rows: Number of rows to sample.
    """
    is_large = w_OI.is_contiguous() and w_OI.numel() > READ_CHUNK_NUMEL
    w_OI = w_OI if is_large else materialize(w_OI)
    energy_O = torch.cat([chunk.square().sum(1) for chunk in iter_chunks(w_OI)]).cpu().double()
    cumulative_O = (energy_O * row_weights_O.cpu()).cumsum(0)
    block_types = list_block_types(w_OI.shape[1])
    total = float(cumulative_O[-1])
    if not total > 0:
        return {block_type.name: 0.0 for block_type in block_types}
    quantiles_R = (torch.arange(num_rows, dtype=torch.float64) + 0.5) / num_rows
    rows_R = torch.searchsorted(cumulative_O, total * quantiles_R)
    w_RI = torch.stack([materialize(w_OI[row]) for row in rows_R.tolist()])
    errors = [predict_row_errors(w_RI, block_type, factor) for block_type in block_types]
    return {
        block_type.name: total * float((errors_R.cpu() / energy_O[rows_R]).mean()) / 2
        for block_type, errors_R in zip(block_types, errors, strict=True)
    }
