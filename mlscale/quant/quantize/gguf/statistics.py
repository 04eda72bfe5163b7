"""Gradients and Hessians that relate the rounding error of each matrix to the KL divergence.

An error e in row o of a matrix adds about G_o e H e^T / 2 to the KL divergence. H is the mean of
x x^T over the matrix's inputs, and G_o is the mean squared gradient of output o in the backward
pass of `GradientPass`. For an embedding, the roles are exchanged: G_o is the frequency of token o,
and H is the covariance of the gradients. A tied embedding has the error of both an embedding and a
head. Their row weights are both close to the token frequencies, so their Hessians are added.

All statistics describe the unquantized model, so each matrix can be encoded independently.

Shape letters: T tokens; I input or hidden features; O output features or vocabulary entries.

Source: Martens and Grosse 2015, for the Kronecker factorization of the Fisher information.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.quant.analysis.sensitivity import MAX_GRADIENT_SEQ_LEN, GradientPass, watch_gradient
from mlscale.quant.calibration.examples import INPUT_IDS_KEY
from mlscale.quant.linears import LinearRef
from mlscale.quant.quantize.sequential import SequentialCalibrator, split_into_blocks
from mlscale.quant.schemes.gptq import (
    HessianError,
    HessianFactor,
    compute_relative_damping,
    factor_hessian,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from mlscale.quant.analysis.intercept import MatmulCall
    from mlscale.quant.analysis.prober import Prober
    from mlscale.quant.calibration.examples import CalibrationBatch, CalibrationData, ModelInputs
    from mlscale.quant.quantize.gguf.matrices import Matrix

GRADIENT_TOKENS = 2048
EMBEDDING_HESSIAN_KEY = "embedding_hessian"


@dataclass(frozen=True, slots=True)
class GradientStatistics:
    """The statistics that need a backward pass.

    Args:
        row_weights: G (O,) by matrix name.
        embedding_hessian_II: Covariance of the gradients of the embeddings.
    """

    row_weights: dict[str, Tensor]
    embedding_hessian_II: Tensor

    def state_dict(self) -> dict[str, Tensor]:
        """Return the tensors that `from_state_dict` reads."""
        return self.row_weights | {EMBEDDING_HESSIAN_KEY: self.embedding_hessian_II}

    @classmethod
    def from_state_dict(cls, state: dict[str, Tensor], device: torch.device) -> GradientStatistics:
        """Load the statistics from possibly lazy tensors."""
        tensors = {name: tensor.clone().to(device) for name, tensor in state.items()}
        return cls(tensors, tensors.pop(EMBEDDING_HESSIAN_KEY))


def select_gradient_batches(examples: CalibrationData) -> list[ModelInputs]:
    """Return the inputs of the backward passes."""
    return examples.select_single_batches(MAX_GRADIENT_SEQ_LEN, GRADIENT_TOKENS)


def compute_gradient_statistics(
    prober: Prober,
    matrices: Sequence[Matrix],
    scratch_dir: Path | None,
    on_progress: Callable[[str], None],
) -> GradientStatistics:
    """Run the backward passes.

    Raises:
        WorkFailed: A gradient is not finite.
    """
    model: Any = prober.model
    embedding = next(item for item in matrices if item.role in ("embedding", "tied embedding"))
    head = next(item for item in matrices if item.role in ("head", "tied embedding"))
    head_linear = LinearRef(head.name, "linear", head.name, model.get_output_embeddings(), "weight")
    sums = {item.name: torch.zeros(len(item.weight), device=prober.device) for item in matrices}
    hidden_size = embedding.weight.shape[1]
    hessian_II = torch.zeros(hidden_size, hidden_size, device=prober.device)

    def add_squares(name: str, gradient: Tensor) -> None:
        sums[name] += gradient.flatten(0, -2).square().sum(0)

    def watch_layer(product: MatmulCall) -> Tensor:
        return watch_gradient(product.exact(), functools.partial(add_squares, product.linear.name))

    def add_covariance(gradient: Tensor) -> None:
        hessian_II.addmm_(gradient.flatten(0, -2).T, gradient.flatten(0, -2))

    linears = [*prober.coverage.linears, head_linear]
    gradients = GradientPass(model, linears, prober.exact_forward, scratch_dir=scratch_dir)
    batches, num_tokens = select_gradient_batches(prober.examples), 0
    with (
        prober.memory.cache_weights(batches),
        model.get_input_embeddings().register_forward_hook(
            lambda module, inputs, output: watch_gradient(output, add_covariance)
        ),
    ):
        for inputs in batches:
            gradients.backpropagate(inputs, watch_layer)
            ids_T = inputs[INPUT_IDS_KEY].flatten().to(prober.device)
            if embedding is not head:
                sums[embedding.name] += ids_T.bincount(minlength=len(embedding.weight))
            num_tokens += len(ids_T)
            return_freed_memory()
            on_progress("gradients")
    for name, values in reversed(sums.items()):
        if not bool(values.isfinite().all()):
            raise WorkFailed(
                f"the gradient of {name} is NaN or infinite",
                "check the checkpoint for divergence, or use --gguf-type without --scheme gptq",
            )
    row_weights = {name: values / num_tokens for name, values in sums.items()}
    return GradientStatistics(row_weights, hessian_II / num_tokens)


def iter_hessian_factors(
    prober: Prober,
    matrices: Sequence[Matrix],
    batches: Sequence[CalibrationBatch],
    gradients: GradientStatistics,
) -> Iterator[tuple[Matrix, HessianFactor]]:
    """Yield the factored Hessian of each matrix, holding those of at most one block.

    Raises:
        WorkFailed: A Hessian is not finite.
    """
    if not matrices:
        return
    num_tokens = sum(batch.inputs[INPUT_IDS_KEY].numel() for batch in batches)
    by_name = {matrix.name: matrix for matrix in matrices}
    linears = [linear for linear in prober.coverage.linears if linear.name in by_name]
    calibrator = SequentialCalibrator(prober, batches)
    for block in split_into_blocks(prober, linears, uses_hessians=True):
        for part in block.parts:
            is_last = part is block.parts[-1]
            hessians = calibrator.compute_hessians(block.name, part, finishes_block=is_last)
            while hessians:
                first = next(iter(hessians))
                names = [name for name, value in hessians.items() if value is hessians[first]]
                factor = _factor(first, hessians[first] / num_tokens)
                for name in names:
                    del hessians[name]
                    yield by_name[name], factor
                del factor
                return_freed_memory()
    model: Any = prober.model
    for matrix in matrices:
        if matrix.role == "embedding":
            yield matrix, _factor(matrix.name, gradients.embedding_hessian_II)
        elif matrix.role in ("head", "tied embedding"):
            hessian_II = calibrator.compute_head_hessian(model.get_output_embeddings()) / num_tokens
            if matrix.role == "tied embedding":
                total_weight = gradients.row_weights[matrix.name].sum().clamp_min(1e-6)
                hessian_II += gradients.embedding_hessian_II / total_weight
            yield matrix, _factor(matrix.name, hessian_II)


def _factor(name: str, hessian_II: Tensor) -> HessianFactor:
    try:
        return factor_hessian(hessian_II, compute_relative_damping)
    except HessianError as error:
        raise WorkFailed(
            f"GPTQ failed for layer {name}: {error}",
            "check the checkpoint for divergence, or exclude the layer with --keep",
        ) from None
