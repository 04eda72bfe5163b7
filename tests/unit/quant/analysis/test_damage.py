"""Damage: measured against numbers computed by hand, predicted against what was measured.

Shape letters: B sequences; N positions; V words; I features.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.core.comparison import spearman
from mlscale.quant.analysis.damage import (
    MEASURES,
    SensitivityEstimator,
    compare,
    fisher_draw,
    parts_of,
)
from mlscale.quant.analysis.forward import Output, make_forward
from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.analysis.outputs import QuantizingHandler
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import IGNORE_INDEX, Batch, Examples
from mlscale.quant.linears import find_linears
from mlscale.quant.metrics.outputs import kl_rows, mean_interval
from mlscale.quant.schemes.quantizers import round_trip_rows


def batch(ids: list[list[int]], targets: list[list[int]] | None = None) -> Batch:
    return Batch(
        tuple(range(len(ids))),
        {"input_ids": torch.tensor(ids)},
        None if targets is None else torch.tensor(targets),
    )


def logits(*probabilities: list[list[float]]) -> Output:
    return Output("words", torch.tensor(probabilities).log())


EXACT = logits([[0.5, 0.5], [0.2, 0.8], [0.9, 0.1]])
QUANTISED = logits([[0.25, 0.75], [0.6, 0.4], [0.9, 0.1]])
KL = [
    0.5 * math.log(0.5 / 0.25) + 0.5 * math.log(0.5 / 0.75),
    0.2 * math.log(0.2 / 0.6) + 0.8 * math.log(0.8 / 0.4),
    0.0,
]


def test_words_that_come_next() -> None:
    comparison = compare("words")
    comparison.add(batch([[0, 1, 0]]), EXACT, QUANTISED)
    row = comparison.row()
    assert tuple(row) == MEASURES
    assert row["kl"] == row["damage"] == pytest.approx(sum(KL) / 3, rel=1e-5)
    # The first position of the exact model is undecided: its first word counts.
    assert row["top1"] == pytest.approx(1 / 3)
    exact, quantised = -math.log(0.5) - math.log(0.2), -math.log(0.75) - math.log(0.6)
    assert row["exact_perplexity"] == pytest.approx(math.exp(exact / 2), rel=1e-5)
    assert row["perplexity"] == pytest.approx(math.exp(quantised / 2), rel=1e-5)
    change = math.exp((quantised - exact) / 2) - 1
    assert row["perplexity_change"]["value"] == pytest.approx(change, rel=1e-5)
    assert row["hidden_sqnr_db"] is None


def test_words_that_were_masked() -> None:
    comparison = compare("words")
    targets = [[IGNORE_INDEX, 1, IGNORE_INDEX]]
    comparison.add(batch([[0, 0, 0]], targets), EXACT, QUANTISED)
    row = comparison.row()
    assert row["exact_perplexity"] == pytest.approx(1 / 0.8, rel=1e-5)
    assert row["perplexity"] == pytest.approx(1 / 0.4, rel=1e-5)


def test_without_a_mask_there_is_no_perplexity() -> None:
    comparison = compare("words")
    comparison.add(batch([[0, 0, 0]], [[IGNORE_INDEX] * 3]), EXACT, QUANTISED)
    row = comparison.row()
    assert row["kl"] == pytest.approx(sum(KL) / 3, rel=1e-5)
    assert row["perplexity_change"] is None


def test_classes_have_a_divergence_a_sequence() -> None:
    comparison = compare("classes")
    exact, quantised = (Output("classes", one.values[0, :2]) for one in (EXACT, QUANTISED))
    comparison.add(batch([[0, 0, 0], [1, 1, 1]]), exact, quantised)
    row = comparison.row()
    assert row["kl"] == pytest.approx(sum(KL[:2]) / 2, rel=1e-5)
    assert row["perplexity_change"] is None


def test_hidden_states() -> None:
    comparison = compare("hidden states")
    exact = Output("hidden states", torch.tensor([[[3.0, 4.0], [1.0, 0.0]]]))
    quantised = Output("hidden states", torch.tensor([[[3.0, 4.0], [0.0, 1.0]]]))
    comparison.add(batch([[0, 0]]), exact, quantised)
    row = comparison.row()
    assert row["damage"] == pytest.approx(2 / 26)
    assert row["hidden_sqnr_db"] == pytest.approx(10 * math.log10(13))
    assert row["hidden_cosine"] == pytest.approx(0.5)
    assert row["kl"] is None


def test_scores_have_an_error_in_their_own_units() -> None:
    comparison = compare("scores")
    for exact, quantised in ((1.0, 4.0), (3.0, -1.0)):  # off by 3 and by 4
        outputs = (Output("scores", torch.tensor([[one]])) for one in (exact, quantised))
        comparison.add(batch([[0, 0]]), *outputs)
    row = comparison.row()
    assert row["damage"] == pytest.approx(25 / 2)
    assert row["score_error"] == pytest.approx(math.sqrt(25 / 2))
    assert row["score_spread"] == pytest.approx(math.sqrt(2))
    assert row["kl"] is None


def test_batches_add_up() -> None:
    at_once, by_one = compare("words"), compare("words")
    both = logits([[0.5, 0.5], [0.2, 0.8]], [[0.9, 0.1], [0.6, 0.4]])
    other = logits([[0.4, 0.6], [0.3, 0.7]], [[0.8, 0.2], [0.5, 0.5]])
    ids = [[0, 1], [1, 1]]
    at_once.add(batch(ids), both, other)
    for place in range(2):
        parts = (Output("words", one.values[place : place + 1]) for one in (both, other))
        by_one.add(batch([ids[place]]), *parts)
    assert at_once.row() == by_one.row()


def test_an_interval_of_a_mean_holds_it_and_needs_sequences() -> None:
    torch.manual_seed(0)
    values = [torch.rand(length) for length in (5, 7, 9, 4, 30)]
    interval = mean_interval(values)
    assert interval is not None
    low, high = interval
    assert low < float(torch.cat(values).mean()) < high
    assert mean_interval(values[:2]) is None
    assert mean_interval([*values, torch.tensor([float("nan")])]) is None


MakeModel = Callable[[str], nn.Module]
MakeSequences = Callable[..., Examples]


class OneMatrix(nn.Module):
    """A table, and one matrix to the output."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.table = nn.Embedding(4096, 12)
        self.matrix = nn.Linear(12, 6)
        self.kind = kind

    def forward(self, input_ids: Tensor) -> Any:
        return SimpleNamespace(**{self.kind: self.matrix(self.table(input_ids))})


