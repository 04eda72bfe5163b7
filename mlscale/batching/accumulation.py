"""Sample-weighted gradient accumulation, shared by `Batching` and `BatchingTrainer`.

After each micro-batch its gradient is moved from `.grad` into a buffer of at least float32
precision. `.grad` therefore holds one micro-batch at a time, whose weight and norm can be
determined after the backward pass.
"""

from __future__ import annotations

import math
import warnings
from typing import TYPE_CHECKING, NamedTuple

import torch

from mlscale.batching.noise import (
    MicroBatchGradientSums,
    NoiseEstimate,
    compute_squared_grad_norm,
    estimate_gradient_noise,
)
from mlscale.core.errors import UserError, WorkFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from torch import Tensor

    from mlscale.batching.ranks import GradientReducer

MAX_CONSECUTIVE_SKIPPED_STEPS = 30
"""A `GradScaler` skips several steps at the start of training to find its scale."""
FLOAT16_MAX = torch.finfo(torch.float16).max


class BatchGradient(NamedTuple):
    """Summary of a batch's reduced gradient in `.grad`, which is equal on all ranks.

    Attributes:
        samples: Number of samples on all ranks.
        num_micro_batches: Number of micro-batches on all ranks, including empty ones.
        norm: L2 norm of the gradient, without the loss scale.
        is_finite: Whether every element is finite.
        measured: Gradient noise estimate, or None if there is none.
        is_last: Whether all ranks passed `is_last`.
    """

    samples: float
    num_micro_batches: int
    norm: float
    is_finite: bool
    measured: NoiseEstimate | None
    is_last: bool


