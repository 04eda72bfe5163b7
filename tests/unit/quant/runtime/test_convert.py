"""Models of integer layers: what is replaced, and that it computes what fake quantization does."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from mlscale.quant.linears import find_linears
from mlscale.quant.runtime.convert import RUNTIMES, can_be_replaced, quantise_model, replace
from mlscale.quant.runtime.layers import Int8Linear
from mlscale.quant.schemes.registry import SCHEMES
from mlscale.quant.schemes.smoothquant import Smoothquant, smoothing_scale

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mlscale.quant.schemes.registry import Scheme

    Make = Callable[[str], Any]

Seen = list[tuple[str, torch.Tensor, torch.Tensor]]


@contextmanager
def watched(model: nn.Module, kinds: tuple[type, ...]) -> Iterator[Seen]:
    """Take down what comes into modules of some kinds, and what comes out."""
    seen: Seen = []
    handles = [
        module.register_forward_hook(
            lambda _, inputs, y, name=name: seen.append((name, inputs[0].flatten(0, -2), y))
        )
        for name, module in model.named_modules()
        if type(module) in kinds or isinstance(module, kinds)
    ]
    yield seen
    for handle in handles:
        handle.remove()


def calibrated(model: nn.Module, ids: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the largest magnitudes that matrices were fed, by a hook of the test's own."""
    linears = {one.module_name: one for one in find_linears(model).linears}
    kinds = tuple({type(one.module) for one in linears.values()})
    maxima: dict[str, torch.Tensor] = {}
    with torch.inference_mode(), watched(model, kinds) as seen:
        model(input_ids=ids)
    for name, x_TI, _ in seen:
        if name in linears:
            most_I = x_TI.abs().amax(dim=0)
            maxima[name] = torch.maximum(maxima.get(name, most_I), most_I)
    return maxima


def quantised(model: nn.Module, scheme: str, ids: torch.Tensor) -> Any:
    linears = find_linears(model).linears
    maxima = calibrated(model, ids)
    divisors = {one.name: smoothing_scale(maxima[one.name], [one.weight]) for one in linears}
    return quantise_model(model, linears, scheme, maxima=maxima, divisors=divisors)


