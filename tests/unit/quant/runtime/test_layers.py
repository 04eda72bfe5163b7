"""Integer layers agree with fake quantization, and show what is broken."""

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
from mlscale.quant.runtime.convert import RUNTIMES, int8_linear
from mlscale.quant.runtime.layers import Int4Linear, Int8Linear, MixedInt8Linear, packed, unpacked
from mlscale.quant.schemes.quantizers import quantise_groups
from mlscale.quant.schemes.registry import SCHEMES


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


def draw(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def inputs(scheme: str, features: int = 200) -> torch.Tensor:
    x_TI = draw(20, features)
    if scheme in {"llm-int8", "smoothquant"}:
        x_TI[:, [3, 50]] *= 40
    return x_TI


@pytest.mark.parametrize("scheme", RUNTIMES)
@pytest.mark.parametrize("way", ["packed", "integers", "floats"])
def test_integers_and_fake_quantization_agree_to_rounding(
    scheme: str, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if way != "packed":
        monkeypatch.setattr(weight, "best_way", lambda: None)
    if way == "floats":
        monkeypatch.setattr(kernels, "integers_work", lambda device: False)
    x_TI, w_OI, bias_O = inputs(scheme), draw(30, 200, seed=1), draw(30, seed=2)
    maxima_I = x_TI.abs().amax(dim=0)
    layer = int8_linear(scheme, w_OI, bias_O, maxima_I=maxima_I)
    expected_TO = SCHEMES[scheme].prepare(w_OI, maxima_I).output(x_TI) + bias_O
    torch.testing.assert_close(layer(x_TI), expected_TO, rtol=1e-5, atol=1e-4)
    assert sqnr_db(x_TI @ w_OI.T, layer(x_TI) - bias_O) < 60  # it is quantized at all


@given(seed=st.integers(0, 1000), tokens=st.integers(2, 9), features=st.integers(1, 90))
@settings(max_examples=40, deadline=None)
def test_any_shape_agrees(seed: int, tokens: int, features: int) -> None:
    x_TI, w_OI = draw(tokens, features, seed=seed) ** 3, draw(7, features, seed=seed + 1)
    expected_TO = SCHEMES["w8a8"].prepare(w_OI, None).output(x_TI)
    scale = float(expected_TO.abs().max())
    torch.testing.assert_close(
        Int8Linear.rounded(w_OI)(x_TI), expected_TO, rtol=1e-5, atol=1e-5 * scale
    )


@pytest.mark.parametrize("scheme", RUNTIMES)
def test_shapes_and_types_are_those_of_a_linear_layer(scheme: str) -> None:
    w_OI, bias_O = draw(5, 8), draw(5, seed=1)
    layer = int8_linear(scheme, w_OI, bias_O, maxima_I=torch.ones(8))
    assert layer(draw(2, 3, 8)).shape == (2, 3, 5)
    assert layer(draw(8)).shape == (5,)
    assert layer(torch.zeros(0, 8)).shape == (0, 5)
    for kind in (torch.bfloat16, torch.float16, torch.float32):
        for tokens in (1, 4):
            assert layer(draw(tokens, 8).to(kind)).dtype == kind
    assert (layer.in_features, layer.out_features) == (8, 5)
    assert "8, 5, bias=True" in repr(layer)


@pytest.mark.parametrize("scheme", RUNTIMES)
def test_a_single_token_on_a_small_weight_is_not_rounded(scheme: str) -> None:
    w_OI, bias_O, x_1I = draw(6, 64), draw(6, seed=1), draw(1, 64, seed=2)
    x_1I[0, 3] = 30
    layer = int8_linear(scheme, w_OI, bias_O, maxima_I=x_1I[0].abs())
    for _ in range(2):  # the second time from the weight that is kept
        torch.testing.assert_close(layer(x_1I), F.linear(x_1I, layer.weight, bias_O))
    torch.testing.assert_close(layer(x_1I.bfloat16()).float(), layer(x_1I), rtol=0.02, atol=0.1)


@pytest.mark.parametrize("scheme", ["w8a8", "llm-int8", "smoothquant"])
def test_a_single_token_on_a_large_weight_is(scheme: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layers, "SMALL", 0)
    w_OI, x_1I = draw(6, 64), draw(1, 64, seed=2)
    x_1I[0, 3] = 30
    layer = int8_linear(scheme, w_OI, maxima_I=x_1I[0].abs())
    expected_1O = SCHEMES[scheme].prepare(w_OI, x_1I[0].abs()).output(x_1I)
    torch.testing.assert_close(layer(x_1I), expected_1O, rtol=1e-5, atol=1e-4)
    assert not torch.allclose(layer(x_1I), F.linear(x_1I, layer.weight), rtol=1e-4, atol=1e-3)


@pytest.mark.parametrize("scheme", RUNTIMES)
def test_the_weight_is_what_the_codes_stand_for(scheme: str) -> None:
    w_OI = draw(9, 64)
    layer = int8_linear(scheme, w_OI, maxima_I=torch.full((64,), 2.0))
    bits = 4 if scheme == "w4-group" else 8
    step = float(w_OI.abs().max()) / (2 ** (bits - 1) - 1)
    error = float((layer.weight - w_OI).abs().max())
    assert 0 < error < step * (1 if scheme != "smoothquant" else 2)


@pytest.mark.parametrize("scheme", RUNTIMES)
def test_weights_take_a_quarter_or_an_eighth(scheme: str) -> None:
    layer = int8_linear(scheme, draw(64, 256), maxima_I=torch.ones(256))
    size = sum(one.numel() * one.element_size() for one in layer.buffers())
    assert size / (4 * 64 * 256) < (0.16 if scheme == "w4-group" else 0.29)
    assert not list(layer.parameters())


@pytest.mark.parametrize("scheme", RUNTIMES)
def test_a_state_that_is_saved_brings_the_layer_back(scheme: str) -> None:
    x_TI = inputs(scheme)
    layer = int8_linear(scheme, draw(30, 200, seed=1), draw(30), maxima_I=x_TI.abs().amax(dim=0))
    blank = int8_linear(scheme, torch.ones(30, 200), torch.ones(30), maxima_I=x_TI.abs().amax(0))
    blank.load_state_dict(layer.state_dict())
    assert torch.equal(blank(x_TI), layer(x_TI))


@pytest.mark.parametrize("scheme", RUNTIMES)
def test_tokens_that_want_a_gradient_are_taken(scheme: str) -> None:
    layer = int8_linear(scheme, draw(5, 8), draw(5), maxima_I=torch.ones(8))
    for tokens in (1, 4):
        x_TI = draw(tokens, 8)
        assert torch.equal(layer(x_TI.clone().requires_grad_()), layer(x_TI))


@pytest.mark.parametrize("scheme", RUNTIMES)
@pytest.mark.parametrize("broken", [math.nan, math.inf])
def test_what_is_broken_shows_and_stays_in_its_row(scheme: str, broken: float) -> None:
    x_TI = draw(3, 64)
    x_TI[1, 5] = broken
    y_TO = int8_linear(scheme, draw(4, 64), maxima_I=torch.ones(64))(x_TI)
    assert not y_TO[1].isfinite().any()
    assert y_TO[[0, 2]].isfinite().all()


def test_mixed_layers_keep_the_weights_of_calibrated_outliers_alone() -> None:
    maxima_I = torch.ones(64)
    maxima_I[[7, 40]] = 6.0
    layer = MixedInt8Linear.mixed(draw(9, 64), maxima_I)
    assert layer.kept.tolist() == [7, 40]
    assert layer.kept_weight.dtype == torch.float16
    assert not len(MixedInt8Linear.mixed(draw(9, 64)).kept)


def test_outliers_that_calibration_did_not_see_have_weights_of_eight_bit() -> None:
    w_OI, x_TI = draw(9, 64), draw(4, 64, seed=1)
    x_TI[:, 5] = 50.0
    exact_TO = x_TI @ w_OI.T
    seen = sqnr_db(exact_TO, MixedInt8Linear.mixed(w_OI, x_TI.abs().amax(dim=0))(x_TI))
    unseen = sqnr_db(exact_TO, MixedInt8Linear.mixed(w_OI)(x_TI))
    plain = sqnr_db(exact_TO, Int8Linear.rounded(w_OI)(x_TI))
    assert seen > unseen + 3 > plain + 6


def test_kept_weights_that_float16_cannot_hold_stay_float32() -> None:
    w_OI = torch.tensor([[1e6, 1.0]])
    layer = MixedInt8Linear.mixed(w_OI, torch.tensor([9.0, 1.0]))
    assert layer.kept_weight.dtype == torch.float32
    y_TO = layer(torch.tensor([[10.0, 0.5], [8.0, 0.5]]))
    assert y_TO[:, 0].tolist() == pytest.approx([1e7, 8e6], rel=1e-4)


@given(rows=st.integers(1, 5), columns=st.integers(1, 9), seed=st.integers(0, 99))
@settings(max_examples=30, deadline=None)
def test_four_bits_are_packed_and_unpacked(rows: int, columns: int, seed: int) -> None:
    rng = torch.Generator().manual_seed(seed)
    codes_OI = torch.randint(-7, 8, (rows, columns), generator=rng).to(torch.int8)
    pairs_OP = packed(codes_OI)
    assert (pairs_OP.dtype, pairs_OP.shape) == (torch.uint8, (rows, (columns + 1) // 2))
    assert torch.equal(unpacked(pairs_OP, columns), codes_OI)


def test_an_odd_number_of_features_and_a_short_group() -> None:
    w_OI, x_TI = draw(5, 67), draw(3, 67, seed=1)
    layer = Int4Linear.rounded(w_OI)
    assert layer.scale.shape == (5, 2)
    torch.testing.assert_close(layer(x_TI), x_TI @ quantise_groups(w_OI, 64).dequantise().T)


def test_an_unknown_scheme_and_missing_maxima() -> None:
    with pytest.raises(UserError, match="unknown scheme 'w8a9'") as caught:
        int8_linear("w8a9", torch.eye(2))
    assert caught.value.hint == (
        "did you mean 'w8a8'? schemes: w8a8, llm-int8, smoothquant, w4-group"
    )
    with pytest.raises(ValueError, match="smoothquant needs calibrated maxima"):
        int8_linear("smoothquant", torch.eye(2))
