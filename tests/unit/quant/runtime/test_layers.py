"""Tests that quantized layers match fake quantization and propagate invalid values."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional as F

from mlscale.core.errors import UserError
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.runtime import kernels, layers, weight
from mlscale.quant.runtime.convert import make_quantized_linear
from mlscale.quant.runtime.layers import (
    Int4Linear,
    Int8Linear,
    LlmInt8Linear,
    pack_int4,
    unpack_int4,
)
from mlscale.quant.schemes.declarations import EXPORT_SCHEMES, RUNTIME_SCHEMES
from mlscale.quant.schemes.quantizers import quantize_groups
from mlscale.quant.schemes.registry import SIMULATORS

INTEGER_SCHEMES = [name for name in RUNTIME_SCHEMES if not EXPORT_SCHEMES[name].is_float]


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


def randn(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def make_inputs(scheme: str, features: int = 200) -> torch.Tensor:
    x_TI = randn(20, features)
    if scheme in {"llm-int8", "smoothquant"}:
        x_TI[:, [3, 50]] *= 40
    return x_TI


@pytest.mark.parametrize("scheme", RUNTIME_SCHEMES)
@pytest.mark.parametrize("backend", ["packed", "integers", "floats"])
def test_quantized_linear_matches_fake_quantization(
    scheme: str, backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if backend != "packed":
        monkeypatch.setattr(weight, "select_cpu_backend", lambda: None)
    if backend == "floats":
        monkeypatch.setattr(kernels, "is_int_mm_correct", lambda device: False)
    x_TI, w_OI, bias_O = make_inputs(scheme), randn(30, 200, seed=1), randn(30, seed=2)
    maxima_I = x_TI.abs().amax(dim=0)
    layer = make_quantized_linear(scheme, w_OI, bias_O, maxima_I=maxima_I)
    expected_TO = SIMULATORS[scheme].prepare(w_OI, maxima_I).output(x_TI) + bias_O
    torch.testing.assert_close(layer(x_TI), expected_TO, rtol=1e-5, atol=1e-4)
    assert sqnr_db(x_TI @ w_OI.T, layer(x_TI) - bias_O) < 60  # quantization did take place


@given(seed=st.integers(0, 1000), tokens=st.integers(2, 9), features=st.integers(1, 90))
@settings(max_examples=40, deadline=None)
def test_int8_linear_matches_fake_quantization_for_any_shape(
    seed: int, tokens: int, features: int
) -> None:
    x_TI, w_OI = randn(tokens, features, seed=seed) ** 3, randn(7, features, seed=seed + 1)
    expected_TO = SIMULATORS["w8a8"].prepare(w_OI, None).output(x_TI)
    scale = float(expected_TO.abs().max())
    torch.testing.assert_close(
        Int8Linear.from_float(w_OI)(x_TI), expected_TO, rtol=1e-5, atol=1e-5 * scale
    )


@pytest.mark.parametrize("scheme", RUNTIME_SCHEMES)
def test_quantized_linear_preserves_shapes_and_dtypes(scheme: str) -> None:
    w_OI, bias_O = randn(5, 8), randn(5, seed=1)
    layer = make_quantized_linear(scheme, w_OI, bias_O, maxima_I=torch.ones(8))
    assert layer(randn(2, 3, 8)).shape == (2, 3, 5)
    assert layer(randn(8)).shape == (5,)
    assert layer(torch.zeros(0, 8)).shape == (0, 5)
    for kind in (torch.bfloat16, torch.float16, torch.float32):
        for tokens in (1, 4):
            assert layer(randn(tokens, 8).to(kind)).dtype == kind
    assert (layer.in_features, layer.out_features) == (8, 5)
    assert "8, 5, bias=True" in repr(layer)


@pytest.mark.parametrize("scheme", INTEGER_SCHEMES)
def test_small_int8_linear_skips_activation_quantization_for_single_token(scheme: str) -> None:
    w_OI, bias_O, x_1I = randn(6, 64), randn(6, seed=1), randn(1, 64, seed=2)
    x_1I[0, 3] = 30
    layer = make_quantized_linear(scheme, w_OI, bias_O, maxima_I=x_1I[0].abs())
    for _ in range(2):  # the second call uses the cached weight
        torch.testing.assert_close(layer(x_1I), F.linear(x_1I, layer.weight, bias_O))
    torch.testing.assert_close(layer(x_1I.bfloat16()).float(), layer(x_1I), rtol=0.02, atol=0.1)


@pytest.mark.parametrize("scheme", ["w8a8", "llm-int8", "smoothquant"])
def test_large_int8_linear_quantizes_activations_for_single_token(
    scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layers, "SMALL_LAYER_MAX_WEIGHTS", 0)
    w_OI, x_1I = randn(6, 64), randn(1, 64, seed=2)
    x_1I[0, 3] = 30
    layer = make_quantized_linear(scheme, w_OI, maxima_I=x_1I[0].abs())
    expected_1O = SIMULATORS[scheme].prepare(w_OI, x_1I[0].abs()).output(x_1I)
    torch.testing.assert_close(layer(x_1I), expected_1O, rtol=1e-5, atol=1e-4)
    assert not torch.allclose(layer(x_1I), F.linear(x_1I, layer.weight), rtol=1e-4, atol=1e-3)


@pytest.mark.parametrize("scheme", INTEGER_SCHEMES)
def test_dequantized_weight_is_within_quantization_step(scheme: str) -> None:
    w_OI = randn(9, 64)
    layer = make_quantized_linear(scheme, w_OI, maxima_I=torch.full((64,), 2.0))
    bits = 4 if scheme == "w4-group" else 8
    step = float(w_OI.abs().max()) / (2 ** (bits - 1) - 1)
    error = float((layer.weight - w_OI).abs().max())
    assert 0 < error < step * (1 if scheme != "smoothquant" else 2)


@pytest.mark.parametrize("scheme", RUNTIME_SCHEMES)
def test_quantized_linear_uses_quarter_or_eighth_of_float32_memory(scheme: str) -> None:
    layer = make_quantized_linear(scheme, randn(64, 256), maxima_I=torch.ones(256))
    size = sum(buffer.numel() * buffer.element_size() for buffer in layer.buffers())
    assert size / (4 * 64 * 256) < (0.16 if scheme == "w4-group" else 0.29)
    assert not list(layer.parameters())


@pytest.mark.parametrize("scheme", RUNTIME_SCHEMES)
def test_quantized_linear_state_dict_round_trips(scheme: str) -> None:
    x_TI = make_inputs(scheme)
    layer = make_quantized_linear(
        scheme, randn(30, 200, seed=1), randn(30), maxima_I=x_TI.abs().amax(dim=0)
    )
    blank = make_quantized_linear(
        scheme, torch.ones(30, 200), torch.ones(30), maxima_I=x_TI.abs().amax(0)
    )
    blank.load_state_dict(layer.state_dict())
    assert torch.equal(blank(x_TI), layer(x_TI))


@pytest.mark.parametrize("scheme", RUNTIME_SCHEMES)
def test_quantized_linear_accepts_inputs_that_require_grad(scheme: str) -> None:
    layer = make_quantized_linear(scheme, randn(5, 8), randn(5), maxima_I=torch.ones(8))
    for tokens in (1, 4):
        x_TI = randn(tokens, 8)
        assert torch.equal(layer(x_TI.clone().requires_grad_()), layer(x_TI))


@pytest.mark.parametrize("scheme", RUNTIME_SCHEMES)
@pytest.mark.parametrize("broken", [math.nan, math.inf])
def test_quantized_linear_confines_non_finite_input_to_its_row(scheme: str, broken: float) -> None:
    x_TI = randn(3, 64)
    x_TI[1, 5] = broken
    y_TO = make_quantized_linear(scheme, randn(4, 64), maxima_I=torch.ones(64))(x_TI)
    assert not y_TO[1].isfinite().any()
    assert y_TO[[0, 2]].isfinite().all()


def test_llm_int8_linear_stores_float16_weights_only_for_calibrated_outliers() -> None:
    maxima_I = torch.ones(64)
    maxima_I[[7, 40]] = 6.0
    layer = LlmInt8Linear.from_float_with_outliers(randn(9, 64), maxima_I)
    assert layer.kept.tolist() == [7, 40]
    assert layer.kept_weight.dtype == torch.float16
    assert not len(LlmInt8Linear.from_float_with_outliers(randn(9, 64)).kept)


def test_llm_int8_linear_uses_int8_weights_for_uncalibrated_outliers() -> None:
    w_OI, x_TI = randn(9, 64), randn(4, 64, seed=1)
    x_TI[:, 5] = 50.0
    exact_TO = x_TI @ w_OI.T
    seen = sqnr_db(
        exact_TO, LlmInt8Linear.from_float_with_outliers(w_OI, x_TI.abs().amax(dim=0))(x_TI)
    )
    unseen = sqnr_db(exact_TO, LlmInt8Linear.from_float_with_outliers(w_OI)(x_TI))
    plain = sqnr_db(exact_TO, Int8Linear.from_float(w_OI)(x_TI))
    assert seen > unseen + 3 > plain + 6


@pytest.mark.parametrize("outliers", [[7], [7, 40], [3], [63], [3, 7, 20, 40, 63]])
def test_llm_int8_linear_mixes_stored_and_dequantized_outlier_weights(outliers: list[int]) -> None:
    maxima_I, x_TI = torch.ones(64), torch.zeros(len(outliers) + 1, 64)
    maxima_I[[7, 30, 40]] = 6.0
    x_TI[range(len(outliers)), outliers] = 8.0
    layer = LlmInt8Linear.from_float_with_outliers(randn(9, 64), maxima_I)
    assert torch.equal(layer(x_TI)[:-1], 8 * layer.weight[:, outliers].T)


def test_llm_int8_linear_stores_float32_weights_if_float16_overflows() -> None:
    w_OI = torch.tensor([[1e6, 1.0]])
    layer = LlmInt8Linear.from_float_with_outliers(w_OI, torch.tensor([9.0, 1.0]))
    assert layer.kept_weight.dtype == torch.float32
    y_TO = layer(torch.tensor([[10.0, 0.5], [8.0, 0.5]]))
    assert y_TO[:, 0].tolist() == pytest.approx([1e7, 8e6], rel=1e-4)


@given(rows=st.integers(1, 5), columns=st.integers(1, 9), seed=st.integers(0, 99))
@settings(max_examples=30, deadline=None)
def test_pack_int4_round_trips(rows: int, columns: int, seed: int) -> None:
    rng = torch.Generator().manual_seed(seed)
    codes_OI = torch.randint(-7, 8, (rows, columns), generator=rng).to(torch.int8)
    pairs_OP = pack_int4(codes_OI)
    assert (pairs_OP.dtype, pairs_OP.shape) == (torch.uint8, (rows, (columns + 1) // 2))
    assert torch.equal(unpack_int4(pairs_OP, columns), codes_OI)


def test_int4_linear_handles_odd_width_and_partial_group() -> None:
    w_OI, x_TI = randn(5, 67), randn(3, 67, seed=1)
    layer = Int4Linear.from_float(w_OI)
    assert layer.scale.shape == (5, 2)
    torch.testing.assert_close(layer(x_TI), x_TI @ quantize_groups(w_OI, 64).dequantize().T)


def test_make_quantized_linear_rejects_unknown_scheme_and_missing_maxima() -> None:
    with pytest.raises(UserError, match="unknown scheme 'w8a9'") as caught:
        make_quantized_linear("w8a9", torch.eye(2))
    assert "'w8a8'" in caught.value.hint
    assert "w8a8, w8, llm-int8, smoothquant, w4-group" in caught.value.hint
    with pytest.raises(ValueError, match="smoothquant needs calibrated maxima"):
        make_quantized_linear("smoothquant", torch.eye(2))
