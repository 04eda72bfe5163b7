"""Savings in the passes over the calibration data: bfloat16 matmuls, and sums that passes share.

An export with a target needs the Hessians of the first tokens to rank the types, and those of all
tokens to encode, once for each round of `--target-kl`. Each pass continues the sums of the previous
one if they fit in memory. The additions are the same either way, and so is the file.

On a CPU with AVX-512 BF16 that uses oneDNN's kernels, the Hessians are computed with bfloat16
matmuls and summed in float32. The model must have no experts and no narrow layer, and bfloat16 must
barely change its output. The gradients and the measured errors still use `--dtype`.

Shape letters: I input features.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.resources.devices import detect_cpu_features
from mlscale.core.resources.float32_kernels import ONEDNN_KERNELS, get_float32_kernels
from mlscale.quant.analysis.model_error import make_error_accumulator
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import INPUT_IDS_KEY, CalibrationBatch, to_truncated_batch
from mlscale.quant.planning.workload import FLOAT32_BYTES
from mlscale.quant.streaming.offload import ActivationStore, load_activations
from mlscale.quant.structure.linears import is_expert

MAX_SHARED_SUM_BYTES = 2**31
MAX_FLOAT32_WIDTH = 256
"""A model whose narrowest linear layer has at most this many inputs gains little from bfloat16."""
MAX_BFLOAT16_SHAPES = 8
"""oneDNN compiles kernels for each number of tokens, which also varies between experts."""
BFLOAT16_TEST_TOKENS = 128
MAX_BFLOAT16_KL = 0.01
"""KL divergence from float32, in nats, up to which a model is calibrated in bfloat16."""


def can_calibrate_in_bfloat16(prober: Prober) -> bool:
    """Return whether bfloat16 speeds up the Hessians, and barely changes the model's output.

    This follows the run's float32 kernels, so a resumed run keeps the choice.
    """
    linears = prober.coverage.linears
    sizes = {batch.inputs[INPUT_IDS_KEY].numel() for batch in prober.list_batches()}
    return (
        prober.device.type == "cpu"
        and get_float32_kernels() == ONEDNN_KERNELS
        and bool(detect_cpu_features("bfloat16"))
        and min(linear.weight.shape[1] for linear in linears) > MAX_FLOAT32_WIDTH
        and len(sizes) <= MAX_BFLOAT16_SHAPES
        and not any(map(is_expert, linears))
        and _measure_bfloat16_kl(prober) <= MAX_BFLOAT16_KL
    )


@torch.inference_mode()
def _measure_bfloat16_kl(prober: Prober) -> float:
    inputs = to_truncated_batch(prober.examples.inputs[0], BFLOAT16_TEST_TOKENS)
    reference = prober.lazy_logits_forward(inputs)
    try:
        with torch.autocast("cpu", torch.bfloat16, cache_enabled=False):
            output = prober.lazy_logits_forward(inputs)
    except UserError:  # The model does not support autocast.
        return torch.inf
    if not bool(output.values.isfinite().all()):
        return torch.inf
    kl = make_error_accumulator(reference.kind)
    kl.add(CalibrationBatch((0,), inputs), reference, output)
    return kl.quantization_error


class SharedSums:
    """The sums of x x^T that the last pass has left for the next one.

    Args:
        prober: Holds the model and the spare memory.
        has_next_pass: Whether the current pass should leave its sums.
    """

    def __init__(self, prober: Prober, *, has_next_pass: bool = True) -> None:
        self._store = ActivationStore(prober.memory)
        self._batch_numbers: list[tuple[int, ...]] = []
        self._earlier: dict[str, Any] = {}
        self._current: dict[str, Any] = {}
        self.has_next_pass = has_next_pass
        followers = {name for group in prober.wiring.groups() for name in group[1:]}
        num_bytes = sum(
            FLOAT32_BYTES * linear.weight.shape[1] ** 2
            for linear in prober.coverage.linears
            if linear.name not in followers
        )
        max_bytes = min(MAX_SHARED_SUM_BYTES, prober.memory.activation_bytes // 2)
        # An expert also needs a sample of its layer's tokens, which depends on their total number.
        has_experts = any(map(is_expert, prober.coverage.linears))
        self._is_enabled = num_bytes <= max_bytes and not has_experts

    def begin_pass(
        self, names: Collection[str], batches: Sequence[CalibrationBatch]
    ) -> Sequence[CalibrationBatch]:
        """Return the batches that remain to be added to the sums of the named weights."""
        numbers = [batch.numbers for batch in batches]
        num_finished = len(self._batch_numbers)
        is_continued = numbers[:num_finished] == self._batch_numbers
        is_reusable = is_continued and all(name in self._current for name in names)
        self._earlier = {name: self._current[name] for name in names} if is_reusable else {}
        self._current = {}
        self._batch_numbers = numbers
        return batches[num_finished:] if is_reusable else batches

    def pop(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return the earlier sums (I, I) of some weights. Layers with one input share a tensor."""
        saved = {name: self._earlier.pop(name) for name in names if name in self._earlier}
        distinct = {id(item): item for item in saved.values()}
        sums = {key: load_activations(item) for key, item in distinct.items()}
        return {name: sums[id(item)] for name, item in saved.items()}

    def keep(self, sums: Mapping[str, Tensor]) -> None:
        """Copy the finished sums (I, I) of some weights for the next pass, if there is room."""
        if self._is_enabled and self.has_next_pass:
            distinct = {id(sum_II): sum_II for sum_II in sums.values()}
            saved = {key: self._store.save(sum_II) for key, sum_II in distinct.items()}
            self._current |= {name: saved[id(sum_II)] for name, sum_II in sums.items()}
