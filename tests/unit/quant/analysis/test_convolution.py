"""Tests of the probe's figures for convolutions against the layers of the export.

Shape letters: I input and O output features.
"""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.quant import probe_model
from mlscale.quant.analysis.convolution import prepare_convolution
from mlscale.quant.analysis.layer_inputs import ConvPatches
from mlscale.quant.analysis.outputs import simulate_uncalibrated
from mlscale.quant.runtime.convert import make_quantized_linear
from mlscale.quant.runtime.convolution import QuantizedConv
from mlscale.quant.schemes.declarations import RUNTIME_SCHEMES
from mlscale.quant.schemes.registry import SIMULATORS


def export(conv: nn.Module, scheme: str, x: Tensor) -> QuantizedConv:
    maxima_I = ConvPatches(x, conv.kernel_size, conv.stride, conv.padding, conv.dilation).maxima
    w_OI = conv.weight.detach().flatten(1)
    return QuantizedConv.from_conv(conv, make_quantized_linear(scheme, w_OI, maxima_I=maxima_I))


def compute_error(actual: Tensor, expected: Tensor) -> float:
    return float((actual - expected).detach().square().sum() / expected.detach().square().sum())


@pytest.mark.parametrize("num_dims", [1, 2, 3])
def test_probe_model_measures_every_scheme_as_it_is_exported(num_dims: int) -> None:
    torch.manual_seed(0)
    conv = getattr(nn, f"Conv{num_dims}d")(4, 8, 2, stride=2, bias=False)
    x = torch.randn(3, 4, *[5] * num_dims)
    x[0].view(-1)[-1] = 40  # no patch has it, but it sets the scale of its example
    x[1].view(-1)[0] = 9  # an outlier for LLM.int8()
    tables = probe_model(nn.Sequential(conv), [x, x], full=True).tables
    end_to_end = {row["scheme"]: row["quantization_error"] for row in tables["model"]}
    (layer,) = tables["layers"]
    for scheme in RUNTIME_SCHEMES:
        error = compute_error(export(conv, scheme, x)(x), conv(x))
        assert end_to_end[scheme] == pytest.approx(error, rel=1e-3)
        assert 10 ** (-layer["sqnr_db"][scheme] / 10) == pytest.approx(error, rel=1e-3)
    assert end_to_end["hadamard"] == end_to_end["w8a8"]
    error = tables["recommendation"]["models"]["w8a8"]["error"]
    assert error == pytest.approx(end_to_end["w8a8"], rel=1e-3)
    crest = x.flatten(1).abs().amax(1) / x.flatten(1).square().mean(1).sqrt()
    assert layer["crest"] == pytest.approx(float(crest.mean()))


def test_predicted_error_includes_the_rounding_that_neighboring_patches_share() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(1, 8, 3, bias=False), nn.Conv2d(8, 1, 1, bias=False))
    for conv in model:  # the kernels are exact in int8, and every channel adds the same error
        nn.init.ones_(conv.weight)
    x = torch.randn(64, 1, 26, 26)
    x[:, 0, 0, 0] = 50
    blurred = nn.Sequential(model, nn.AvgPool2d(6))
    row = probe_model(blurred, [x]).tables["layers"][0]
    error = compute_error(blurred[1](model[1](export(model[0], "w8a8", x)(x))), blurred(x))
    assert row["rank_score"] == pytest.approx(error, rel=0.2)


@pytest.mark.parametrize("scheme", SIMULATORS)
def test_prepare_convolution_approximates_the_convolution(scheme: str) -> None:
    torch.manual_seed(0)
    x, w_OI = torch.randn(2, 3, 9), torch.randn(4, 6)
    patches = ConvPatches(x, (2,), 1, 0, 1)
    layer = prepare_convolution(scheme, w_OI, patches.maxima, torch.full((6,), 2.0))
    assert 0 < compute_error(layer.convolve(patches), patches.rows @ w_OI.T) < 0.02


@pytest.mark.parametrize("scheme", ["w8a8", "fp8", "w4-group"])
def test_simulate_uncalibrated_matches_the_exported_convolution(scheme: str) -> None:
    torch.manual_seed(0)
    conv, x = nn.Conv1d(4, 3, 4, bias=False), torch.randn(2, 4, 9)
    y = simulate_uncalibrated(
        scheme, ConvPatches(x, (4,), 1, 0, 1), conv.weight.detach().flatten(1)
    )
    torch.testing.assert_close(y.view(2, -1, 3).mT, export(conv, scheme, x)(x))


def test_quantized_conv_treats_an_input_without_a_batch_dimension_as_one_example() -> None:
    x = torch.randn(1, 3, 5, 5, generator=torch.Generator().manual_seed(0))
    layer = export(nn.Conv2d(3, 4, 3, bias=False), "w8a8", x)
    torch.testing.assert_close(layer(x[0]), layer(x)[0])


@pytest.mark.parametrize("shape", [(6, 1, 8, 8), (6, 2, 3, 4, 4), (6, 20, 1), (6, 1)])
def test_cosine_similarity_of_narrow_outputs_is_per_example(shape: tuple[int, ...]) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, torch.Size(shape[1:]).numel()), nn.Unflatten(1, shape[1:]))
    x = torch.randn(6, 16)
    x[:, 0] = 100  # a coarse scale, so that some signs change
    model[0].weight.data[:, 0] = 0
    layer = make_quantized_linear("w8a8", model[0].weight.detach(), model[0].bias.detach())
    expected, actual = model[0](x).detach(), layer(x)
    if shape == (6, 1):
        expected, actual = expected.T, actual.T
    cosine = float(F.cosine_similarity(expected, actual).mean())
    assert cosine < 0.999
    assert probe_model(model, [x]).metrics["hidden_cosine"].value == pytest.approx(cosine, rel=1e-4)