def predicted(model: nn.Module, ids_BN: Tensor, *, seed: int = 0) -> dict[str, float]:
    sensitivity = SensitivityEstimator(
        model, find_linears(model).linears, make_forward(model), seed=seed
    )
    for ids_N in ids_BN:
        sensitivity.add({"input_ids": ids_N[None]})
    return sensitivity.predicted()


def exact_and_rounded(model: OneMatrix, ids_BN: Tensor) -> tuple[Tensor, Tensor]:
    x_RI, weight = model.table(ids_BN).flatten(0, 1), model.matrix.weight
    return (
        nn.functional.linear(x_RI, weight, model.matrix.bias),
        nn.functional.linear(round_trip_rows(x_RI), round_trip_rows(weight), model.matrix.bias),
    )


def test_divergence_of_words_to_second_order() -> None:
    torch.manual_seed(0)
    model = OneMatrix("logits")
    ids_BN = torch.arange(4096).view(2, 2048)
    with torch.no_grad():
        divergence = float(kl_rows(*exact_and_rounded(model, ids_BN)).mean())
    # The mean of 4,096 squares of one degree of freedom: within a tenth or so.
    assert predicted(model, ids_BN)["matrix"] == pytest.approx(divergence, rel=0.1)


def test_divergence_of_words_that_the_model_is_sure_of() -> None:
    torch.manual_seed(0)
    model = OneMatrix("logits")
    model.matrix.bias.data[2] = 7.0
    ids_BN = torch.arange(4096).view(2, 2048)
    with torch.no_grad():
        exact, rounded = exact_and_rounded(model, ids_BN)
        assert exact.softmax(dim=1)[:, 2].mean() > 0.98
        divergence = float(kl_rows(exact.double(), rounded.double()).mean())
    assert predicted(model, ids_BN)["matrix"] == pytest.approx(divergence, rel=0.2)


