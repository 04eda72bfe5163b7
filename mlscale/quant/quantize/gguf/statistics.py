"""Gradients and Hessians that relate the rounding error of each matrix to the KL divergence.

An error e in row o of a matrix adds about G_o e H e^T / 2 to the KL divergence. H is the mean of
x x^T over the matrix's inputs, and G_o is the mean squared gradient of output o in the backward
pass of `GradientPass`. For an embedding, the roles are exchanged: G_o is the frequency of token o,
and H is the covariance of the gradients. A tied embedding has the error of both an embedding and a
head. Their row weights are both close to the token frequencies, so their Hessians are added. Other
embedding tables can be very wide, so their H is taken to be a multiple of the identity.

All statistics describe the unquantized model, so each matrix can be encoded independently.

Shape letters: T tokens; I input or hidden features; O output features or vocabulary entries.

Source: Martens and Grosse 2015, for the Kronecker factorization of the Fisher information.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn

from mlscale.core.errors import WorkFailed
from mlscale.core.resources.allocator import return_freed_memory
from mlscale.quant.analysis.intercept import MatmulCall
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.sensitivity import MAX_GRADIENT_SEQ_LEN, GradientPass, watch_gradient
from mlscale.quant.calibration.examples import (
    INPUT_IDS_KEY,
    CalibrationBatch,
    CalibrationData,
    ModelInputs,
)
from mlscale.quant.quantize.gguf.calibration import SharedSums
from mlscale.quant.quantize.gguf.experts import ExpertInputs
from mlscale.quant.quantize.gguf.weights import Weight, list_weights
from mlscale.quant.quantize.sequential import SequentialCalibrator, split_into_blocks
from mlscale.quant.schemes.gptq import (
    HessianError,
    HessianFactor,
    compute_relative_damping,
    factor_hessian,
)
from mlscale.quant.structure.linears import LinearRef, is_expert

GRADIENT_TOKENS = 2048
EMBEDDING_HESSIAN_KEY = "embedding_hessian"
CalibrationInputs = Literal["own", "partly borrowed", "borrowed", "none"]


@dataclass(frozen=True, slots=True)
class GradientStatistics:
    """The statistics that need a backward pass.

    Args:
        row_weights: G (O,) by weight name.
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


class WeightHessian(NamedTuple):
    """The factored Hessian of a weight, or None if it has none, and the inputs that it is from."""

    weight: Weight
    factor: HessianFactor | None
    inputs: CalibrationInputs = "own"


def select_gradient_batches(examples: CalibrationData) -> list[ModelInputs]:
    """Return the inputs of the backward passes."""
    return examples.select_single_batches(MAX_GRADIENT_SEQ_LEN, GRADIENT_TOKENS)


def compute_gradient_statistics(
    prober: Prober,
    weights: Sequence[Weight],
    scratch_dir: Path | None,
    on_progress: Callable[[str], None],
) -> GradientStatistics:
    """Run the backward passes.

    Raises:
        WorkFailed: A gradient is not finite.
    """
    model: Any = prober.model
    embedding = next(item for item in weights if item.role in ("embedding", "tied embedding"))
    # The file of a reranker may lack the head, so `weights` need not have it
    candidates = (*weights, *list_weights(model).values())
    heads = [item for item in candidates if item.role in ("head", "tied embedding")][:1]
    head_linears = [  # a backbone has none
        LinearRef(head.name, "linear", head.name, model.get_output_embeddings(), "weight")
        for head in heads
    ]
    sums = {
        item.name: torch.zeros(len(item.values), device=prober.device)
        for item in (*weights, *heads)
    }
    hidden_size = embedding.values.shape[1]
    hessian_II = torch.zeros(hidden_size, hidden_size, device=prober.device)

    def add_squares(name: str, gradient: Tensor) -> None:
        sums[name] += gradient.flatten(0, -2).square().sum(0)

    def watch_layer(product: MatmulCall) -> Tensor:
        return watch_gradient(product.exact(), functools.partial(add_squares, product.linear.name))

    def watch_table(table: Weight, _: nn.Module, inputs: tuple[Tensor, ...], y: Tensor) -> Tensor:
        ids_T = inputs[0].flatten()
        scale = _measure_lookup_scale(table, ids_T, y)

        def accumulate(gradient: Tensor) -> None:
            gradient_TI = scale * gradient.reshape(len(ids_T), -1)
            if table is embedding:
                hessian_II.addmm_(gradient_TI.T, gradient_TI)
            else:
                sums[table.name].index_add_(0, ids_T, gradient_TI.square().mean(1))

        return watch_gradient(y, accumulate)

    linears = [*(item for item in prober.coverage.linears if item.name in sums), *head_linears]
    gradients = GradientPass(model, linears, prober.exact_forward, scratch_dir=scratch_dir)
    batches = select_gradient_batches(prober.examples)
    num_tokens = 0
    with prober.memory.cache_weights(batches), contextlib.ExitStack() as hooks:
        for table in (item for item in weights if item is embedding or item.role == "table"):
            hook = functools.partial(watch_table, table)
            hooks.enter_context(table.modules[table.name].register_forward_hook(hook))
        for inputs in batches:
            gradients.backpropagate(inputs, watch_layer)
            ids_T = inputs[INPUT_IDS_KEY].flatten().to(prober.device)
            if embedding not in heads:
                sums[embedding.name] += ids_T.bincount(minlength=len(embedding.values))
            num_tokens += len(ids_T)
            return_freed_memory()
            on_progress("computing gradients")
    _check_finite(sums)
    # The error of a backbone's hidden states is relative to their power, and has no factor 1/2.
    divisor = num_tokens if heads else gradients.scale / 2
    row_weights = {name: values / divisor for name, values in sums.items()}
    row_weights[embedding.name] = sums[embedding.name] / num_tokens
    return GradientStatistics(row_weights, hessian_II / divisor)


