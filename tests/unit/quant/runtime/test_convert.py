"""Tests for replacing linear layers with quantized layers that match fake quantization."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest
import torch
from quantized_models import quantize_model
from torch import nn
from torch.nn import functional as F

from mlscale.quant.runtime.convert import is_layer_replaceable
from mlscale.quant.runtime.fp8 import Fp8Linear
from mlscale.quant.runtime.layers import Int8Linear, Int8WeightOnlyLinear
from mlscale.quant.runtime.standalone import replace_modules
from mlscale.quant.schemes.declarations import RUNTIME_SCHEMES
from mlscale.quant.schemes.registry import SIMULATORS
from mlscale.quant.schemes.smoothquant import SmoothQuant, compute_smoothquant_scales
from mlscale.quant.structure.linears import find_linears

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mlscale.quant.schemes.registry import SchemeSimulator

    MakeModel = Callable[[str], Any]

RecordedCalls = list[tuple[str, torch.Tensor, torch.Tensor]]


@contextmanager
def record_calls(model: nn.Module, kinds: tuple[type, ...]) -> Iterator[RecordedCalls]:
    """Record the inputs and outputs of the modules of the given classes."""
    seen: RecordedCalls = []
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


def collect_input_maxima(model: nn.Module, ids: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return each layer's maximum input magnitudes, collected with independent hooks."""
    linears = {linear.module_name: linear for linear in find_linears(model).linears}
    kinds = tuple({type(linear.module) for linear in linears.values()})
    maxima: dict[str, torch.Tensor] = {}
    with torch.inference_mode(), record_calls(model, kinds) as seen:
        model(input_ids=ids)
    for name, x_TI, _ in seen:
        if name in linears:
            batch_max_I = x_TI.abs().amax(dim=0)
            maxima[name] = torch.maximum(maxima.get(name, batch_max_I), batch_max_I)
    return maxima


def calibrate_and_quantize(model: nn.Module, scheme: str, ids: torch.Tensor) -> Any:
    linears = find_linears(model).linears
    maxima = collect_input_maxima(model, ids)
    divisors = {
        linear.name: compute_smoothquant_scales(maxima[linear.name], [linear.weight])
        for linear in linears
    }
    return quantize_model(model, linears, scheme, maxima=maxima, divisors=divisors)


