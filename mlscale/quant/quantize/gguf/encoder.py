"""Calibrate and encode the matrices of a model for GGUF, saving each finished step."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import InfoNote
from mlscale.core.runs.run import Run
from mlscale.core.streaming.chunked import split_rows
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.progress import ProgressCounter
from mlscale.quant.calibration.examples import CalibrationBatch, describe_sequences
from mlscale.quant.quantize.blocks import BlockStore
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.gguf.calibration import SharedSums, can_calibrate_in_bfloat16
from mlscale.quant.quantize.gguf.matrices import Matrix, Piece, count_pieces, group_by_weight
from mlscale.quant.quantize.gguf.statistics import (
    CalibrationInputs,
    GradientStatistics,
    WeightHessian,
    compute_gradient_statistics,
    iter_hessian_factors,
    select_gradient_batches,
)
from mlscale.quant.quantize.gguf.steps import ERRORS_STEP, GRADIENTS_STEP, StepStore
from mlscale.quant.quantize.gguf.tensor_errors import (
    TensorErrors,
    predict_piece_errors,
    select_factor,
)
from mlscale.quant.quantize.gguf.weights import Weight
from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES
from mlscale.quant.schemes.ggml.encode import encode_matrices, encode_matrix
from mlscale.quant.schemes.gptq import MAX_JOINT_NUMEL, HessianFactor, iter_joint_batches
from mlscale.quant.schemes.gptq_panel import free_panels

if TYPE_CHECKING:
    from mlscale.quant.quantize.gguf.layout import GgufLayout

CPU_ENCODING_CHUNK_NUMEL = 1 << 24
"""Weights that a CPU encodes at a time. Each chunk repeats GPTQ's loop over the input features."""
PREDICTION_TOKENS = 4096
"""Calibration tokens for the Hessians that only rank the types. GPTQ itself uses all tokens."""

type _PendingPiece = tuple[tuple[Piece, str, CalibrationInputs], Tensor, HessianFactor | None]
"""A piece with its type name and the source of its Hessian, its values, and its factor."""


