"""End-to-end quantization error: measured batch by batch, or predicted per layer from gradients.

The prediction takes one backward pass. To second order, a small logit change dz causes a KL
divergence of dz F dz / 2, where F is the Fisher information of the predicted distribution. The
logits are projected onto a random vector with covariance F, and the gradient g of that projection
is taken at each linear layer's output. An output error e changes the projection by g . e, whose
mean square is dz F dz. A layer's sensitivity is therefore the sum of (g_t . e_t)^2 over tokens t,
where e_t is the scheme's actual error on that token. Errors of different tokens are assumed to be
independent. If a layer is called several times for one token, as with shared weights, its errors
are not independent, so g_t . e_t is summed over the calls before squaring.

The log-probability of tokens sampled from the model has gradients with the same covariance, but for
confident predictions that estimate is dominated by tokens that are rarely sampled.

Hidden states and scores are projected onto independent Gaussian noise instead, and the same sum
predicts their squared error: relative to the signal for hidden states, absolute for scores. Short
sequences are run one at a time, because the backward pass stores all activations.

Shape letters: R rows (positions); N positions; V vocabulary, classes or features; S sequences; O
output features.

Source: Kullback 1959, for the KL divergence as a quadratic form of the Fisher information.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, cast

import torch
from torch.nn import functional as F

from mlscale.quant.analysis.intercept import intercept_matmuls
from mlscale.quant.calibration.examples import IGNORE_INDEX, INPUT_IDS_KEY
from mlscale.quant.metrics.outputs import (
    SqnrAccumulator,
    kl_divergence_per_position,
    mean_confidence_interval,
    nll_per_position,
    perplexity_change,
    top1_agreement_per_position,
)
from mlscale.quant.schemes.registry import SCHEMES

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import Tensor, nn

    from mlscale.quant.analysis.forward import ForwardOutput, OutputKind
    from mlscale.quant.analysis.intercept import MatmulCall
    from mlscale.quant.analysis.rows import OutputMetrics
    from mlscale.quant.calibration.examples import CalibrationBatch, CalibrationData, ModelInputs
    from mlscale.quant.linears import Linear


OUTPUT_METRIC_NAMES = (
    "kl", "kl_ci95", "top1", "perplexity", "exact_perplexity", "perplexity_change",
    "hidden_sqnr_db", "hidden_cosine", "score_error", "score_spread", "box_error", "damage",
)  # fmt: skip


def _make_empty_metrics() -> OutputMetrics:
    return cast("OutputMetrics", dict.fromkeys(OUTPUT_METRIC_NAMES))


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

    def row(self) -> OutputMetrics:
        """Return all of `OUTPUT_METRIC_NAMES`, with None for metrics that do not apply."""


def make_output_comparison(kind: OutputKind) -> OutputComparison:
    """Create an accumulator of all error metrics for the given kind of model output."""
    return NON_LOGIT_COMPARISONS[kind]() if kind in NON_LOGIT_COMPARISONS else LogitsComparison()


def make_error_accumulator(kind: OutputKind) -> ErrorAccumulator:
    """Create an accumulator of only the scalar error for the given kind of model output."""
    return (
        NON_LOGIT_COMPARISONS[kind]()
        if kind in NON_LOGIT_COMPARISONS
        else KLDivergenceAccumulator()
    )


class KLDivergenceAccumulator:
    """Accumulates the mean KL divergence of token or class predictions, in nats per position."""

    def __init__(self) -> None:
        self._kl: list[Tensor] = []

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the KL divergence of one batch."""
        for index in range(len(reference.values)):
            self._kl.append(
                kl_divergence_per_position(
                    reference.get_example(index), quantized.get_example(index)
                )
            )

    @property
    def quantization_error(self) -> float:
        """Mean KL divergence in nats per position."""
        return float(torch.cat(self._kl).double().mean())


