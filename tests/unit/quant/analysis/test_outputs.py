"""Products under schemes, of one matrix and of whole models, are those of the schemes themselves.

Shape letters: R, S rows; T tokens; I, O features.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.quant.analysis.inputs import InputStatistics
from mlscale.quant.analysis.intercept import intercepted
from mlscale.quant.analysis.outputs import (
    INTEGER_KERNEL_SCHEMES,
    MAX_OUTPUT_SAMPLE_ROWS,
    OutputPass,
    compute_smoothing_scales,
    integer_matmul,
    iter_quantized_outputs,
)
from mlscale.quant.analysis.prober import Calibration, Prober
from mlscale.quant.calibration.examples import Examples
from mlscale.quant.linears import find_linears
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.schemes import registry
from mlscale.quant.schemes.quantizers import round_trip_rows
from mlscale.quant.schemes.registry import FULL_SCHEMES, SCHEMES
from mlscale.quant.schemes.smoothquant import Smoothquant, smoothing_scale

MakeModel = Callable[[str], nn.Module]
MakeSequences = Callable[..., Examples]


def run_linear(x_RI: Tensor) -> tuple[OutputPass, nn.Linear]:
    torch.manual_seed(1)
    model = nn.Linear(x_RI.shape[1], 24)
    linears = find_linears(model).linears
    maxima_I = x_RI.abs().amax(dim=0)
    inputs = {"": InputStatistics(maxima_I, torch.zeros_like(maxima_I))}
    scales = {"": smoothing_scale(maxima_I, [model.weight.detach()])}
    found = OutputPass(inputs, scales, FULL_SCHEMES)
    with torch.no_grad(), intercepted(model, linears, found):
        y_RO = model(x_RI)
    torch.testing.assert_close(y_RO, nn.functional.linear(x_RI, model.weight, model.bias))
    return found, model


def test_ratios_of_few_rows_are_exact() -> None:
    x_RI = torch.randn(30, 16)
    x_RI[:, 2] *= 20
    found, model = run_linear(x_RI)
    y_RO = x_RI @ model.weight.detach().T
    for name, db in found.by_name[""].db().items():
        prepared = SCHEMES[name].prepare(model.weight.detach(), x_RI.abs().amax(dim=0))
        assert db == pytest.approx(sqnr_db(y_RO, prepared.output(x_RI)), abs=1e-3), name


def test_ratios_of_a_sample_are_close_though_few_rows_rule_them() -> None:
    torch.manual_seed(0)
    x_RI = torch.randn(2000, 16)
    x_RI[::500] *= 200
    found, model = run_linear(x_RI)
    weight = model.weight.detach()
    y_RO = x_RI @ weight.T
    db = found.by_name[""].db()["w8a8"]
    expected = sqnr_db(y_RO, SCHEMES["w8a8"].prepare(weight, None).output(x_RI))
    assert found.by_name[""].num_sampled == MAX_OUTPUT_SAMPLE_ROWS
    assert db == pytest.approx(expected, abs=0.1)


def test_no_rows_leave_no_ratio() -> None:
    x_RI = torch.randn(30, 16)
    found, _ = run_linear(x_RI)
    model = nn.Linear(16, 4)
    with torch.no_grad(), intercepted(model, find_linears(model).linears, found):
        assert model(torch.empty(0, 16)).shape == (0, 4)
    assert found.by_name[""].num_calls == 1


def test_matrices_that_a_norm_feeds_share_what_smoothing_divides_by(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    prober = Prober(make_model("llama"), make_sequences(2, 16))
    calibration = prober.calibrate()
    scales = compute_smoothing_scales(prober.linears, prober.wiring, calibration.inputs.by_name)
    names = [f"model.layers.1.self_attn.{part}_proj" for part in "qkv"]
    for name in names[1:]:
        assert torch.equal(scales[name], scales[names[0]])
    weights = [prober.linears[name].weight for name in names]
    maxima_I = calibration.inputs.by_name[names[0]].maxima_I
    torch.testing.assert_close(scales[names[0]], smoothing_scale(maxima_I, weights))
    assert set(scales) == set(prober.linears)


def setting(largest: float) -> tuple[dict[str, Any], Tensor, Tensor]:
    torch.manual_seed(0)
    x_SI, w_OI = torch.randn(20, 16), torch.randn(8, 16)
    x_SI[:, 3] *= largest / float(x_SI[:, 3].abs().max())
    maxima_I = x_SI.abs().amax(dim=0)
    options = {"maxima_I": maxima_I, "scale_I": smoothing_scale(maxima_I, [w_OI])}
    return options, x_SI, w_OI


@pytest.mark.parametrize("largest", [2.0, 50.0])
def test_every_scheme(largest: float) -> None:
    options, x_SI, w_OI = setting(largest)
    maxima_I = options["maxima_I"]
    found = dict(iter_quantized_outputs(x_SI, maxima_I, w_OI, schemes=FULL_SCHEMES, **options))
    assert tuple(found) == FULL_SCHEMES
    for name, y_SO in found.items():
        expected_SO = SCHEMES[name].prepare(w_OI, maxima_I).output(x_SI)
        torch.testing.assert_close(y_SO, expected_SO, msg=name)
    assert torch.equal(found["llm-int8"], found["w8a8"]) == (largest < 6)


def test_outliers_of_rows_that_were_not_sampled_are_kept_apart_too() -> None:
    options, x_SI, w_OI = setting(50.0)
    few_SI = x_SI[x_SI[:, 3].abs() < 6]
    assert 0 < len(few_SI) < len(x_SI)
    ((_, y_SO),) = iter_quantized_outputs(
        few_SI, options["maxima_I"], w_OI, schemes=("llm-int8",), **options
    )
    expected_SO = SCHEMES["llm-int8"].prepare(w_OI, None).output(x_SI)
    torch.testing.assert_close(y_SO, expected_SO[x_SI[:, 3].abs() < 6])


def test_smoothing_divides_by_the_shared_scale() -> None:
    options, x_SI, w_OI = setting(50.0)
    options["scale_I"] = torch.full((16,), 2.0)
    ((_, y_SO),) = iter_quantized_outputs(
        x_SI, options["maxima_I"], w_OI, schemes=("smoothquant",), **options
    )
    expected_SO = Smoothquant(options["scale_I"]).prepare(w_OI, None).output(x_SI)
    torch.testing.assert_close(y_SO, expected_SO)


@pytest.fixture
def probed(
    make_model: MakeModel, make_sequences: MakeSequences
) -> tuple[Prober, Calibration, Tensor]:
    prober = Prober(make_model("llama"), make_sequences(2, 16))
    return prober, prober.calibrate(), torch.stack(prober.examples.ids)


def swapped(probed: Any, scheme: str, kept: Any = ()) -> Tensor:
    prober, calibration, ids_BN = probed
    handler = prober.swap(calibration, scheme, kept)
    with torch.inference_mode(), intercepted(prober.model, prober.coverage.linears, handler):
        values: Tensor = prober.forward({"input_ids": ids_BN}).values
    return values


def test_w8_is_the_model_with_rounded_weights(probed: Any) -> None:
    prober, _, ids_BN = probed
    rounded = copy.deepcopy(prober.model)
    for name, module in rounded.named_modules():
        if name in prober.linears:
            module.weight.data = round_trip_rows(module.weight.data)
    with torch.inference_mode():
        torch.testing.assert_close(swapped(probed, "w8"), rounded(ids_BN).logits)


def test_w8a8_rounds_what_comes_in_too(probed: Any) -> None:
    prober, _, ids_BN = probed
    rounded = copy.deepcopy(prober.model)

    def hook(module: nn.Module, inputs: tuple[Tensor]) -> tuple[Tensor]:
        return (round_trip_rows(inputs[0].flatten(0, -2)).view_as(inputs[0]),)

    for name, module in rounded.named_modules():
        if name in prober.linears:
            module.weight.data = round_trip_rows(module.weight.data)
            module.register_forward_pre_hook(hook)
    with torch.inference_mode():
        torch.testing.assert_close(swapped(probed, "w8a8"), rounded(ids_BN).logits)


def test_what_is_kept_stays_as_it_is(probed: Any) -> None:
    prober, _, ids_BN = probed
    with torch.inference_mode():
        exact = prober.forward({"input_ids": ids_BN}).values
    assert torch.equal(swapped(probed, "w4-column", kept=prober.linears), exact)
    all_but_one = [name for name in prober.linears if not name.endswith("0.mlp.up_proj")]
    assert (
        0
        < (swapped(probed, "w4-column", kept=all_but_one) - exact).abs().max()
        < float((swapped(probed, "w4-column") - exact).abs().max())
    )


@pytest.mark.parametrize(
    "scheme", ["llm-int8", "smoothquant", "per-tensor", "hadamard", "w4-group"]
)
def test_every_scheme_runs_and_changes_a_little(probed: Any, scheme: str) -> None:
    prober, _, ids_BN = probed
    with torch.inference_mode():
        exact = prober.forward({"input_ids": ids_BN}).values
    error = (swapped(probed, scheme) - exact).norm() / exact.norm()
    assert 0 < error < 0.8


@pytest.mark.parametrize("scheme", ["w8", "w8a8"])
def test_no_tokens_at_all_as_an_expert_may_get(probed: Any, scheme: str) -> None:
    prober, calibration, _ = probed
    handler = prober.swap(calibration, scheme)
    layer = prober.model.model.layers[0].mlp.up_proj
    with torch.inference_mode(), intercepted(prober.model, prober.coverage.linears, handler):
        assert layer(torch.empty(0, 32)).shape == (0, 48)


@pytest.mark.parametrize("scheme", INTEGER_KERNEL_SCHEMES)
@pytest.mark.parametrize("largest", [2.0, 80.0])
@pytest.mark.parametrize("num_tokens", [1, 40])
def test_integer_products_of_every_scheme(scheme: str, largest: float, num_tokens: int) -> None:
    torch.manual_seed(0)
    x_TI, w_OI = torch.randn(num_tokens, 96), torch.randn(33, 96)
    x_TI[:, 3] = largest
    scale_I = smoothing_scale(x_TI.abs().amax(dim=0), [w_OI])
    fake = Smoothquant(scale_I) if scheme == "smoothquant" else registry.SCHEMES[scheme]
    expected_TO = fake.prepare(w_OI, None).output(x_TI)
    y_TO = integer_matmul(scheme, x_TI, w_OI, scale_I)
    torch.testing.assert_close(y_TO, expected_TO, rtol=1e-4, atol=1e-4)


def test_weights_of_gpt2_are_turned_views() -> None:
    torch.manual_seed(0)
    x_TI, w_OI = torch.randn(5, 24), torch.randn(24, 10).T
    y_TO = integer_matmul("w8a8", x_TI, w_OI, torch.ones(24))
    expected_TO = registry.SCHEMES["w8a8"].prepare(w_OI, None).output(x_TI)
    torch.testing.assert_close(y_TO, expected_TO, rtol=1e-4, atol=1e-4)
