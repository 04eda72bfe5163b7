"""Tests for measured error against closed forms, and predicted against measured error.

Shape letters: B sequences; N positions; V vocabulary; I features.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.core.statistics.comparison import spearman_correlation
from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.analysis.forward import ForwardOutput, make_forward
from mlscale.quant.analysis.gradients import estimate_sensitivity
from mlscale.quant.analysis.intercept import intercept_matmuls
from mlscale.quant.analysis.model_error import ModelComparison
from mlscale.quant.analysis.output_error import OUTPUT_METRIC_NAMES
from mlscale.quant.analysis.outputs import QuantizingHandler
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.sensitivity import (
    SensitivityEstimator,
    sample_fisher_noise,
    select_gradient_inputs,
)
from mlscale.quant.calibration.examples import IGNORE_INDEX, CalibrationBatch, CalibrationData
from mlscale.quant.metrics.outputs import kl_divergence_per_position, mean_confidence_interval
from mlscale.quant.schemes.quantizers import fake_quantize_rows
from mlscale.quant.structure.linears import find_linears


def make_batch(ids: list[list[int]], targets: list[list[int]] | None = None) -> CalibrationBatch:
    return CalibrationBatch(
        tuple(range(len(ids))),
        {"input_ids": torch.tensor(ids)},
        None if targets is None else torch.tensor(targets),
    )


def make_logits_output(*probabilities: list[list[float]]) -> ForwardOutput:
    return ForwardOutput("words", torch.tensor(probabilities).log())


REFERENCE_OUTPUT = make_logits_output([[0.5, 0.5], [0.2, 0.8], [0.9, 0.1]])
QUANTIZED_OUTPUT = make_logits_output([[0.25, 0.75], [0.6, 0.4], [0.9, 0.1]])
EXPECTED_KL = [
    0.5 * math.log(0.5 / 0.25) + 0.5 * math.log(0.5 / 0.75),
    0.2 * math.log(0.2 / 0.6) + 0.8 * math.log(0.8 / 0.4),
    0.0,
]


def test_logits_comparison_computes_next_token_metrics() -> None:
    comparison = ModelComparison("words")
    comparison.add(make_batch([[0, 1, 0]]), REFERENCE_OUTPUT, QUANTIZED_OUTPUT)
    row = comparison.row()
    assert tuple(row) == OUTPUT_METRIC_NAMES
    assert row["kl"] == row["quantization_error"] == pytest.approx(sum(EXPECTED_KL) / 3, rel=1e-5)
    # The reference is tied at the first position, so argmax picks the first token.
    assert row["top1"] == pytest.approx(1 / 3)
    reference, quantized = -math.log(0.5) - math.log(0.2), -math.log(0.75) - math.log(0.6)
    assert row["unquantized_perplexity"] == pytest.approx(math.exp(reference / 2), rel=1e-5)
    assert row["perplexity"] == pytest.approx(math.exp(quantized / 2), rel=1e-5)
    change = math.exp((quantized - reference) / 2) - 1
    assert row["perplexity_change"]["value"] == pytest.approx(change, rel=1e-5)
    assert row["hidden_sqnr_db"] is None


def test_logits_comparison_uses_masked_targets_for_perplexity() -> None:
    comparison = ModelComparison("words")
    targets = [[IGNORE_INDEX, 1, IGNORE_INDEX]]
    comparison.add(make_batch([[0, 0, 0]], targets), REFERENCE_OUTPUT, QUANTIZED_OUTPUT)
    row = comparison.row()
    assert row["unquantized_perplexity"] == pytest.approx(1 / 0.8, rel=1e-5)
    assert row["perplexity"] == pytest.approx(1 / 0.4, rel=1e-5)


def test_logits_comparison_has_no_perplexity_without_targets() -> None:
    comparison = ModelComparison("words")
    comparison.add(
        make_batch([[0, 0, 0]], [[IGNORE_INDEX] * 3]), REFERENCE_OUTPUT, QUANTIZED_OUTPUT
    )
    row = comparison.row()
    assert row["kl"] == pytest.approx(sum(EXPECTED_KL) / 3, rel=1e-5)
    assert row["perplexity_change"] is None


def test_logits_comparison_averages_class_kl_per_example() -> None:
    comparison = ModelComparison("classes")
    reference, quantized = (
        ForwardOutput("classes", output.values[0, :2])
        for output in (REFERENCE_OUTPUT, QUANTIZED_OUTPUT)
    )
    comparison.add(make_batch([[0, 0, 0], [1, 1, 1]]), reference, quantized)
    row = comparison.row()
    assert row["kl"] == pytest.approx(sum(EXPECTED_KL[:2]) / 2, rel=1e-5)
    assert row["perplexity_change"] is None


def test_hidden_state_comparison_computes_sqnr_and_cosine() -> None:
    comparison = ModelComparison("hidden states")
    reference = ForwardOutput("hidden states", torch.tensor([[[3.0, 4.0], [1.0, 0.0]]]))
    quantized = ForwardOutput("hidden states", torch.tensor([[[3.0, 4.0], [0.0, 1.0]]]))
    comparison.add(make_batch([[0, 0]]), reference, quantized)
    row = comparison.row()
    assert row["quantization_error"] == pytest.approx(2 / 26)
    assert row["hidden_sqnr_db"] == pytest.approx(10 * math.log10(13))
    assert row["hidden_cosine"] == pytest.approx(0.5)
    assert row["kl"] is None


def test_score_comparison_computes_rmse_in_score_units() -> None:
    comparison = ModelComparison("scores")
    for reference, quantized in ((1.0, 4.0), (3.0, -1.0)):  # off by 3 and by 4
        outputs = (
            ForwardOutput("scores", torch.tensor([[score]])) for score in (reference, quantized)
        )
        comparison.add(make_batch([[0, 0]]), *outputs)
    row = comparison.row()
    assert row["quantization_error"] == pytest.approx(25 / 2)
    assert row["score_error"] == pytest.approx(math.sqrt(25 / 2))
    assert row["score_spread"] == pytest.approx(math.sqrt(2))
    assert row["kl"] is None


def test_logits_comparison_is_independent_of_batching() -> None:
    at_once, by_one = ModelComparison("words"), ModelComparison("words")
    both = make_logits_output([[0.5, 0.5], [0.2, 0.8]], [[0.9, 0.1], [0.6, 0.4]])
    other = make_logits_output([[0.4, 0.6], [0.3, 0.7]], [[0.8, 0.2], [0.5, 0.5]])
    ids = [[0, 1], [1, 1]]
    at_once.add(make_batch(ids), both, other)
    for index in range(2):
        parts = (
            ForwardOutput("words", output.values[index : index + 1]) for output in (both, other)
        )
        by_one.add(make_batch([ids[index]]), *parts)
    assert at_once.row() == by_one.row()


def test_mean_interval_contains_mean_and_needs_three_sequences() -> None:
    torch.manual_seed(0)
    values = [torch.rand(length) for length in (5, 7, 9, 4, 30)]
    interval = mean_confidence_interval(values)
    assert interval is not None
    low, high = interval
    assert low < float(torch.cat(values).mean()) < high
    assert mean_confidence_interval(values[:2]) is None
    assert mean_confidence_interval([*values, torch.tensor([float("nan")])]) is None


MakeModel = Callable[[str], nn.Module]
MakeSequences = Callable[..., CalibrationData]


class SingleLinearModel(nn.Module):
    """An embedding table followed by one linear layer."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.table = nn.Embedding(4096, 12)
        self.matrix = nn.Linear(12, 6)
        self.kind = kind

    def forward(self, input_ids: Tensor) -> Any:
        return SimpleNamespace(**{self.kind: self.matrix(self.table(input_ids))})