class LogitsComparison(KLDivergenceAccumulator):
    """Compares logits by KL divergence, top-1 agreement, perplexity and bounding-box error."""

    def __init__(self) -> None:
        super().__init__()
        self._agrees: list[Tensor] = []
        self._reference_nll: list[Tensor] = []
        self._nll: list[Tensor] = []
        self._box_errors: list[Tensor] = []

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the logit metrics of one batch."""
        for index in range(len(reference.values)):
            p_NV, q_NV = reference.get_example(index), quantized.get_example(index)
            self._kl.append(kl_divergence_per_position(p_NV, q_NV))
            self._agrees.append(top1_agreement_per_position(p_NV, q_NV))
            if reference.kind == "words":
                self._reference_nll.append(compute_example_nll(p_NV, batch, index))
                self._nll.append(compute_example_nll(q_NV, batch, index))
            del q_NV  # free it before the next example's logits are computed
        if reference.boxes_BQ4 is not None and quantized.boxes_BQ4 is not None:
            # The last class is "no object".
            is_object_BQ = reference.values.argmax(dim=2) < reference.values.shape[2] - 1
            errors_BQ = (reference.boxes_BQ4 - quantized.boxes_BQ4).abs().mean(dim=2)
            self._box_errors.append(errors_BQ[is_object_BQ])

    def row(self) -> OutputMetrics:
        """Return the logit metrics as a row of the `model` table."""
        metrics = _make_empty_metrics()
        metrics |= {
            "kl": self.quantization_error,
            "kl_ci95": mean_confidence_interval(self._kl, log_scale=True),
            "top1": float(torch.cat(self._agrees).double().mean()),
            "damage": self.quantization_error,
        }
        if sum(map(len, self._nll)):
            change = perplexity_change(self._reference_nll, self._nll)
            metrics["perplexity"] = float(torch.cat(self._nll).double().mean().exp())
            metrics["exact_perplexity"] = float(
                torch.cat(self._reference_nll).double().mean().exp()
            )
            metrics["perplexity_change"] = {"value": change.value, "ci95": change.ci95}
        if sum(map(len, self._box_errors)):
            metrics["box_error"] = float(torch.cat(self._box_errors).double().mean())
        return metrics


class HiddenStateComparison:
    """Compares the hidden states of headless models by relative squared error."""

    def __init__(self) -> None:
        self._sqnr = SqnrAccumulator()
        self._cosines: list[Tensor] = []

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the SQNR and cosine similarity of one batch."""
        self._sqnr.add(reference.values, quantized.values)
        self._cosines.append(F.cosine_similarity(reference.rows, quantized.rows, dim=1))

    @property
    def quantization_error(self) -> float:
        """Squared error of the hidden states divided by their squared norm."""
        return self._sqnr.noise / self._sqnr.signal

    def row(self) -> OutputMetrics:
        """Return the hidden-state metrics as a row of the `model` table."""
        return _make_empty_metrics() | {
            "hidden_sqnr_db": self._sqnr.db,
            "hidden_cosine": float(torch.cat(self._cosines).double().mean()),
            "damage": self.quantization_error,
        }


class ScoreComparison:
    """Compares regression or ranking scores by mean squared error."""

    def __init__(self) -> None:
        self._reference: list[Tensor] = []
        self._errors: list[Tensor] = []

    def add(
        self, batch: CalibrationBatch, reference: ForwardOutput, quantized: ForwardOutput
    ) -> None:
        """Accumulate the score errors of one batch."""
        self._reference.append(reference.rows.double())
        self._errors.append(quantized.rows.double() - reference.rows.double())

    @property
    def quantization_error(self) -> float:
        """Mean squared error of the scores."""
        return float(torch.cat(self._errors).square().mean())

    def row(self) -> OutputMetrics:
        """Return the score RMSE, and the scores' standard deviation as a scale for it."""
        reference_RV = torch.cat(self._reference)
        spread = reference_RV.std(dim=0).mean() if len(reference_RV) > 1 else None
        return _make_empty_metrics() | {
            "score_error": float(self.quantization_error**0.5),
            "score_spread": None if spread is None else float(spread),
            "damage": self.quantization_error,
        }


NON_LOGIT_COMPARISONS: dict[OutputKind, type[HiddenStateComparison | ScoreComparison]] = {
    "hidden states": HiddenStateComparison,
    "scores": ScoreComparison,
}
"""Comparison class for each kind of output that is not a distribution's logits."""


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


GRADIENT_RANKING_DESCRIPTION = "quantization error predicted from one backward pass"
MAX_GRADIENT_SEQ_LEN = 128
"""Sequence length to which text is truncated for the backward pass."""
GRADIENT_TOKEN_BUDGET = 512
"""Examples are added to the backward pass until they total this many positions."""