class GradientAccumulator:
    """Computes the gradient of the mean loss over a batch from its micro-batches.

    Args:
        ranks: The data-parallel ranks, or None for a single process.

    Attributes:
        num_micro_batches: Number of micro-batches added on this rank since the last reset.
    """

    def __init__(self, ranks: GradientReducer | None) -> None:
        self._ranks = ranks
        self.reset()

    def reset(self) -> None:
        """Discard the accumulated gradients."""
        self.num_micro_batches = 0
        self._sums: dict[Tensor, Tensor] = {}
        self._trainable: set[Tensor] = set()
        self._samples: list[float] = []
        self._squared_norms: list[tuple[Tensor, float]] = []

    @torch.no_grad()
    def add(
        self, params: Sequence[Tensor], samples: float, *, loss_scale: float, measure: bool
    ) -> None:
        """Move one micro-batch's gradient from `.grad` into the accumulator.

        Args:
            params: Trained parameters.
            samples: Number of terms that the micro-batch's loss is the mean of.
            loss_scale: Factor by which a `GradScaler` multiplied the loss.
            measure: Whether to record the norm for the gradient noise estimate.

        Raises:
            UserError: A parameter became trainable after the batch had started.
        """
        if self._ranks is not None:
            self._ranks.check_no_sync()
        grads = {param: grad for param in params if (grad := param.grad) is not None}
        trainable = {param for param in params if param.requires_grad or param in grads}
        if any(self._samples) and not trainable <= self._trainable:
            raise UserError(
                "a parameter was unfrozen or added to the optimizer in the middle of a batch",
                "call batching.finish() first, or wait until batching.step() returns True",
            )
        for param in self._trainable - trainable:  # frozen in the middle of the batch
            self._sums.pop(param, None)
        self._trainable = trainable
        self.num_micro_batches += 1
        self._samples.append(samples)
        weight = samples / loss_scale
        if measure and samples and grads:
            self._squared_norms.append((compute_squared_grad_norm(list(grads.values())), weight))
        self._accumulate(grads, weight)
        clear_gradients(grads)

    def _accumulate(self, grads: Mapping[Tensor, Tensor], weight: float) -> None:
        totals, terms = [], []
        for param, grad in grads.items():
            total = self._sums.get(param)
            if total is None:
                term = grad.to(torch.promote_types(grad.dtype, torch.float32))
                self._sums[param] = term * weight if weight else torch.zeros_like(term)
            elif not weight:  # the mean over no samples can have a NaN gradient
                continue
            elif total.is_sparse or grad.is_sparse:
                term = grad.to(total.dtype) * weight
                total = term + total if total.is_sparse else total + term
                self._sums[param] = total.coalesce() if total.is_sparse else total
            else:
                totals.append(total)
                terms.append(grad)
        if totals:
            torch._foreach_add_(totals, terms, alpha=weight)

    @torch.no_grad()
    def reduce(
        self,
        params: Sequence[Tensor],
        *,
        loss_scale: float,
        measure: bool,
        shared: Mapping[str, float],
        is_last: bool = False,
    ) -> BatchGradient:
        """Write the batch's gradient to `.grad` and reset. All ranks must call this together.

        Args:
            params: Trained parameters. One that no micro-batch used gets a `.grad` of None.
            loss_scale: Factor that a `GradScaler` will divide the gradient by.
            measure: Whether all micro-batches were added with `measure`.
            shared: Named values that must be equal on all ranks.
            is_last: Whether this rank has run out of data.
        """
        grads = {param: self._sums[param] for param in params if param in self._sums}
        totals = [
            sum(float(squared) * weight**2 for squared, weight in self._squared_norms),
            sum(self._samples),
            sum(samples**2 for samples in self._samples),
            self.num_micro_batches,
            not is_last,
        ]
        self.reset()
        if self._ranks is not None:
            totals = self._ranks.sum_scalars(totals, params, shared)
            self._ranks.sum_gradients(params, grads)
            self._ranks.broadcast_buffers()
        squared_parts, samples, squared_samples, num_micro_batches, num_active = totals

        squared_sum = float(compute_squared_grad_norm(list(grads.values())))
        if self._ranks is not None:  # rounding differences would make clipping differ by rank
            squared_sum = self._ranks.broadcast_scalar(squared_sum)
        norm = math.sqrt(squared_sum) / (samples or 1)
        clear_gradients(params)
        if grads:
            torch._foreach_div_(list(grads.values()), (samples or 1) / loss_scale)
        while grads:
            param, total = grads.popitem()
            dtype = getattr(param, "grad_dtype", None) or param.dtype
            param.grad = total.to(dtype)
        # A small norm proves that no element overflowed in any dtype.
        is_finite = norm * loss_scale < FLOAT16_MAX or has_finite_gradients(params)
        measured = None
        if measure and is_finite:
            norms = MicroBatchGradientSums(
                squared_parts, samples, squared_samples, samples, samples
            )
            measured = estimate_gradient_noise(norms, squared_sum)
        return BatchGradient(
            samples, int(num_micro_batches), norm, is_finite, measured, not num_active
        )


class SkippedStepCounter:
    """Counts consecutive steps that were skipped because of a non-finite gradient."""

    def __init__(self) -> None:
        self._count = 0

    def update(self, step: int, *, is_finite: bool, warn: bool) -> None:
        """Record whether an optimizer step was skipped, warning at the first consecutive skip.

        Raises:
            WorkFailed: Too many consecutive steps were skipped.
        """
        self._count = 0 if is_finite else self._count + 1
        if self._count == 1 and warn:
            warnings.warn(f"step {step}: skipped because the gradient is not finite", stacklevel=4)
        if self._count >= MAX_CONSECUTIVE_SKIPPED_STEPS:
            raise WorkFailed(
                f"step {step}: the gradient has not been finite for {self._count} steps",
                "lower the learning rate",
            )


def has_finite_gradients(params: Iterable[Tensor]) -> bool:
    """Return whether every element of every `.grad` is finite."""
    return all(
        bool((grad.coalesce().values() if grad.is_sparse else grad).isfinite().all())
        for param in params
        if (grad := param.grad) is not None
    )


def clear_gradients(params: Iterable[Tensor]) -> None:
    """Set every `.grad` to None."""
    for param in params:
        param.grad = None
