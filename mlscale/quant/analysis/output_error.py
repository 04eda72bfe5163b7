"""The quantization error of one output of a model, measured batch by batch.

Shape letters: R rows (positions); N positions; V vocabulary, classes or features; B examples; Q
object queries of a detector.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import NamedTuple, Protocol, TypeGuard, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.quant.analysis.detection import NO_OBJECT, find_objects
from mlscale.quant.analysis.forward import (
    ForwardOutput,
    LazyLogitsOutput,
    OutputKind,
    check_same_shape,
)
from mlscale.quant.analysis.rows import MAX_CHANGED_DECISIONS, OutputMetrics
from mlscale.quant.analysis.variation import VariationAccumulator
from mlscale.quant.calibration.examples import IGNORE_INDEX, INPUT_IDS_KEY, CalibrationBatch
from mlscale.quant.metrics.outputs import (
    SqnrAccumulator,
    cosine_per_position,
    kl_divergence_per_position,
    mean_confidence_interval,
    nll_per_position,
    perplexity_change,
    power_ratio_db,
    top1_agreement_per_position,
)
from mlscale.quant.metrics.tiled_logits import PositionMetrics, compare_logits

OUTPUT_METRIC_NAMES = (
    "kl", "kl_ci95", "top1", "perplexity", "unquantized_perplexity", "perplexity_change",
    "hidden_sqnr_db", "hidden_cosine", "score_error", "score_spread", "box_error",
    "variation_error", "quantization_error",
)  # fmt: skip
NEGLIGIBLE_KL = 0.005
"""Nats per position. It raises the perplexity of a calibrated model by about 0.5%."""
NEGLIGIBLE_RELATIVE_ERROR = 0.001
"""Squared error of hidden states or scores, relative to their energy or variance (30 dB)."""


def _make_shared_metrics(accumulator: VariationAccumulator) -> OutputMetrics:
    """Return the metrics that all kinds of output share, and None for the others."""
    metrics = cast("OutputMetrics", dict.fromkeys(OUTPUT_METRIC_NAMES))
    if variation := accumulator.summarize():
        metrics["variation_error"] = variation.error
        if variation.is_distribution:
            metrics["top1"] = 1 - variation.num_changed / variation.num_decisions
    return metrics


class ErrorEstimate(NamedTuple):
    """A scalar quantization error. A KL divergence has a 95% confidence interval over examples."""

    value: float
    ci95: tuple[float, float] | None = None


class ErrorAccumulator(Protocol):
    """Accumulates a scalar error between a quantized model and the unquantized model."""

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the unquantized and quantized outputs of one batch."""

    @property
    def quantization_error(self) -> float:
        """The scalar quantization error; 0 means identical outputs."""


class OutputComparison(ErrorAccumulator, Protocol):
    """An error accumulator that also reports every output metric."""

    variation: VariationAccumulator

    @property
    def negligible_error(self) -> float:
        """The scalar error below which an output is good enough."""

    def row(self) -> OutputMetrics:
        """Return all of `OUTPUT_METRIC_NAMES`, with None for metrics that do not apply."""

    def estimate_error(self, numbers: Container[int]) -> ErrorEstimate:
        """Return the scalar error on the examples with the given indices."""