def predict_sensitivity(model: nn.Module, ids_BN: Tensor, *, seed: int = 0) -> dict[str, float]:
    sensitivity = SensitivityEstimator(
        model, find_linears(model).linears, make_forward(model), seed=seed
    )
    for ids_N in ids_BN:
        sensitivity.add({"input_ids": ids_N[None]})
    return sensitivity.compute_scores()


def compute_reference_and_quantized(
    model: SingleLinearModel, ids_BN: Tensor
) -> tuple[Tensor, Tensor]:
    x_RI, weight = model.table(ids_BN).flatten(0, 1), model.matrix.weight
    return (
        nn.functional.linear(x_RI, weight, model.matrix.bias),
        nn.functional.linear(
            fake_quantize_rows(x_RI), fake_quantize_rows(weight), model.matrix.bias
        ),
    )


def test_predicted_sensitivity_matches_kl_to_second_order() -> None:
    torch.manual_seed(0)
    model = SingleLinearModel("logits")
    ids_BN = torch.arange(4096).view(2, 2048)
    with torch.no_grad():
        divergence = float(
            kl_divergence_per_position(*compute_reference_and_quantized(model, ids_BN)).mean()
        )
    # The mean of 4,096 chi-squared variables with one degree of freedom is within about 10%.
    assert predict_sensitivity(model, ids_BN)["matrix"] == pytest.approx(divergence, rel=0.1)


def test_predicted_sensitivity_matches_kl_for_confident_model() -> None:
    torch.manual_seed(0)
    model = SingleLinearModel("logits")
    model.matrix.bias.data[2] = 7.0
    ids_BN = torch.arange(4096).view(2, 2048)
    with torch.no_grad():
        reference, quantized = compute_reference_and_quantized(model, ids_BN)
        assert reference.softmax(dim=1)[:, 2].mean() > 0.98
        divergence = float(
            kl_divergence_per_position(reference.double(), quantized.double()).mean()
        )
    assert predict_sensitivity(model, ids_BN)["matrix"] == pytest.approx(divergence, rel=0.2)