def _check_finite(sums: dict[str, Tensor]) -> None:
    for name, values in reversed(sums.items()):
        if not bool(values.isfinite().all()):
            raise WorkFailed(
                f"the gradient of {name} is NaN or infinite",
                "check the checkpoint for divergence, or use --gguf-type without --scheme gptq",
            )


def _measure_lookup_scale(table: Weight, ids_T: Tensor, y: Tensor) -> float:
    """Return the factor that an embedding module applies to its rows, as Gemma's does."""
    if type(table.modules[table.name]) is nn.Embedding:
        return 1.0
    norm = float(nn.functional.embedding(ids_T, table.values).norm())
    return float(y.detach().norm()) / norm if norm else 1.0


def iter_hessian_factors(
    prober: Prober,
    weights: Sequence[Weight],
    batches: Sequence[CalibrationBatch],
    gradients: GradientStatistics,
    sums: SharedSums | None = None,
    *,
    uses_bfloat16: bool = False,
) -> Iterator[WeightHessian]:
    """Yield the factored Hessian of each weight, computing those of one block at a time.

    Args:
        prober: Holds the model.
        weights: The weights.
        batches: Calibration batches.
        gradients: The statistics for an embedding.
        sums: Supplies the sums of an earlier pass, and receives those of this one.
        uses_bfloat16: Whether the matmuls are in bfloat16.

    Raises:
        WorkFailed: A Hessian is not finite.
    """
    if not weights:
        return
    num_tokens = sum(batch.inputs[INPUT_IDS_KEY].numel() for batch in batches)
    pending = {weight.name: weight for weight in weights}
    linears = [linear for linear in prober.coverage.linears if linear.name in pending]
    sums = sums or SharedSums(prober, has_next_pass=False)
    heads = [weight.name for weight in weights if weight.role in ("head", "tied embedding")]
    remaining = sums.begin_pass([*(linear.name for linear in linears), *heads], batches)
    calibrator = SequentialCalibrator(prober, remaining, uses_bfloat16=uses_bfloat16)
    for block in split_into_blocks(prober, linears, uses_hessians=True):
        for part in block.parts:
            experts = ExpertInputs(prober.model, part, num_tokens)
            is_last = part is block.parts[-1]
            with experts.record():
                hessians = calibrator.compute_hessians(
                    block.name,
                    part,
                    finishes_block=is_last,
                    on_call=experts.count_rows,
                    initial=sums.pop(linear.name for linear in part),
                )
            sums.keep(hessians)
            for linear in filter(is_expert, part):
                yield _factor_expert(pending.pop(linear.name), linear, hessians, experts)
            yield from _factor_shared(hessians, pending, num_tokens)
    model: Any = prober.model
    for weight in pending.values():
        if weight.role == "embedding":
            yield WeightHessian(weight, _factor(weight.name, gradients.embedding_hessian_II))
        elif weight.name in heads:
            earlier_II = sums.pop([weight.name]).get(weight.name)
            sum_II = calibrator.compute_head_hessian(model.get_output_embeddings(), earlier_II)
            sums.keep({weight.name: sum_II})
            hessian_II = sum_II / num_tokens
            del earlier_II, sum_II
            if weight.role == "tied embedding":
                total_weight = gradients.row_weights[weight.name].sum().clamp_min(1e-6)
                hessian_II += gradients.embedding_hessian_II / total_weight
            yield WeightHessian(weight, _factor(weight.name, hessian_II))
        else:
            yield WeightHessian(weight, None, "none")


def _factor_shared(
    hessians: dict[str, Tensor], pending: dict[str, Weight], num_tokens: int
) -> Iterator[WeightHessian]:
    """Factor each distinct Hessian once, and remove its layers from both mappings."""
    while hessians:
        first = next(iter(hessians))
        names = [name for name, value in hessians.items() if value is hessians[first]]
        factor = _factor(first, hessians[first] / num_tokens)
        for name in names:
            del hessians[name]
            yield WeightHessian(pending.pop(name), factor)
        del factor
        return_freed_memory()


def _factor_expert(
    weight: Weight, linear: LinearRef, hessians: dict[str, Tensor], experts: ExpertInputs
) -> WeightHessian:
    mean_II, has_borrowed = experts.compute_mean(linear, hessians.pop(linear.name, None))
    if mean_II is None:
        return WeightHessian(weight, None, "none")
    borrowed: CalibrationInputs = "partly borrowed" if experts.counts[linear.name] else "borrowed"
    return WeightHessian(weight, _factor(weight.name, mean_II), borrowed if has_borrowed else "own")


def _factor(name: str, hessian_II: Tensor) -> HessianFactor:
    try:
        return factor_hessian(hessian_II, compute_relative_damping)
    except HessianError as error:
        raise WorkFailed(
            f"GPTQ failed for layer {name}: {error}",
            "check the checkpoint for divergence, or exclude the layer with --keep",
        ) from None