@pytest.mark.parametrize("scheme", RUNTIME_SCHEMES)
@pytest.mark.parametrize("name", ["llama", "gpt2", "bert", "albert"])
def test_quantized_model_layers_match_fake_quantization(
    make_model: MakeModel, name: str, scheme: str, ids: torch.Tensor
) -> None:
    model = make_model(name)
    linears = find_linears(model).linears
    weights = {layer.name: layer.weight.clone() for layer in linears}
    biases = {layer.name: getattr(layer.module, "bias", None) for layer in linears}
    maxima = collect_input_maxima(model, ids)
    records = calibrate_and_quantize(model, scheme, ids)
    assert {layer.name for layer in records} == set(weights)
    with (
        torch.inference_mode(),
        record_calls(model, (Int8Linear, Int8WeightOnlyLinear, Fp8Linear)) as seen,
    ):
        model(input_ids=ids)
    if scheme != "w4-group":
        assert {layer_name for layer_name, _, _ in seen} == set(weights)
    for layer_name, x_TI, y in seen:
        w_OI = weights[layer_name]
        reference_scheme: SchemeSimulator = SIMULATORS[scheme]
        if scheme == "smoothquant":
            reference_scheme = SmoothQuant(compute_smoothquant_scales(maxima[layer_name], [w_OI]))
        expected_TO = reference_scheme.prepare(w_OI, None).output(x_TI)
        bias_O = biases[layer_name]
        expected_TO = expected_TO if bias_O is None else expected_TO + bias_O
        torch.testing.assert_close(y.flatten(0, -2), expected_TO, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("scheme", RUNTIME_SCHEMES)
def test_quantized_model_stays_close_to_original_and_generates(
    make_model: MakeModel, scheme: str, ids: torch.Tensor
) -> None:
    model = make_model("gpt2")
    with torch.inference_mode():
        original = model(input_ids=ids).logits
        calibrate_and_quantize(model, scheme, ids)
        quantized = model(input_ids=ids).logits
    error = float((quantized - original).norm() / original.norm())
    assert 1e-4 < error < {"w4-group": 0.5, "fp8": 0.15}.get(scheme, 0.05)
    assert model.generate(ids, max_new_tokens=3, do_sample=False).shape == (2, 23)


def test_quantized_layer_info_reports_sizes_and_sqnr(
    make_model: MakeModel, ids: torch.Tensor
) -> None:
    model = make_model("gpt2")
    (info, *_) = [
        row
        for row in calibrate_and_quantize(model, "w8a8", ids)
        if row.name.endswith("h.0.mlp.c_fc")
    ]
    assert (info.features_in, info.features_out, info.is_transposed) == (32, 128, True)
    assert info.num_bytes == 32 * 128 + 4 * 128 + 4 * 128  # codes, scales, biases
    assert info.num_bytes_before == 4 * (32 * 128 + 128)
    assert 35 < info.weight_sqnr_db < 50


def test_quantize_layer_frees_float_weights(make_model: MakeModel, ids: torch.Tensor) -> None:
    model = make_model("llama")
    linears = find_linears(model).linears
    quantize_model(model, linears, "w8a8", maxima={}, divisors={})
    assert all(layer.module.weight is None for layer in linears)
    assert not any(isinstance(layer, nn.Linear) for layer in model.model.modules())
    assert isinstance(model.lm_head, nn.Linear)


def test_quantize_layer_replaces_all_modules_sharing_a_weight() -> None:
    first, second = nn.Linear(6, 4), nn.Linear(6, 4)
    second.weight = first.weight
    model = nn.ModuleDict({"first": first, "second": second, "again": first})
    x_TI = torch.randn(3, 6)
    expected = [layer(x_TI) for layer in model.values()]
    records = quantize_model(model, find_linears(model).linears, "w8a8", maxima={}, divisors={})
    assert [layer.name for layer in records] == ["first", "second"]
    assert model["again"] is model["first"]
    for module, y_TO in zip(model.values(), expected, strict=True):
        assert isinstance(module, Int8Linear)
        torch.testing.assert_close(module(x_TI), y_TO, rtol=0.1, atol=0.1)


def test_is_layer_replaceable_rejects_multihead_attention_projections() -> None:
    model = nn.ModuleDict({"a": nn.MultiheadAttention(8, 2), "b": nn.Conv2d(2, 3, 2)})
    model["c"] = nn.Linear(4, 4)
    replaceable = {
        linear.name: is_layer_replaceable(linear) for linear in find_linears(model).linears
    }
    assert replaceable == {
        "a.q": False,
        "a.k": False,
        "a.v": False,
        "a.out_proj": False,
        "b": True,
        "c": True,
    }


@pytest.mark.parametrize("scheme", ["w8a8", "w4-group"])
def test_quantized_conv_matches_fake_quantized_reference(scheme: str) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(6, 8, 3, stride=2, padding=1, dilation=1), nn.ReLU())
    x, conv = torch.randn(2, 6, 9, 7), model[0]
    (linear,) = find_linears(model).linears
    kernels = linear.weight.clone()
    rounded = SIMULATORS["w8" if scheme == "w8a8" else scheme].prepare(kernels, None).weight_OI
    images = x
    if scheme == "w8a8":  # one activation scale per image
        scales = x.abs().amax(dim=(1, 2, 3), keepdim=True) / 127
        images = (x / scales).round() * scales
    expected = F.conv2d(images, rounded.view_as(conv.weight), conv.bias, stride=2, padding=1).relu()
    quantize_model(model, [linear], scheme, maxima={}, divisors={})
    torch.testing.assert_close(model(x), expected, rtol=1e-5, atol=1e-5)


def test_replace_modules_updates_every_reference() -> None:
    old, new = nn.Linear(2, 2), nn.Linear(2, 2)
    model = nn.ModuleDict({"a": nn.Sequential(old), "b": old})
    replace_modules(model, {old: new})
    assert model["b"] is new
    assert next(model["a"].children()) is new


def test_is_layer_replaceable_rejects_convolutions_with_custom_padding() -> None:
    class Padded(nn.Conv2d):
        def forward(self, x):
            return super().forward(F.pad(x, (0, 1, 0, 1)))

    reflecting = nn.Conv1d(2, 2, 3, padding=1, padding_mode="reflect")
    model = nn.ModuleList([nn.Conv1d(2, 2, 3), reflecting, Padded(2, 2, 2)])
    assert [is_layer_replaceable(linear) for linear in find_linears(model).linears] == [
        True,
        False,
        False,
    ]
