"""Tests that per-layer and end-to-end quantized outputs match the reference schemes.

Shape letters: R, S rows; T tokens; I, O features.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.quant.analysis.calibration import CalibrationStats, calibrate
from mlscale.quant.analysis.inputs import InputStatistics
from mlscale.quant.analysis.intercept import intercept_matmuls
from mlscale.quant.analysis.outputs import (
    MAX_OUTPUT_SAMPLE_ROWS,
    OutputSqnrPass,
    QuantizingHandler,
    iter_quantized_outputs,
)
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.examples import CalibrationData
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.runtime import kernels
from mlscale.quant.schemes import registry
from mlscale.quant.schemes.declarations import FULL_SCHEMES
from mlscale.quant.schemes.quantizers import fake_quantize_rows
from mlscale.quant.schemes.registry import SIMULATORS
from mlscale.quant.schemes.smoothquant import SmoothQuant, compute_smoothquant_scales
from mlscale.quant.structure.linears import find_linears

MakeModel = Callable[[str], nn.Module]
MakeSequences = Callable[..., CalibrationData]


def run_output_pass(x_RI: Tensor) -> tuple[OutputSqnrPass, nn.Linear]:
    torch.manual_seed(1)
    model = nn.Linear(x_RI.shape[1], 24)
    linears = find_linears(model).linears
    maxima_I = x_RI.abs().amax(dim=0)
    inputs = {"": InputStatistics(maxima_I, torch.zeros_like(maxima_I))}
    scales = {"": compute_smoothquant_scales(maxima_I, [model.weight.detach()])}
    output_pass = OutputSqnrPass(inputs, scales, FULL_SCHEMES)
    with torch.no_grad(), intercept_matmuls(model, linears, output_pass):
        y_RO = model(x_RI)
    torch.testing.assert_close(y_RO, nn.functional.linear(x_RI, model.weight, model.bias))
    return output_pass, model


def test_output_pass_sqnr_is_exact_without_sampling() -> None:
    x_RI = torch.randn(30, 16)
    x_RI[:, 2] *= 20
    output_pass, model = run_output_pass(x_RI)
    y_RO = x_RI @ model.weight.detach().T
    for name, db in output_pass.by_name[""].db().items():
        prepared = SIMULATORS[name].prepare(model.weight.detach(), x_RI.abs().amax(dim=0))
        assert db == pytest.approx(sqnr_db(y_RO, prepared.output(x_RI)), abs=1e-3), name


def test_output_pass_sampled_sqnr_is_accurate_with_dominant_rows() -> None:
    torch.manual_seed(0)
    x_RI = torch.randn(2000, 16)
    x_RI[::500] *= 200
    output_pass, model = run_output_pass(x_RI)
    weight = model.weight.detach()
    y_RO = x_RI @ weight.T
    db = output_pass.by_name[""].db()["w8a8"]
    expected = sqnr_db(y_RO, SIMULATORS["w8a8"].prepare(weight, None).output(x_RI))
    assert output_pass.by_name[""].num_sampled == MAX_OUTPUT_SAMPLE_ROWS
    assert db == pytest.approx(expected, abs=0.1)


def test_output_pass_ignores_empty_input() -> None:
    x_RI = torch.randn(30, 16)
    output_pass, _ = run_output_pass(x_RI)
    model = nn.Linear(16, 4)
    with torch.no_grad(), intercept_matmuls(model, find_linears(model).linears, output_pass):
        assert model(torch.empty(0, 16)).shape == (0, 4)
    assert output_pass.by_name[""].num_calls == 1


def test_smoothing_scales_are_shared_by_layers_after_one_norm(
    make_model: MakeModel, make_sequences: MakeSequences
) -> None:
    prober = Prober(make_model("llama"), make_sequences(2, 16))
    calibration = calibrate(prober)
    scales = calibration.scales
    names = [f"model.layers.1.self_attn.{part}_proj" for part in "qkv"]
    for name in names[1:]:
        assert torch.equal(scales[name], scales[names[0]])
    weights = [prober.linears[name].weight for name in names]
    maxima_I = calibration.inputs.by_name[names[0]].maxima_I
    torch.testing.assert_close(scales[names[0]], compute_smoothquant_scales(maxima_I, weights))
    assert set(scales) == set(prober.linears)


def make_outlier_inputs(largest: float) -> tuple[dict[str, Any], Tensor, Tensor]:
    torch.manual_seed(0)
    x_SI, w_OI = torch.randn(20, 16), torch.randn(8, 16)
    x_SI[:, 3] *= largest / float(x_SI[:, 3].abs().max())
    maxima_I = x_SI.abs().amax(dim=0)
    options = {"maxima_I": maxima_I, "scale_I": compute_smoothquant_scales(maxima_I, [w_OI])}
    return options, x_SI, w_OI


@pytest.mark.parametrize("largest", [2.0, 50.0])
def test_quantized_outputs_match_reference_schemes(largest: float) -> None:
    options, x_SI, w_OI = make_outlier_inputs(largest)
    maxima_I = options["maxima_I"]
    outputs = dict(iter_quantized_outputs(x_SI, maxima_I, w_OI, schemes=FULL_SCHEMES, **options))
    assert tuple(outputs) == FULL_SCHEMES
    for name, y_SO in outputs.items():
        expected_SO = SIMULATORS[name].prepare(w_OI, maxima_I).output(x_SI)
        torch.testing.assert_close(y_SO, expected_SO, msg=name)
    assert torch.equal(outputs["llm-int8"], outputs["w8a8"]) == (largest < 6)


def test_llm_int8_output_uses_outliers_of_unsampled_rows() -> None:
    options, x_SI, w_OI = make_outlier_inputs(50.0)
    few_SI = x_SI[x_SI[:, 3].abs() < 6]
    assert 0 < len(few_SI) < len(x_SI)
    ((_, y_SO),) = iter_quantized_outputs(
        few_SI, options["maxima_I"], w_OI, schemes=("llm-int8",), **options
    )
    expected_SO = SIMULATORS["llm-int8"].prepare(w_OI, None).output(x_SI)
    torch.testing.assert_close(y_SO, expected_SO[x_SI[:, 3].abs() < 6])


def test_smoothquant_output_uses_given_scales() -> None:
    options, x_SI, w_OI = make_outlier_inputs(50.0)
    options["scale_I"] = torch.full((16,), 2.0)
    ((_, y_SO),) = iter_quantized_outputs(
        x_SI, options["maxima_I"], w_OI, schemes=("smoothquant",), **options
    )
    expected_SO = SmoothQuant(options["scale_I"]).prepare(w_OI, None).output(x_SI)
    torch.testing.assert_close(y_SO, expected_SO)


@pytest.fixture
def calibrated(
    make_model: MakeModel, make_sequences: MakeSequences
) -> tuple[Prober, CalibrationStats, Tensor]:
    prober = Prober(make_model("llama"), make_sequences(2, 16))
    return prober, calibrate(prober), torch.stack(prober.examples.ids)


def run_quantized(probed: Any, scheme: str, kept: Any = ()) -> Tensor:
    prober, calibration, ids_BN = probed
    handler = calibration.make_quantizing_handler(scheme, kept)
    with torch.inference_mode(), intercept_matmuls(prober.model, prober.coverage.linears, handler):
        values: Tensor = prober.forward({"input_ids": ids_BN}).values
    return values


def test_w8_handler_matches_model_with_quantized_weights(calibrated: Any) -> None:
    prober, _, ids_BN = calibrated
    quantized = copy.deepcopy(prober.model)
    for name, module in quantized.named_modules():
        if name in prober.linears:
            module.weight.data = fake_quantize_rows(module.weight.data)
    with torch.inference_mode():
        torch.testing.assert_close(run_quantized(calibrated, "w8"), quantized(ids_BN).logits)


def test_w8a8_handler_also_quantizes_activations(calibrated: Any) -> None:
    prober, _, ids_BN = calibrated
    quantized = copy.deepcopy(prober.model)

    def hook(module: nn.Module, inputs: tuple[Tensor]) -> tuple[Tensor]:
        return (fake_quantize_rows(inputs[0].flatten(0, -2)).view_as(inputs[0]),)

    for name, module in quantized.named_modules():
        if name in prober.linears:
            module.weight.data = fake_quantize_rows(module.weight.data)
            module.register_forward_pre_hook(hook)
    with torch.inference_mode():
        torch.testing.assert_close(run_quantized(calibrated, "w8a8"), quantized(ids_BN).logits)


def test_quantizing_handler_leaves_kept_layers_unchanged(calibrated: Any) -> None:
    prober, _, ids_BN = calibrated
    with torch.inference_mode():
        reference = prober.forward({"input_ids": ids_BN}).values
    assert torch.equal(run_quantized(calibrated, "w4-column", kept=prober.linears), reference)
    all_but_one = [name for name in prober.linears if not name.endswith("0.mlp.up_proj")]
    assert (
        0
        < (run_quantized(calibrated, "w4-column", kept=all_but_one) - reference).abs().max()
        < float((run_quantized(calibrated, "w4-column") - reference).abs().max())
    )


@pytest.mark.parametrize(
    "scheme", ["llm-int8", "smoothquant", "per-tensor", "hadamard", "w4-group"]
)
def test_quantizing_handler_gives_small_error_for_every_scheme(
    calibrated: Any, scheme: str
) -> None:
    prober, _, ids_BN = calibrated
    with torch.inference_mode():
        reference = prober.forward({"input_ids": ids_BN}).values
    error = (run_quantized(calibrated, scheme) - reference).norm() / reference.norm()
    assert 0 < error < 0.8


@pytest.mark.parametrize("scheme", ["w8", "w8a8"])
def test_quantizing_handler_accepts_empty_input(calibrated: Any, scheme: str) -> None:
    prober, calibration, _ = calibrated
    handler = calibration.make_quantizing_handler(scheme)
    layer = prober.model.model.layers[0].mlp.up_proj
    with torch.inference_mode(), intercept_matmuls(prober.model, prober.coverage.linears, handler):
        assert layer(torch.empty(0, 32)).shape == (0, 48)


def integer_matmul(scheme, x_TI, w_OI, scale_I):
    layer = nn.Linear(w_OI.shape[1], len(w_OI), bias=False)
    layer.weight = nn.Parameter(w_OI)
    handler = QuantizingHandler(scheme, {}, {"": scale_I})
    with torch.no_grad(), intercept_matmuls(layer, find_linears(layer).linears, handler):
        return layer(x_TI)


@pytest.mark.parametrize("scheme", ["w8a8", "llm-int8", "smoothquant"])
@pytest.mark.parametrize("largest", [2.0, 80.0])
@pytest.mark.parametrize("num_tokens", [1, 40])
def test_integer_matmul_matches_simulated_quantization(
    scheme: str, largest: float, num_tokens: int
) -> None:
    torch.manual_seed(0)
    x_TI, w_OI = torch.randn(num_tokens, 96), torch.randn(33, 96)
    x_TI[:, 3] = largest
    scale_I = compute_smoothquant_scales(x_TI.abs().amax(dim=0), [w_OI])
    fake = SmoothQuant(scale_I) if scheme == "smoothquant" else registry.SIMULATORS[scheme]
    expected_TO = fake.prepare(w_OI, None).output(x_TI)
    y_TO = integer_matmul(scheme, x_TI, w_OI, scale_I)
    torch.testing.assert_close(y_TO, expected_TO, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("scheme", ["w8a8", "llm-int8", "smoothquant"])
@pytest.mark.parametrize("num_features", [96, 3072])
def test_quantized_output_does_not_depend_on_the_int8_kernel(scheme, num_features, monkeypatch):
    torch.manual_seed(0)
    x_TI, w_OI = torch.randn(40, num_features), torch.randn(33, num_features)
    x_TI[:, 3], x_TI[5] = 80.0, 0.0
    scale_I = compute_smoothquant_scales(x_TI.abs().amax(dim=0), [w_OI])
    results = []
    for has_kernel in (True, False):
        monkeypatch.setattr(kernels, "is_int_mm_fast", lambda device, result=has_kernel: result)
        results.append(integer_matmul(scheme, x_TI, w_OI, scale_I))
    assert torch.equal(*results)


def test_integer_matmul_accepts_transposed_weight() -> None:
    torch.manual_seed(0)
    x_TI, w_OI = torch.randn(5, 24), torch.randn(24, 10).T
    y_TO = integer_matmul("w8a8", x_TI, w_OI, torch.ones(24))
    expected_TO = registry.SIMULATORS["w8a8"].prepare(w_OI, None).output(x_TI)
    torch.testing.assert_close(y_TO, expected_TO, rtol=1e-4, atol=1e-4)