def select_gradient_inputs(examples: CalibrationData) -> list[ModelInputs]:
    """Return the truncated single-example batches (1, ...) used for the backward pass."""
    return examples.select_single_batches(MAX_GRADIENT_SEQ_LEN, GRADIENT_TOKEN_BUDGET)


class SensitivityEstimator:
    """Estimates each linear layer's sensitivity to quantization from gradients.

    Args:
        model: Model to differentiate. No parameter gradients are accumulated.
        linears: Linear layers of the model.
        forward: Runs the model on batched inputs (B, ...).
        scheme: Quantization scheme to evaluate; it must not need calibration.
        seed: Seed of the random projections.
    """

    def __init__(
        self,
        model: nn.Module,
        linears: Sequence[Linear],
        forward: Callable[[ModelInputs], ForwardOutput],
        *,
        scheme: str = "w8a8",
        seed: int = 0,
    ) -> None:
        self._model, self._linears, self._forward = model, linears, forward
        self._scheme = SCHEMES[scheme]
        self._rng = torch.Generator().manual_seed(seed)
        self._sums = {linear.name: 0.0 for linear in linears}
        self._changes: dict[tuple[str, int], Tensor] = {}
        self._scale = 0.0

    def add(self, inputs: ModelInputs) -> None:
        """Run the forward and backward pass on one example (1, ...)."""
        self._changes = {}
        trainable = [param for param in self._model.parameters() if param.requires_grad]
        for param in trainable:
            param.requires_grad_(False)
        try:
            with (
                torch.enable_grad(),
                intercept_matmuls(self._model, self._linears, self._register_error_hook),
            ):
                output = self._forward(inputs)
                self._project(output).backward()  # type: ignore[no-untyped-call]
        finally:
            for param in trainable:
                param.requires_grad_(True)
        for (name, _), changes_R in self._changes.items():
            self._sums[name] += float(changes_R.square().sum())

    def compute_scores(self) -> dict[str, float]:
        """Return the predicted end-to-end error of quantizing each layer on its own.

        Returns:
            Error by layer name: KL divergence in nats per position for logits, relative squared
            error for hidden states, or mean squared error for scores.
        """
        return {name: total / self._scale for name, total in self._sums.items()}

    def _project(self, output: ForwardOutput) -> Tensor:
        """Project the model output onto a random vector, giving a scalar to backpropagate."""
        values_RV = output.rows
        reference_RV = values_RV.detach()
        random_RV = torch.randn(reference_RV.shape, generator=self._rng)
        if output.kind == "hidden states":
            self._scale += float(reference_RV.square().sum())
        elif output.kind == "scores":
            self._scale += reference_RV.numel()
        else:
            self._scale += 2 * len(reference_RV)
            random_RV = sample_fisher_noise(reference_RV, random_RV)
        return (values_RV * random_RV).sum()

    def _register_error_hook(self, product: MatmulCall) -> Tensor:
        y = product.exact()
        if not len(product.rows):
            return y
        name = product.linear.name
        with torch.no_grad():
            quantized = self._scheme.prepare(product.linear.weight, None)
            error = product.shaped(quantized.output(product.rows)) - y

        def accumulate(gradient: Tensor) -> None:
            changes_R = (gradient * error).flatten(0, -2).sum(dim=1)
            key = (name, len(changes_R))
            previous_R = self._changes.get(key)
            self._changes[key] = changes_R if previous_R is None else previous_R + changes_R

        if not y.requires_grad:  # first layer: nothing upstream requires gradients
            y = y.requires_grad_(True).clone()  # an in-place activation may not modify a leaf
        y.register_hook(accumulate)  # type: ignore[no-untyped-call]
        return y


def sample_fisher_noise(logits_RV: Tensor, random_RV: Tensor) -> Tensor:
    """Transform white noise (R, V) to have covariance diag(p) - p p^T in each row.

    Args:
        logits_RV: (R, V) logits of the probabilities p.
        random_RV: (R, V) independent noise with mean 0 and variance 1.
    """
    p_RV = logits_RV.softmax(dim=1)
    noise_RV = p_RV.sqrt().mul_(random_RV)
    return noise_RV.sub_(p_RV.mul_(noise_RV.sum(dim=1, keepdim=True)))
