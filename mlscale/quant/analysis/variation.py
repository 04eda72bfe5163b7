"""Compare a quantized model's error with how much its outputs differ between examples.

An error can be tiny relative to the outputs' magnitude and still destroy a model. A regressor that
predicts 288 +- 3 kelvin has an SQNR of 40 dB even if it returns the mean for every input.

Shape letters: B examples; N positions; R rows of all examples; V classes or features, and C of
those in a tile.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.equivalence import MASKED_LOGIT_MAGNITUDE

MAX_PREDICTION_WIDTH = 64
"""Wider outputs that are not a distribution are read as embeddings, and narrower as predictions."""
MIN_RELATIVE_STD = 1e-3
"""Outputs hardly vary if their standard deviation is below this fraction of their magnitude."""
MIN_PROBABILITY_STD = 0.01
"""The same for outputs within [0, 1], such as those of a saturated sigmoid."""
DISTRIBUTION_TOLERANCE = 1e-3
MAX_EXAMPLE_VALUES = 1 << 18
"""Of a larger output, such as the logits of a custom language model, some positions are skipped."""
MIN_FLOAT32_NUMEL = 1 << 14
FLOAT32_RANGE = (1e-6, 1e12)
"""A large batch is summed in float32 if its largest magnitude is in this range. Otherwise its
squares could underflow or overflow. The running sums are always in float64."""
MAX_SHAPES = 8
"""With more sequence lengths than this, positions are pooled."""
TILE_NUMEL = 1 << 16
MIN_TILE_WIDTH = 256
"""Wide outputs are processed in tiles of their features, which stay in the processor's cache."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputVariation:
    """The quantization error in terms of what a model's user relies on.

    Args:
        num_examples: Size of the outputs' first dimension, summed over the batches.
        num_rows: Number of positions in all examples, including the skipped ones.
        width: Number of values per position.
        error: RMSE divided by the standard deviation between examples; None if that is zero. For a
            regressor with several outputs, the largest of their ratios.
        num_decisions: Number of top classes, or of thresholded scores. An embedding has none.
        num_changed: Number of decisions that quantization changes.
        is_distribution: Whether the outputs are logits, log-probabilities or probabilities.
        is_embedding: Whether they are wide, and neither a distribution nor declared as scores.
        hardly_varies: Whether all examples get the same class, or nearly the same values.
    """

    num_examples: int
    num_rows: int
    width: int
    error: float | None
    num_decisions: int
    num_changed: int
    is_distribution: bool
    is_embedding: bool
    hardly_varies: bool


class _Moments:
    """Running sums of reference values and of squared errors, in the shape of `origin`."""

    def __init__(self, origin: Tensor) -> None:
        self.count = 0
        self._origin = origin.clone()  # subtracting it avoids cancellation under a large mean
        self._sums = torch.zeros_like(origin, dtype=torch.float64)
        self._squares = torch.zeros_like(self._sums)
        self._errors = torch.zeros_like(self._sums)

    def add(self, features: slice, reference: Tensor, squared_errors: Tensor) -> None:
        """Add a tile (..., C) of a batch. The first tile also counts the batch."""
        origin = self._origin[..., features]
        shifted = (reference - origin).reshape(-1, *origin.shape)
        if not features.start:
            self.count += len(shifted)
        self._sums[..., features].add_(shifted.sum(dim=0))
        self._squares[..., features].add_(shifted.square_().sum(dim=0))
        self._errors[..., features].add_(squared_errors.reshape(shifted.shape).sum(dim=0))

    def sum_by_feature(self) -> Tensor:
        """Return the sums (3, V) of squared deviations, of squared errors and of ones.

        The latter two are scaled to the degrees of freedom of the first.
        """
        deviations = (self._squares - self._sums.square() / self.count).clamp_min(0)
        errors = self._errors * (self.count - 1) / self.count
        parts = torch.stack([deviations, errors, torch.full_like(errors, self.count - 1)])
        return parts.reshape(3, -1, parts.shape[-1]).sum(dim=1)


