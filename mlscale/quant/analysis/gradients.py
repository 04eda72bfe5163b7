"""The backward passes that predict the sensitivity of each layer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

from torch import Tensor

from mlscale.core.resources.allocator import return_freed_memory
from mlscale.quant.analysis.prober import TRACE_SEQ_LEN, Prober
from mlscale.quant.analysis.sensitivity import (
    SensitivityEstimator,
    batch_token_sequences,
    estimate_gradient_bytes_per_token,
    select_gradient_inputs,
)
from mlscale.quant.analysis.weight_cache import Int8WeightCache
from mlscale.quant.calibration.examples import INPUT_IDS_KEY, ModelInputs
from mlscale.quant.schemes.declarations import PRIMARY_SCHEME


def estimate_sensitivity(
    prober: Prober, *, scheme: str = PRIMARY_SCHEME, seed: int = 0, batch_bytes: int = 0
) -> dict[str, float]:
    """Predict each layer's sensitivity: the end-to-end error if only it is quantized."""
    return backpropagate_errors(prober, scheme, seed=seed, batch_bytes=batch_bytes).compute_scores()


def backpropagate_errors(
    prober: Prober,
    scheme: str,
    outliers: Mapping[str, Tensor] | None = None,
    *,
    seed: int,
    batch_bytes: int,
    weights: Int8WeightCache | None = None,
) -> SensitivityEstimator:
    """Run the backward passes that predict the sensitivities.

    Args:
        prober: Runs the model.
        scheme: Quantization scheme.
        outliers: See `SensitivityEstimator`.
        seed: Seed of the random projections.
        batch_bytes: Memory for batching the sequences. With 0, they run one at a time.
        weights: Int8 weights to share with other passes.
    """
    if not batch_bytes:
        return_freed_memory()
    spare_bytes = prober.memory.activation_bytes + batch_bytes
    sensitivity = SensitivityEstimator(
        prober.model,
        prober.coverage.linears,
        prober.gradient_forward,
        scheme=scheme,
        outliers=outliers,
        weights=weights,
        seed=seed,
        scratch_dir=prober.memory.scratch_dir,
        offloads=prober.device.type == "cpu" and prober.saved_conv_bytes > spare_bytes,
    )
    for inputs, num_examples in _iter_gradient_batches(prober, batch_bytes):
        sensitivity.add(inputs, num_examples)
        for _ in range(num_examples):
            prober.on_progress("computing gradients")
    return sensitivity


def _iter_gradient_batches(prober: Prober, max_bytes: int) -> Iterator[tuple[ModelInputs, int]]:
    """Yield the batches of the backward pass, with the number of examples in each."""
    inputs = select_gradient_inputs(prober.examples)
    if not _can_batch_gradients(prober, inputs):
        return ((item, 1) for item in inputs)
    head = cast("Any", prober.model).get_output_embeddings() if prober.kind == "words" else None
    token_bytes = estimate_gradient_bytes_per_token(
        prober.coverage.linears, 0 if head is None else head.out_features
    )
    return batch_token_sequences(inputs, max_bytes // token_bytes)


def _can_batch_gradients(prober: Prober, inputs: Sequence[ModelInputs]) -> bool:
    """Return whether batching leaves the scores unchanged, and its memory use is known.

    Each input row of a layer must belong to one example. That is not the case for projections
    of relative positions, as in DeBERTa, whose gradients would be summed over the batch.
    """
    if any(item.keys() != {INPUT_IDS_KEY} for item in inputs):
        return False
    trace_length = min(TRACE_SEQ_LEN, len(prober.examples.inputs[0][INPUT_IDS_KEY]))
    has_per_example_rows = prober.wiring.row_counts <= {1, trace_length}
    return has_per_example_rows and prober.has_compact_outputs and prober.device.type == "cpu"