@pytest.mark.parametrize("scheme", RUNTIMES)
@pytest.mark.parametrize("name", ["llama", "gpt2", "bert", "albert"])
def test_each_layer_computes_what_fake_quantization_does(
    make_model: Make, name: str, scheme: str, ids: torch.Tensor
) -> None:
    model = make_model(name)
    linears = find_linears(model).linears
    weights = {one.name: one.weight.clone() for one in linears}
    biases = {one.name: getattr(one.module, "bias", None) for one in linears}
    maxima = calibrated(model, ids)
    done = quantised(model, scheme, ids)
    assert {one.name for one in done} == set(weights)
    with torch.inference_mode(), watched(model, (Int8Linear,)) as seen:
        model(input_ids=ids)
    if scheme != "w4-group":
        assert {place for place, _, _ in seen} == set(weights)
    for place, x_TI, y in seen:
        w_OI = weights[place]
        how: Scheme = SCHEMES[scheme]
        if scheme == "smoothquant":
            how = Smoothquant(smoothing_scale(maxima[place], [w_OI]))
        expected_TO = how.prepare(w_OI, None).output(x_TI)
        bias_O = biases[place]
        expected_TO = expected_TO if bias_O is None else expected_TO + bias_O
        torch.testing.assert_close(y.flatten(0, -2), expected_TO, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("scheme", RUNTIMES)
def test_the_model_goes_on_as_before_but_for_rounding(
    make_model: Make, scheme: str, ids: torch.Tensor
) -> None:
    model = make_model("gpt2")
    with torch.inference_mode():
        exact = model(input_ids=ids).logits
        quantised(model, scheme, ids)
        rounded = model(input_ids=ids).logits
    error = float((rounded - exact).norm() / exact.norm())
    assert 1e-4 < error < (0.5 if scheme == "w4-group" else 0.05)
    assert model.generate(ids, max_new_tokens=3, do_sample=False).shape == (2, 23)


def test_sizes_and_ratios_are_told(make_model: Make, ids: torch.Tensor) -> None:
    model = make_model("gpt2")
    (one, *_) = [row for row in quantised(model, "w8a8", ids) if row.name.endswith("h.0.mlp.c_fc")]
    assert (one.features_in, one.features_out, one.is_transposed) == (32, 128, True)
    assert one.num_bytes == 32 * 128 + 4 * 128 + 4 * 128  # codes, scales, biases
    assert one.num_bytes_before == 4 * (32 * 128 + 128)
    assert 35 < one.weight_sqnr_db < 50


def test_float_weights_are_let_go(make_model: Make, ids: torch.Tensor) -> None:
    model = make_model("llama")
    linears = find_linears(model).linears
    quantise_model(model, linears, "w8a8", maxima={}, divisors={})
    assert all(one.module.weight is None for one in linears)
    assert not any(isinstance(one, nn.Linear) for one in model.model.modules())
    assert isinstance(model.lm_head, nn.Linear)


def test_modules_that_share_a_weight_are_all_replaced() -> None:
    first, second = nn.Linear(6, 4), nn.Linear(6, 4)
    second.weight = first.weight
    model = nn.ModuleDict({"first": first, "second": second, "again": first})
    x_TI = torch.randn(3, 6)
    exact = [one(x_TI) for one in model.values()]
    done = quantise_model(model, find_linears(model).linears, "w8a8", maxima={}, divisors={})
    assert [one.name for one in done] == ["first", "second"]
    assert model["again"] is model["first"]
    for module, y_TO in zip(model.values(), exact, strict=True):
        assert isinstance(module, Int8Linear)
        torch.testing.assert_close(module(x_TI), y_TO, rtol=0.1, atol=0.1)


def test_what_has_no_module_of_its_own_cannot_be_replaced() -> None:
    model = nn.ModuleDict({"a": nn.MultiheadAttention(8, 2), "b": nn.Conv2d(2, 3, 2)})
    model["c"] = nn.Linear(4, 4)
    found = {one.name: can_be_replaced(one) for one in find_linears(model).linears}
    assert found == {
        "a.q": False,
        "a.k": False,
        "a.v": False,
        "a.out_proj": False,
        "b": True,
        "c": True,
    }


@pytest.mark.parametrize("scheme", ["w8a8", "w4-group"])
def test_a_convolution_is_that_of_its_rounded_kernels(scheme: str) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(6, 8, 3, stride=2, padding=1, dilation=1), nn.ReLU())
    x, conv = torch.randn(2, 6, 9, 7), model[0]
    (linear,) = find_linears(model).linears
    kernels = linear.weight.clone()
    rounded = SCHEMES["w8" if scheme == "w8a8" else scheme].prepare(kernels, None).weight_OI
    images = x
    if scheme == "w8a8":  # an image has one scale
        steps = x.abs().amax(dim=(1, 2, 3), keepdim=True) / 127
        images = (x / steps).round() * steps
    expected = F.conv2d(images, rounded.view_as(conv.weight), conv.bias, stride=2, padding=1).relu()
    quantise_model(model, [linear], scheme, maxima={}, divisors={})
    torch.testing.assert_close(model(x), expected, rtol=1e-5, atol=1e-5)


def test_replacing_goes_everywhere() -> None:
    old, new = nn.Linear(2, 2), nn.Linear(2, 2)
    model = nn.ModuleDict({"a": nn.Sequential(old), "b": old})
    replace(model, old, new)
    assert model["b"] is new
    assert next(model["a"].children()) is new


def test_convolutions_that_do_more_than_convolve_are_not_replaced() -> None:
    class Padded(nn.Conv2d):
        def forward(self, x):
            return super().forward(F.pad(x, (0, 1, 0, 1)))

    reflecting = nn.Conv1d(2, 2, 3, padding=1, padding_mode="reflect")
    model = nn.ModuleList([nn.Conv1d(2, 2, 3), reflecting, Padded(2, 2, 2)])
    assert [can_be_replaced(one) for one in find_linears(model).linears] == [True, False, False]