def test_fisher_noise_has_fisher_information_as_covariance() -> None:
    torch.manual_seed(0)
    logits_V = torch.randn(5)
    drawn_RV = sample_fisher_noise(logits_V.expand(200_000, 5), torch.randn(200_000, 5))
    p_V = logits_V.softmax(dim=0)
    torch.testing.assert_close(
        drawn_RV.T @ drawn_RV / len(drawn_RV), p_V.diag() - p_V.outer(p_V), rtol=0, atol=3e-3
    )
    assert float(drawn_RV.sum(dim=1).abs().max()) < 1e-5


def test_predicted_sensitivity_matches_hidden_state_error() -> None:
    torch.manual_seed(0)
    model = SingleLinearModel("last_hidden_state")
    ids_BN = torch.arange(4096).view(2, 2048)
    with torch.no_grad():
        reference, quantized = compute_reference_and_quantized(model, ids_BN)
        error = float((quantized - reference).square().sum() / reference.square().sum())
    assert predict_sensitivity(model, ids_BN)["matrix"] == pytest.approx(error, rel=0.1)


def test_predicted_sensitivity_matches_score_error() -> None:
    torch.manual_seed(0)
    model = SingleLinearModel("logits")
    model.matrix = nn.Linear(12, 1)
    ids_BN = torch.arange(4096).view(2, 2048)
    with torch.no_grad():
        reference, quantized = compute_reference_and_quantized(model, ids_BN)
    error = float((quantized - reference).square().mean())
    assert predict_sensitivity(model, ids_BN)["matrix"] == pytest.approx(error, rel=0.1)


@pytest.mark.parametrize("name", ["llama", "gpt2", "bert", "bert for classes", "albert"])
def test_sensitivity_estimator_leaves_parameters_unchanged(
    make_model: MakeModel, name: str
) -> None:
    model = make_model(name)
    frozen = next(model.parameters())
    frozen.requires_grad_(False)
    scores = predict_sensitivity(model, torch.arange(24).view(2, 12))
    assert all(value >= 0 for value in scores.values())
    assert [param.requires_grad for param in model.parameters()].count(False) == 1
    assert not any(param.grad is not None for param in model.parameters())


def test_predicted_sensitivity_is_deterministic_for_a_seed(make_model: MakeModel) -> None:
    model, ids_BN = make_model("llama"), torch.arange(24).view(2, 12)
    assert predict_sensitivity(model, ids_BN) == predict_sensitivity(model, ids_BN)
    assert predict_sensitivity(model, ids_BN) != predict_sensitivity(model, ids_BN, seed=1)


def test_predicted_sensitivity_is_zero_for_unused_layer(make_model: MakeModel) -> None:
    scores = predict_sensitivity(make_model("bert"), torch.arange(24).view(2, 12))
    assert [name for name, value in scores.items() if value == 0] == ["pooler.dense"]


def test_predicted_sensitivity_correlates_with_measured_error(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    prober = Prober(make_model("llama"), make_sequences(6, 32))
    calibration = calibrate(prober)
    score = estimate_sensitivity(prober)
    unseen = make_sequences(12, 32).split(6)[1]
    ids_BN = torch.stack(unseen.ids)
    measured = {}
    with torch.inference_mode():
        reference = prober.forward({"input_ids": ids_BN}).rows
        for name, linear in prober.linears.items():
            swap = QuantizingHandler("w8a8", calibration.inputs.by_name, calibration.scales)
            with intercept_matmuls(prober.model, [linear], swap):
                quantized = prober.forward({"input_ids": ids_BN}).rows
                measured[name] = float(kl_divergence_per_position(reference, quantized).mean())
    correlation = spearman_correlation([score[name] for name in measured], list(measured.values()))
    assert correlation is not None
    assert correlation > 0.9


def test_gradient_inputs_stop_at_token_budget(make_sequences: MakeSequences) -> None:
    def lengths(index: int, length: int) -> list[int]:
        return [
            inputs["input_ids"].numel()
            for inputs in select_gradient_inputs(make_sequences(index, length))
        ]

    assert lengths(9, 300) == [128] * 4
    assert lengths(3, 50) == [50] * 3


def test_box_error_counts_only_detected_objects() -> None:
    # The second query predicts the last class, "no object", so its box is ignored.
    logits_BQV = torch.tensor([[[5.0, 0.0, 0.0], [0.0, 0.0, 5.0]]])
    reference = ForwardOutput(
        "classes", logits_BQV, torch.tensor([[[0.5, 0.5, 0.2, 0.2], [0.1] * 4]])
    )
    moved = torch.tensor([[[0.6, 0.5, 0.2, 0.1], [0.9] * 4]])
    comparison = ModelComparison("classes")
    comparison.add(
        CalibrationBatch((0,), {}), reference, ForwardOutput("classes", logits_BQV, moved)
    )
    row = comparison.row()
    assert row["box_error"] == pytest.approx(0.05)
    assert row["kl"] == 0
