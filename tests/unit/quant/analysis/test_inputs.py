"""What matrices are fed, against the same numbers computed at once; massive activations.

Shape letters: R rows; B sequences; N positions; I features.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.quant.analysis.inputs import (
    INPUT_METRIC_NAMES,
    MAX_INPUT_SAMPLE_ROWS,
    InputPass,
    InputStatistics,
    Residual,
    sample_row_indices,
    sample_rows_stratified,
)
from mlscale.quant.analysis.intercept import Product, intercepted
from mlscale.quant.analysis.wiring import find_wiring
from mlscale.quant.linears import find_linears
from mlscale.quant.metrics.values import crest_rows, kurtosis_rows, predicted_a8_db, std_per_token
from mlscale.quant.schemes.quantizers import round_trip_rows

MakeModel = Callable[[str], nn.Module]
IDS = torch.randint(64, (4, 16), generator=torch.Generator().manual_seed(1))


def statistics(num_features: int) -> InputStatistics:
    return InputStatistics(torch.zeros(num_features), torch.zeros(num_features))


def test_measures_are_those_of_all_rows_that_came() -> None:
    torch.manual_seed(0)
    parts = [torch.randn(40, 12), 2 * torch.randn(24, 12)]
    parts[1][:, 5] += 8
    found = statistics(12)
    for x_RI in parts:
        found.add(x_RI)
    x_RI = torch.cat(parts)
    row = found.row()
    error = x_RI - round_trip_rows(x_RI)
    crest = float(crest_rows(x_RI).mean())
    assert row["crest"] == pytest.approx(crest, rel=1e-5)
    assert row["predicted_a8_db"] == pytest.approx(predicted_a8_db(crest), rel=1e-5)
    assert row["rmse"] == pytest.approx(float(error.square().mean().sqrt()), rel=1e-5)
    assert row["relative_rmse"] == pytest.approx(float(error.norm() / x_RI.norm()), rel=1e-5)
    assert row["token_std"] == pytest.approx(float(std_per_token(x_RI).mean()), rel=1e-5)
    assert row["kurtosis"] == pytest.approx(float(kurtosis_rows(x_RI).nanmean()), rel=1e-5)
    assert row["max_abs"] == float(x_RI.abs().max())
    assert row["num_outlier_features"] == 1
    assert torch.equal(found.maxima_I, x_RI.abs().amax(dim=0))
    assert (found.num_rows, found.num_sampled, found.num_calls) == (64, 64, 2)


def test_maxima_miss_no_row_and_means_are_of_a_draw() -> None:
    x_RI = torch.ones(MAX_INPUT_SAMPLE_ROWS * 4, 3)
    x_RI[:, 0] = torch.arange(len(x_RI))
    found = statistics(3)
    found.add(x_RI)
    assert found.maxima_I.tolist() == [len(x_RI) - 1, 1, 1]
    assert (found.num_rows, found.num_sampled) == (len(x_RI), MAX_INPUT_SAMPLE_ROWS)


def test_without_a_row_nothing_is_known() -> None:
    assert statistics(3).row() == dict.fromkeys(INPUT_METRIC_NAMES)


def test_tokens_without_spread_have_no_kurtosis() -> None:
    found = statistics(4)
    found.add(torch.cat((torch.ones(2, 4), torch.tensor([[1.0, -1.0, 1.0, -1.0]]))))
    assert found.row()["kurtosis"] == pytest.approx(1.0)


def probe(model: nn.Module, ids_BN: Tensor = IDS) -> tuple[InputPass, dict[str, list[Tensor]]]:
    """Return what the pass found, and all that each matrix was fed."""
    linears = find_linears(model).linears
    wiring = find_wiring(model, linears, lambda: model(ids_BN))
    inputs = InputPass(wiring, {one.name: one.weight.shape[1] for one in linears})
    fed: dict[str, list[Tensor]] = {}

    def handler(product: Product) -> Tensor:
        fed.setdefault(product.linear.name, []).append(product.rows.clone())
        return inputs(product)

    for ids in ids_BN.split(2):
        inputs.begin()
        with torch.no_grad(), intercepted(model, linears, handler):
            model(input_ids=ids)
    return inputs, fed


@pytest.mark.parametrize("name", ["llama", "gpt2", "bert", "albert"])
def test_every_matrix_has_the_statistics_of_what_it_was_fed(
    make_model: MakeModel, name: str
) -> None:
    inputs, fed = probe(make_model(name))
    assert set(inputs.by_name) == set(fed)
    for linear, parts in fed.items():
        x_RI = torch.cat(parts)
        found = inputs.by_name[linear]
        assert torch.equal(found.maxima_I, x_RI.abs().amax(dim=0))
        assert found.row()["crest"] == pytest.approx(float(crest_rows(x_RI).mean()), rel=1e-5)
        assert found.num_rows == len(x_RI)


def outliers(inputs: InputPass, rule: str) -> list[int]:
    return [one.feature for one in inputs.outliers[rule].pooled()]


def test_outlier_features_are_looked_for_where_norms_feed_layers(make_model: MakeModel) -> None:
    model: Any = make_model("llama")
    inputs, _ = probe(model)
    assert inputs.sites == tuple(
        f"model.layers.{n}.{name}"
        for n in range(3)
        for name in ("self_attn.q_proj", "mlp.gate_proj")
    )
    assert outliers(inputs, "6.0") == []
    for layer in model.model.layers[1:]:
        layer.input_layernorm.weight.data[9] = 100.0
    assert outliers(probe(model)[0], "6.0") == [9]  # two of six sites


def test_one_site_of_six_is_too_few(make_model: MakeModel) -> None:
    model: Any = make_model("llama")
    model.model.layers[1].input_layernorm.weight.data[9] = 100.0
    assert outliers(probe(model)[0], "6.0") == []


def test_each_call_of_a_shared_layer_is_a_site(make_model: MakeModel) -> None:
    inputs, _ = probe(make_model("albert"))
    layer = "encoder.albert_layer_groups.0.albert_layers.0"
    assert inputs.sites == (f"{layer}.attention.query", f"{layer}.ffn")
    assert len(inputs.outliers["6.0"].outlier_fractions()) == 2 * 3


class Layer(nn.Module):
    """Adds a number to one cell of what it is handed."""

    def __init__(self, value: float) -> None:
        super().__init__()
        self.value = value

    def forward(self, x_BNI: Tensor) -> tuple[Tensor, None]:
        y_BNI = x_BNI.clone()
        y_BNI[:, 2, 5] += self.value
        return y_BNI, None


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList([Layer(0.0), Layer(-5000.0), Layer(0.0)])

    def forward(self, x_BNI: Tensor) -> Tensor:
        for layer in self.layers:
            x_BNI, _ = layer(x_BNI)
        return x_BNI


def test_a_massive_activation_is_found_in_every_layer_that_hands_it_on() -> None:
    torch.manual_seed(0)
    model = Model()
    residual = Residual(model, [f"layers.{number}" for number in range(3)])
    for sequences in ((0, 1), (2,)):
        with residual.watching(sequences):
            model(torch.ones(len(sequences), 8, 16))
    rows = residual.massive()
    assert [row["site"] for row in rows] == ["layers.1", "layers.2"]
    for row in rows:
        assert row == {
            "site": row["site"],
            "feature": 5,
            "hits": 3,
            "sequences": 3,
            "positions": [2],
            "value": -4999.0,
            "times_median": 4999.0,
        }
    assert [row["max_abs"] for row in residual.largest()] == [1.0, 4999.0, 4999.0]
    assert not any(module._forward_hooks for module in model.modules())


def test_the_largest_of_its_hits_is_the_value_of_a_feature() -> None:
    model = Model()
    residual = Residual(model, ["layers.1"])
    for sequence, more in enumerate((0.0, -1000.0, 1000.0)):
        x_BNI = torch.ones(1, 8, 16)
        x_BNI[0, 2, 5] += more
        with residual.watching((sequence,)):
            model(x_BNI)
    (row,) = residual.massive()
    assert (row["hits"], row["value"], row["times_median"]) == (3, -5999.0, 5999.0)


def test_calls_of_a_shared_layer_are_told_apart(make_model: MakeModel) -> None:
    model: Any = make_model("albert")
    ids_BN = torch.arange(20)[None]
    residual = Residual(model, find_wiring(model, [], lambda: model(ids_BN)).blocks)
    with residual.watching((0,)), torch.no_grad():
        model(ids_BN)
    name = "encoder.albert_layer_groups.0"
    assert [row["site"] for row in residual.largest()] == [f"{name} call {n}" for n in (1, 2, 3)]


@pytest.mark.parametrize("name", ["llama", "gpt2", "bert"])
def test_what_layers_hand_on_is_seen_in_models_of_all_kinds(
    make_model: MakeModel, name: str
) -> None:
    model = make_model(name)
    ids_BN = torch.arange(20)[None]
    residual = Residual(model, find_wiring(model, [], lambda: model(ids_BN)).blocks)
    with residual.watching((0,)), torch.no_grad():
        states = model(ids_BN, output_hidden_states=True).hidden_states
    largest = [row["max_abs"] for row in residual.largest()]
    # The last hidden state of a model with a last norm is that norm's output.
    assert largest[:2] == [float(state.abs().max()) for state in states[1:3]]


def test_few_rows_are_all_taken() -> None:
    assert sample_row_indices(5, 8, seed=0).tolist() == [0, 1, 2, 3, 4]
    sample = sample_rows_stratified(torch.randn(5, 3), 8, seed=0)
    assert sample.index_S.tolist() == [0, 1, 2, 3, 4]
    assert sample.weight_S.tolist() == [1.0] * 5


def test_a_draw_repeats_and_depends_on_its_seed() -> None:
    first = sample_row_indices(1000, 50, seed=3)
    assert torch.equal(first, sample_row_indices(1000, 50, seed=3))
    assert not torch.equal(first, sample_row_indices(1000, 50, seed=4))
    assert len(first.unique()) == 50
    assert torch.equal(first, first.sort().values)


def test_each_row_is_as_likely() -> None:
    counts_R = torch.zeros(20)
    for seed in range(2000):
        counts_R[sample_row_indices(20, 5, seed)] += 1
    # Binomial(2000, 1/4): five standard deviations are 97.
    assert (counts_R - 500).abs().max() < 97


def test_the_largest_rows_are_there_for_themselves() -> None:
    x_RI = torch.ones(100, 2)
    x_RI[[7, 42, 99]] = 50.0
    sample = sample_rows_stratified(x_RI, 12, seed=0)
    weights = dict(zip(sample.index_S.tolist(), sample.weight_S.tolist(), strict=True))
    assert [weights[row] for row in (7, 42, 99)] == [1.0] * 3
    others = [weight for row, weight in weights.items() if row not in (7, 42, 99)]
    assert others == pytest.approx([97 / 9] * 9)
    assert sum(weights.values()) == pytest.approx(100)


def test_weighted_sums_are_right_on_average() -> None:
    torch.manual_seed(0)
    x_RI = torch.randn(300, 4) * torch.rand(300, 1) ** 3
    squares_R = x_RI.square().sum(dim=1)
    samples = [sample_rows_stratified(x_RI, 40, seed) for seed in range(400)]
    estimates = torch.stack([one.weight_S @ squares_R[one.index_S] for one in samples])
    standard_error = float(estimates.std()) / 400**0.5
    assert standard_error < 0.02 * float(squares_R.sum())
    assert abs(float(estimates.mean() - squares_R.sum())) < 3 * standard_error


def test_rows_that_are_not_finite_are_looked_at() -> None:
    x_RI = torch.ones(100, 2)
    x_RI[50, 1] = float("nan")
    assert 50 in sample_rows_stratified(x_RI, 8, seed=0).index_S.tolist()