class VariationAccumulator:
    """Accumulates an `OutputVariation` for any output other than vocabulary logits."""

    def __init__(self) -> None:
        self._by_shape: dict[torch.Size, _Moments] = {}
        self._by_width: dict[int, _Moments] = {}
        self._num_examples = 0
        self._num_rows = 0
        self._are_scores = False
        self._are_logits = False
        self._are_probabilities = False
        self._low = math.inf
        self._high = -math.inf
        self._energy = 0.0
        self._num_values = 0
        self._rectified: set[int] = set()
        self._classes: set[int] = set()
        self._num_changed_classes = 0
        self._num_crossings = {0.0: 0, 0.5: 0}

    def add(self, reference: ForwardOutput, quantized: ForwardOutput) -> None:
        """Accumulate the unquantized and quantized outputs of one batch."""
        self._num_examples += len(reference.values)
        self._num_rows += reference.values.shape[:-1].numel()
        p, q = (_sample_positions(output.values) for output in (reference, quantized))
        low, high = float(p.amin()), float(p.amax())
        largest = max(-low, high, float(q.amax()), -float(q.amin()))
        is_large = p.numel() >= MIN_FLOAT32_NUMEL
        if not (is_large and FLOAT32_RANGE[0] <= max(-low, high) and largest <= FLOAT32_RANGE[1]):
            p, q = p.double(), q.double()
        if not self._by_shape:
            self._are_scores = reference.kind == "scores"
            self._are_logits = reference.kind == "classes" or is_distribution(p.double().exp())
            self._are_probabilities = not self._are_logits and is_distribution(p.double())
        self._add_decisions(p.flatten(0, -2), q.flatten(0, -2))
        p_offset = q_offset = p.new_zeros(*p.shape[:-1], 1)
        if self._are_logits:  # a softmax ignores their mean
            means = p.mean(dim=-1, keepdim=True), q.mean(dim=-1, keepdim=True)
            if low > -MASKED_LOGIT_MAGNITUDE and not means[1].isnan().any():
                p_offset, q_offset = means
            else:
                p, q = _center_masked_logits(p, q)
        self._add_moments(p, q, p_offset, q_offset)
        self._low = min(self._low, low)  # not used for logits, which have been centered
        self._high = max(self._high, high)
        self._num_values += p.numel()

    def _add_moments(self, p: Tensor, q: Tensor, p_offset: Tensor, q_offset: Tensor) -> None:
        """Accumulate outputs (B, ..., V) minus their offsets (B, ..., 1)."""
        shape = p.shape[1:]
        width = p.shape[-1]
        first_example = p[0] - p_offset[0]
        if width not in self._by_width:
            self._by_width[width] = _Moments(first_example.reshape(-1, width)[0])
        groups = [self._by_width[width]]
        if len(self._by_shape) <= MAX_SHAPES:
            if shape not in self._by_shape:
                self._by_shape[shape] = _Moments(first_example)
            groups.append(self._by_shape[shape])
        tile_width = max(MIN_TILE_WIDTH, TILE_NUMEL * width // p.numel())
        for start in range(0, width, tile_width):
            features = slice(start, start + tile_width)
            reference = p[..., features] - p_offset
            squared_errors = (q[..., features] - q_offset).sub_(reference).square_()
            for moments in groups:
                moments.add(features, reference, squared_errors)
            self._energy += float(reference.square_().sum())

    def _add_decisions(self, p_RV: Tensor, q_RV: Tensor) -> None:
        classes_R = p_RV.numpy().argmax(axis=1)  # several times faster than in torch
        self._classes.update(classes_R.tolist())
        self._num_changed_classes += int((classes_R != q_RV.numpy().argmax(axis=1)).sum())
        if self._are_logits or self._are_probabilities:
            return
        if p_RV.shape[1] > MAX_PREDICTION_WIDTH and not self._are_scores:
            return  # an embedding
        for threshold in self._num_crossings:
            self._num_crossings[threshold] += int(((p_RV > threshold) != (q_RV > threshold)).sum())
        self._rectified.update((p_RV == 0).any(dim=0).nonzero().flatten().tolist())

    def summarize(self) -> OutputVariation | None:
        """Return the statistics of all batches, or None if there was none."""
        if not self._by_shape:
            return None
        # Sequences of different lengths cannot be compared by position, so positions are pooled.
        are_shapes_shared = len(self._by_shape) <= min(MAX_SHAPES, self._num_examples // 2)
        groups = self._by_shape.values() if are_shapes_shared else self._by_width.values()
        sums = [moments.sum_by_feature() for moments in groups]
        deviation, error, count = torch.cat(sums, dim=1).sum(dim=1).tolist()

        is_distribution = self._are_logits or self._are_probabilities
        is_narrow = max(self._by_width) <= MAX_PREDICTION_WIDTH
        is_embedding = not (is_distribution or is_narrow or self._are_scores)
        is_unit_range = not self._are_logits and 0 <= self._low <= self._high <= 1
        ratio = error / deviation if deviation > 0 else None
        has_separate_scales = not (is_distribution or is_embedding or is_unit_range)
        if ratio is not None and has_separate_scales and len(self._by_width) == 1:
            ratio = max(ratio, self._find_worst_ratio(torch.stack(sums).sum(dim=0)))

        std = math.sqrt(deviation / max(count, 1))
        hardly_varies = std <= MIN_RELATIVE_STD * math.sqrt(self._energy / self._num_values)
        if is_distribution:
            hardly_varies |= len(self._classes) == 1
        elif is_unit_range and not is_embedding:
            hardly_varies |= std < MIN_PROBABILITY_STD

        # Without a declared type, a few outputs may be class scores or independent logits.
        decisions = [(0, 0)]
        if is_distribution or not (is_embedding or self._are_scores):
            num_rows = sum(moments.count for moments in self._by_width.values())
            decisions.append((self._num_changed_classes, num_rows))
        if not (is_distribution or is_embedding):
            decisions.append((self._num_crossings[0.5 if is_unit_range else 0.0], self._num_values))
        num_changed, num_decisions = max(reversed(decisions), key=lambda x: x[0] / max(x[1], 1))
        return OutputVariation(
            num_examples=self._num_examples,
            num_rows=self._num_rows,
            width=max(self._by_width),
            error=None if ratio is None else math.sqrt(ratio),
            num_decisions=num_decisions,
            num_changed=num_changed,
            is_distribution=is_distribution,
            is_embedding=is_embedding,
            hardly_varies=hardly_varies,
        )

    def _find_worst_ratio(self, sums_3V: Tensor) -> float:
        """Return the highest relative error of an output, so that a large one cannot hide it.

        An output that reaches exactly 0 follows a ReLU, and may be almost never active.
        """
        deviations_V, errors_V, _ = sums_3V
        is_judged_V = deviations_V > 0
        is_judged_V[sorted(self._rectified)] = False
        return max((errors_V / deviations_V)[is_judged_V].tolist(), default=0.0)


def _sample_positions(values: Tensor) -> Tensor:
    """Return (B, V) or evenly spaced positions of (B, N, V), on the CPU."""
    if values.dim() > 2:
        values = values[:, :: math.ceil(values[0].numel() / MAX_EXAMPLE_VALUES)]
    return values.detach().cpu().to(torch.promote_types(values.dtype, torch.float32))


def is_distribution(values: Tensor) -> bool:
    """Return whether the last axis holds the probabilities of mutually exclusive classes."""
    if values.shape[-1] == 1 or not (values >= 0).all():
        return False
    return bool(((values.sum(dim=-1) - 1).abs() <= DISTRIBUTION_TOLERANCE).all())


def _center_masked_logits(reference: Tensor, quantized: Tensor) -> tuple[Tensor, Tensor]:
    """Remove the offset that a softmax ignores, and zero the logits of masked classes."""
    is_masked = reference <= -MASKED_LOGIT_MAGNITUDE
    centered = []
    for logits in (reference, quantized):
        mean = logits.masked_fill(is_masked, math.nan).nanmean(dim=-1, keepdim=True)
        centered.append((logits - mean).masked_fill_(is_masked, 0))
    return centered[0], centered[1]