def _list_row_numbers(batch: CalibrationBatch, output: ForwardOutput) -> list[int]:
    """Return the example of each row of an output. That of a custom module may have any layout."""
    num_rows = len(output.values)
    return [batch.numbers[row * len(batch.numbers) // num_rows] for row in range(num_rows)]


def _select(rows: Sequence[Tensor], numbers: Sequence[int], wanted: Container[int]) -> list[Tensor]:
    return [row for row, number in zip(rows, numbers, strict=True) if number in wanted]


class KLDivergenceAccumulator:
    """Accumulates the mean KL divergence of token or class predictions, in nats per position."""

    def __init__(self) -> None:
        self._kl: list[Tensor] = []

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the KL divergence of one batch."""
        check_same_shape(reference, quantized)
        if tiled := compare_in_tiles(batch, reference, [quantized]):
            self._kl.append(tiled[0].kl[1])
            return
        for index in range(len(reference.values)):
            self._kl.append(
                kl_divergence_per_position(
                    reference.get_example(index), quantized.get_example(index)
                )
            )

    @property
    def quantization_error(self) -> float:
        """Mean KL divergence in nats per position."""
        # Rounding can make a tiny mean negative. Clamping each position would bias it upward.
        return float(torch.cat(self._kl).double().mean().clamp_min(0.0))


class LogitsComparison(KLDivergenceAccumulator):
    """Compares logits by KL divergence, top-1 agreement, perplexity and bounding-box error."""

    def __init__(self) -> None:
        super().__init__()
        self.variation = VariationAccumulator()
        self._numbers: list[int] = []
        self._agrees: list[Tensor] = []
        self._reference_nll: list[Tensor] = []
        self._nll: list[Tensor] = []
        self._box_errors: list[Tensor] = []

    @property
    def negligible_error(self) -> float:
        """The KL divergence below which an output is good enough."""
        return NEGLIGIBLE_KL

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the logit metrics of one batch."""
        check_same_shape(reference, quantized)
        if tiled := compare_in_tiles(batch, reference, [quantized]):
            self.add_positions(batch, *tiled, 1)
            return
        self._numbers += _list_row_numbers(batch, reference)
        if reference.kind == "classes":
            self.variation.add(reference, quantized)
        for index in range(len(reference.values)):
            p_NV = reference.get_example(index)
            q_NV = quantized.get_example(index)
            self._kl.append(kl_divergence_per_position(p_NV, q_NV))
            if reference.boxes_BQ4 is None:
                self._agrees.append(top1_agreement_per_position(p_NV, q_NV))
            if reference.kind == "words":
                self._reference_nll.append(compute_example_nll(p_NV, batch, index))
                self._nll.append(compute_example_nll(q_NV, batch, index))
            del q_NV  # free it before the next example's logits are computed
        if reference.boxes_BQ4 is not None and quantized.boxes_BQ4 is not None:
            p_BQ, q_BQ = (find_objects(reference.values, x.values) for x in (reference, quantized))
            self._agrees.append((p_BQ == q_BQ)[(p_BQ != NO_OBJECT) | (q_BQ != NO_OBJECT)].cpu())
            if reference.boxes_BQ4.max() <= 1:  # others are in pixels of an unknown image size
                errors_BQ = (reference.boxes_BQ4 - quantized.boxes_BQ4).abs().mean(dim=2)
                self._box_errors.append(errors_BQ[p_BQ != NO_OBJECT].cpu())

    def add_positions(
        self, batch: CalibrationBatch, metrics: PositionMetrics, targets_BN: Tensor, index: int
    ) -> None:
        """Accumulate the metrics of model `index` on one batch, from `compare_logits`."""
        self._numbers += batch.numbers
        kl_KBN, top_KBN, nll_KBN = (values.view(-1, *targets_BN.shape) for values in metrics)
        for row, has_target_N in enumerate(targets_BN != IGNORE_INDEX):
            self._kl.append(kl_KBN[index, row])
            self._agrees.append(top_KBN[index, row] == top_KBN[0, row])
            self._reference_nll.append(nll_KBN[0, row, has_target_N])
            self._nll.append(nll_KBN[index, row, has_target_N])

    def estimate_error(self, numbers: Container[int]) -> ErrorEstimate:
        """Return the mean KL divergence on some of the examples, with its confidence interval."""
        kl = _select(self._kl, self._numbers, numbers)
        mean = float(torch.cat(kl).double().mean().clamp_min(0.0))
        return ErrorEstimate(mean, mean_confidence_interval(kl, log_scale=True))

    def row(self) -> OutputMetrics:
        """Return the logit metrics as a row of the `model` table."""
        agrees = torch.cat(self._agrees)  # a detector may have found no object
        metrics = _make_shared_metrics(self.variation)
        metrics |= {
            "kl": self.quantization_error,
            "kl_ci95": mean_confidence_interval(self._kl, log_scale=True),
            "top1": float(agrees.double().mean()) if len(agrees) else None,
            "quantization_error": self.quantization_error,
        }
        if sum(map(len, self._nll)):
            change = perplexity_change(self._reference_nll, self._nll)
            metrics["perplexity"] = float(torch.cat(self._nll).double().mean().exp())
            metrics["unquantized_perplexity"] = float(
                torch.cat(self._reference_nll).double().mean().exp()
            )
            metrics["perplexity_change"] = {"value": change.value, "ci95": change.ci95}
        if sum(map(len, self._box_errors)):
            metrics["box_error"] = float(torch.cat(self._box_errors).double().mean())
        return metrics


class HiddenStateComparison:
    """Compares the hidden states of headless models by relative squared error."""

    def __init__(self) -> None:
        self.variation = VariationAccumulator()
        self._sqnr = SqnrAccumulator()
        self._cosines: list[Tensor] = []
        self._scalars: list[Tensor] = []
        self._numbers: list[int] = []
        self._energies: list[Tensor] = []

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the SQNR and cosine similarity of one batch."""
        check_same_shape(reference, quantized)
        self.variation.add(reference, quantized)
        self._sqnr.add(reference.values, quantized.values)
        expected, actual = reference.vectors, quantized.vectors
        if expected.shape[1] == 1:
            self._scalars.append(torch.cat([expected, actual], dim=1).cpu())
        else:
            self._cosines.append(cosine_per_position(expected, actual))
        self._numbers += _list_row_numbers(batch, reference)
        parts = (quantized.values - reference.values, reference.values)
        self._energies += (
            torch.stack([x.flatten(1).square().sum(1) for x in parts], 1).cpu().unbind()
        )

    def estimate_error(self, numbers: Container[int]) -> ErrorEstimate:
        """Return the relative squared error on some of the examples."""
        return ErrorEstimate(_divide_sums(_select(self._energies, self._numbers, numbers)))

    @property
    def negligible_error(self) -> float:
        """The relative squared error below which an output is good enough."""
        return NEGLIGIBLE_RELATIVE_ERROR

    @property
    def quantization_error(self) -> float:
        """Squared error of the hidden states divided by their squared norm."""
        return self._sqnr.noise / (self._sqnr.signal or self._sqnr.noise or 1)

    def row(self) -> OutputMetrics:
        """Return the hidden-state metrics as a row of the `model` table."""
        return _make_shared_metrics(self.variation) | {
            "hidden_sqnr_db": power_ratio_db(1.0, self.quantization_error),
            "hidden_cosine": self._compute_mean_cosine() if self._sqnr.noise else 1.0,
            "quantization_error": self.quantization_error,
        }

    def _compute_mean_cosine(self) -> float:
        cosines = self._cosines
        if not cosines:  # a single value has only a sign, so all examples form one vector
            expected, actual = torch.cat(self._scalars).T.contiguous()
            cosines = [cosine_per_position(expected[None], actual[None])]
        return float(torch.cat(cosines).double().mean())


class ScoreComparison:
    """Compares regression or ranking scores by mean squared error."""

    def __init__(self) -> None:
        self.variation = VariationAccumulator()
        self._reference: list[Tensor] = []
        self._errors: list[Tensor] = []
        self._numbers: list[int] = []

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the score errors of one batch."""
        check_same_shape(reference, quantized)
        self.variation.add(reference, quantized)
        self._reference.append(reference.rows.cpu().double())
        errors_RV = quantized.rows.cpu().double() - self._reference[-1]
        self._errors += errors_RV.reshape(len(reference.values), -1).unbind()
        self._numbers += _list_row_numbers(batch, reference)

    def estimate_error(self, numbers: Container[int]) -> ErrorEstimate:
        """Return the mean squared error on some of the examples."""
        errors = torch.cat(_select(self._errors, self._numbers, numbers))
        return ErrorEstimate(float(errors.square().mean()))

    @property
    def quantization_error(self) -> float:
        """Mean squared error of the scores."""
        return float(torch.cat(self._errors).square().mean())

    @property
    def negligible_error(self) -> float:
        """The mean squared error below which an output is good enough."""
        return NEGLIGIBLE_RELATIVE_ERROR * (self._compute_spread() or 0.0) ** 2

    def _compute_spread(self) -> float | None:
        reference_RV = torch.cat(self._reference)
        return float(reference_RV.std(dim=0).mean()) if len(reference_RV) > 1 else None

    def row(self) -> OutputMetrics:
        """Return the score RMSE, and the scores' standard deviation as a scale for it."""
        return _make_shared_metrics(self.variation) | {
            "score_error": float(self.quantization_error**0.5),
            "score_spread": self._compute_spread(),
            "quantization_error": self.quantization_error,
        }


class LabelComparison(HiddenStateComparison):
    """Compares integers or booleans by the fraction that changes.

    That fraction grows with the amplitude of the noise, so the scalar error is its square. Integers
    can also be levels, like the pixels of an 8-bit image, of which half change by one step. The
    scalar error is therefore never worse than that of the same values as hidden states.
    """

    def __init__(self) -> None:
        super().__init__()
        self._counts: list[Tensor] = []

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Count the changed values of one batch."""
        super().add(batch, reference, quantized)
        is_changed = (reference.values != quantized.values).flatten(1).cpu()
        num_changed_B = is_changed.sum(1)
        sizes_B = torch.full_like(num_changed_B, is_changed.shape[1])
        self._counts += torch.stack([num_changed_B, sizes_B], 1).unbind()

    @property
    def negligible_error(self) -> float:
        """The square of the fraction of decisions that may change."""
        return MAX_CHANGED_DECISIONS**2

    def estimate_error(self, numbers: Container[int]) -> ErrorEstimate:
        """Return the scalar error on some of the examples."""
        as_levels = super().estimate_error(numbers).value / NEGLIGIBLE_RELATIVE_ERROR
        changed = _divide_sums(_select(self._counts, self._numbers, numbers))
        return ErrorEstimate(min(changed**2, as_levels * self.negligible_error))

    @property
    def quantization_error(self) -> float:
        """The scalar error on all examples."""
        return self.estimate_error(set(self._numbers)).value

    def row(self) -> OutputMetrics:
        """Return the fraction of unchanged values as the top-1 agreement."""
        metrics = cast("OutputMetrics", dict.fromkeys(OUTPUT_METRIC_NAMES))
        metrics["top1"] = 1 - _divide_sums(self._counts)
        metrics["quantization_error"] = self.quantization_error
        return metrics


def _divide_sums(pairs: Sequence[Tensor]) -> float:
    """Divide the summed errors by the summed totals. Any error of an all-zero output is 1."""
    error, total = torch.stack(list(pairs)).double().sum(0).tolist() if pairs else (0.0, 0.0)
    return float(error / (total or error or 1))


COMPARISONS: dict[OutputKind, Callable[[], OutputComparison]] = {
    "words": LogitsComparison,
    "classes": LogitsComparison,
    "hidden states": HiddenStateComparison,
    "scores": ScoreComparison,
    "labels": LabelComparison,
}


def can_tile_logits(head: object) -> TypeGuard[nn.Linear]:
    """Return whether the logits of an LM head can be computed from slices of its weight."""
    return type(head) is nn.Linear


@torch.inference_mode()
def compare_in_tiles(
    batch: CalibrationBatch, reference: ForwardOutput, outputs: Sequence[ForwardOutput]
) -> tuple[PositionMetrics, Tensor] | None:
    """Return the metrics of lazy logits and their targets (B, N), or None if tiles do not apply."""
    first = outputs[0]
    if not (isinstance(reference, LazyLogitsOutput) and isinstance(first, LazyLogitsOutput)):
        return None
    targets_BN = batch.targets_BN
    if targets_BN is None:
        targets_BN = F.pad(batch.inputs[INPUT_IDS_KEY][:, 1:], (0, 1), value=IGNORE_INDEX)
    if not can_tile_logits(first.head) or targets_BN.shape != first.values.shape[:2]:
        return None
    hidden_KRH = torch.stack([output.rows for output in (reference, *outputs)])
    metrics = compare_logits(
        first.head, hidden_KRH, targets_BN.flatten(), first.transform, reference.head
    )
    return (metrics, targets_BN) if bool(metrics.kl.isfinite().all()) else None


def compute_example_nll(logits_NV: Tensor, batch: CalibrationBatch, index: int) -> Tensor:
    """Compute one example's per-token negative log-likelihood, in nats.

    Uses the batch's targets if it has any, and next-token prediction otherwise.

    Args:
        logits_NV: (N, V) logits of the example.
        batch: Batch that contains the example.
        index: Index of the example in the batch.
    """
    if batch.targets_BN is None:
        return nll_per_position(logits_NV[:-1], batch.inputs[INPUT_IDS_KEY][index, 1:])
    targets_N = batch.targets_BN[index]
    has_target_N = targets_N != IGNORE_INDEX
    return nll_per_position(logits_NV[has_target_N], targets_N[has_target_N])