class GgufEncoder:
    """Predicts the errors of a model's matrices and encodes them, without modifying the model.

    Args:
        config: Quantization config.
        prober: Holds the model and the calibration data.
        layout: The matrices of the model.
        store: Receives each finished step, and supplies those of an interrupted run.
        progress: Progress counter.
        run: Receives notes and the file of the errors.

    Attributes:
        inputs: The inputs from which each encoded piece has its Hessian.
    """

    def __init__(
        self,
        config: QuantizeConfig,
        prober: Prober,
        layout: GgufLayout,
        store: BlockStore | None,
        progress: ProgressCounter,
        run: Run,
    ) -> None:
        self.config = config
        self.prober = prober
        self.layout = layout
        self.progress = progress
        self.run = run
        self._steps = StepStore(store, layout.matrices, run)
        self._gradients: GradientStatistics | None = None
        self._sums = SharedSums(prober)
        self.inputs: dict[Piece, CalibrationInputs] = {}

    def get_errors(self, fingerprint: str) -> dict[Matrix, dict[str, float]]:
        """Load or compute the predicted KL divergence by matrix and type, and save it in the run.

        Raises:
            UserError: `--reuse-errors` does not match.
            WorkFailed: The statistics are not finite, or the disk is full.
        """
        errors = None
        device = self.prober.device
        if self.config.reuse_errors is not None:
            errors = TensorErrors.load(self.config.reuse_errors, fingerprint, device)
        elif self.run.path is not None:  # a resumed run
            with contextlib.suppress(UserError):
                errors = TensorErrors.load(self.run.path, fingerprint, device)
        if errors is None:
            errors = TensorErrors(self._predict_errors(), self._get_gradients())
        else:
            self.run.note("reusing the per-tensor errors of an earlier run")
        self._gradients = errors.gradients
        errors.save(self.run, fingerprint, self.config)
        return {
            matrix: errors.by_name.get(matrix.gguf_name) or errors.by_name[matrix.name]
            for matrix in self.layout.quantizable
        }

    def encode(self, types: Mapping[Matrix, str]) -> dict[Piece, Tensor]:
        """Return the stored rows of each piece that has a quantized type. They may be lazy.

        The total of the progress counter must include one step per piece of the given matrices.

        Raises:
            WorkFailed: The statistics are not finite, or the disk is full.
        """
        quantized = {matrix: name for matrix, name in types.items() if name in BLOCK_TYPES}
        pending = self._find_pending(quantized)
        self.progress.total -= count_pieces(types) - sum(map(len, pending.values()))
        hessians: Iterable[WeightHessian] = (WeightHessian(item, None, "none") for item in pending)
        if pending and self.config.uses_gptq:
            batches = list(self.prober.examples.batches(self.config.batch_tokens))
            self._sums.has_next_pass = self.config.target_kl is not None
            hessians = self._iter_factors(list(pending), batches)
        for batch in iter_joint_batches(_iter_pieces(hessians, pending), self.prober.device):
            keys = [key for key, _, _ in batch]
            for (piece, type_name, inputs), rows in zip(keys, _encode_rows(batch), strict=True):
                self._steps.save((piece, type_name), {"rows": rows}, inputs)
                self.progress(f"encoding {piece.weight.name}")
            del batch, rows
        free_panels()
        packed = {}
        for matrix, type_name in quantized.items():
            for piece in matrix.pieces:
                tensors, inputs = self._steps.load((piece, type_name))
                packed[piece] = tensors["rows"]
                self.inputs[piece] = inputs or "own"
        return packed

    def _iter_factors(
        self, weights: Sequence[Weight], batches: Sequence[CalibrationBatch]
    ) -> Iterable[WeightHessian]:
        return iter_hessian_factors(
            self.prober,
            weights,
            batches,
            self._get_gradients(),
            self._sums,
            uses_bfloat16=self._uses_bfloat16,
        )

    @functools.cached_property
    def _uses_bfloat16(self) -> bool:
        if self.config.dtype == "float16" or not can_calibrate_in_bfloat16(self.prober):
            return False
        self.run.note(InfoNote("the Hessians are computed from bfloat16 matmuls"))
        return True

    def _find_pending(self, names: Mapping[Matrix, str]) -> dict[Weight, list[tuple[Piece, str]]]:
        """Return the unfinished steps by weight, given the name of one step for each matrix."""
        return {
            weight: pending
            for weight, steps in group_by_weight(names).items()
            if (pending := [step for step in steps.items() if step not in self._steps])
        }

    def _get_gradients(self) -> GradientStatistics:
        step = (None, GRADIENTS_STEP)
        prober = self.prober
        if self._gradients is None and step in self._steps:
            tensors = self._steps.load(step)[0]
            self._gradients = GradientStatistics.from_state_dict(tensors, prober.device)
        if self._gradients is None:
            inputs = select_gradient_batches(prober.examples)
            self.progress.total += len(inputs)
            self.run.note(f"the gradients use {describe_sequences(inputs)}")
            weights = list(group_by_weight(dict.fromkeys(self.layout.matrices, GRADIENTS_STEP)))
            self._gradients = compute_gradient_statistics(
                prober, weights, self.run.path, self.progress
            )
            self._steps.save(step, self._gradients.state_dict())
        return self._gradients

    def _predict_errors(self) -> dict[str, dict[str, float]]:
        matrices = self.layout.quantizable
        pending = self._find_pending(dict.fromkeys(matrices, ERRORS_STEP))
        self.progress.total += sum(map(len, pending.values()))
        gradients = self._get_gradients()
        examples = self.prober.examples
        num_examples = -(-PREDICTION_TOKENS * examples.num_examples // examples.num_positions)
        examples = examples.split(num_examples)[0]
        self.run.note(f"the prediction of the errors uses {describe_sequences(examples.inputs)}")
        batches = self.prober.list_batches(examples)
        for weight, factor, _ in self._iter_factors(list(pending), batches):
            for step in pending[weight]:
                self._steps.save(step, {}, predict_piece_errors(step[0], gradients, factor))
                self.progress(f"predicting the errors of {weight.name}")
            del factor
        return {matrix.gguf_name: self._sum_errors(matrix) for matrix in matrices}

    def _sum_errors(self, matrix: Matrix) -> dict[str, float]:
        parts = [self._steps.load((piece, ERRORS_STEP))[1] for piece in matrix.pieces]
        return {name: sum(part[name] for part in parts) for name in min(parts, key=len)}


def _iter_pieces(
    hessians: Iterable[WeightHessian], pending: Mapping[Weight, Sequence[tuple[Piece, str]]]
) -> Iterator[_PendingPiece]:
    for weight, factor, inputs in hessians:
        for piece, type_name in pending[weight]:
            yield (piece, type_name, inputs), piece.values, select_factor(piece, factor)
        del factor


@torch.inference_mode()
def _encode_rows(batch: Sequence[_PendingPiece]) -> list[Tensor]:
    """Return the stored rows of each piece, on the CPU. A large piece is alone in its batch."""
    if len(batch) > 1:
        matrices = [(materialize(w), BLOCK_TYPES[key[1]], factor) for key, w, factor in batch]
        return [rows.cpu() for rows in encode_matrices(matrices)]
    (_, type_name, _), w_OI, factor = batch[0]
    w_OI = w_OI if w_OI.is_contiguous() else materialize(w_OI)
    parts = [
        encode_matrix(materialize(chunk), BLOCK_TYPES[type_name], factor)
        for chunk in split_rows(w_OI, CPU_ENCODING_CHUNK_NUMEL if w_OI.is_cpu else MAX_JOINT_NUMEL)
    ]
    return [torch.cat(parts).cpu()]