def test_random_numbers_have_the_covariance_of_the_fisher_information() -> None:
    torch.manual_seed(0)
    logits_V = torch.randn(5)
    drawn_RV = fisher_draw(logits_V.expand(200_000, 5), torch.randn(200_000, 5))
    p_V = logits_V.softmax(dim=0)
    torch.testing.assert_close(
        drawn_RV.T @ drawn_RV / len(drawn_RV), p_V.diag() - p_V.outer(p_V), rtol=0, atol=3e-3
    )
    assert float(drawn_RV.sum(dim=1).abs().max()) < 1e-5


def test_squared_error_of_hidden_states() -> None:
    torch.manual_seed(0)
    model = OneMatrix("last_hidden_state")
    ids_BN = torch.arange(4096).view(2, 2048)
    with torch.no_grad():
        exact, rounded = exact_and_rounded(model, ids_BN)
        error = float((rounded - exact).square().sum() / exact.square().sum())
    assert predicted(model, ids_BN)["matrix"] == pytest.approx(error, rel=0.1)


def test_squared_error_of_scores() -> None:
    torch.manual_seed(0)
    model = OneMatrix("logits")
    model.matrix = nn.Linear(12, 1)
    ids_BN = torch.arange(4096).view(2, 2048)
    with torch.no_grad():
        exact, rounded = exact_and_rounded(model, ids_BN)
    error = float((rounded - exact).square().mean())
    assert predicted(model, ids_BN)["matrix"] == pytest.approx(error, rel=0.1)


@pytest.mark.parametrize("name", ["llama", "gpt2", "bert", "bert for classes", "albert"])
def test_parameters_are_as_they_were(make_model: MakeModel, name: str) -> None:
    model = make_model(name)
    some = next(model.parameters())
    some.requires_grad_(False)
    found = predicted(model, torch.arange(24).view(2, 12))
    assert all(value >= 0 for value in found.values())
    assert [one.requires_grad for one in model.parameters()].count(False) == 1
    assert not any(one.grad is not None for one in model.parameters())


def test_it_repeats_and_depends_on_its_seed(make_model: MakeModel) -> None:
    model, ids_BN = make_model("llama"), torch.arange(24).view(2, 12)
    assert predicted(model, ids_BN) == predicted(model, ids_BN)
    assert predicted(model, ids_BN) != predicted(model, ids_BN, seed=1)


def test_a_matrix_that_the_output_does_not_need_has_none(make_model: MakeModel) -> None:
    found = predicted(make_model("bert"), torch.arange(24).view(2, 12))
    assert [name for name, value in found.items() if value == 0] == ["pooler.dense"]


def test_it_ranks_matrices_as_their_measured_damage_does(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    prober = Prober(make_model("llama"), make_sequences(6, 32))
    calibration = prober.calibrate()
    score = prober.predict()
    unseen = make_sequences(12, 32).split(6)[1]
    ids_BN = torch.stack(unseen.ids)
    measured = {}
    with torch.inference_mode():
        exact = prober.forward({"input_ids": ids_BN}).rows
        for name, linear in prober.linears.items():
            swap = QuantizingHandler("w8a8", calibration.inputs.by_name, calibration.scales)
            with intercepted(prober.model, [linear], swap):
                rounded = prober.forward({"input_ids": ids_BN}).rows
                measured[name] = float(kl_rows(exact, rounded).mean())
    correlation = spearman([score[name] for name in measured], list(measured.values()))
    assert correlation is not None
    assert correlation > 0.9


def test_texts_are_run_until_there_are_enough_positions(make_sequences: MakeSequences) -> None:
    def lengths(number: int, length: int) -> list[int]:
        return [one["input_ids"].numel() for one in parts_of(make_sequences(number, length))]

    assert lengths(9, 300) == [128] * 4
    assert lengths(3, 50) == [50] * 3


def test_boxes_of_things_that_were_found() -> None:
    # The second thing is "nothing", the last class: where its box is does not count
    logits_BQV = torch.tensor([[[5.0, 0.0, 0.0], [0.0, 0.0, 5.0]]])
    exact = Output("classes", logits_BQV, torch.tensor([[[0.5, 0.5, 0.2, 0.2], [0.1] * 4]]))
    moved = torch.tensor([[[0.6, 0.5, 0.2, 0.1], [0.9] * 4]])
    comparison = compare("classes")
    comparison.add(Batch((0,), {}), exact, Output("classes", logits_BQV, moved))
    row = comparison.row()
    assert row["box_error"] == pytest.approx(0.05)
    assert row["kl"] == 0
