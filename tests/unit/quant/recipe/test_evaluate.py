"""Losses and divergences after quantization against a model whose matrices were rounded by hand."""

import copy
import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from mlscale.quant.linears import find_linears
from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.metrics.values import crest_rows, kurtosis_rows, spectral_norm
from mlscale.quant.recipe import evaluate
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.evaluate import measure, quantised_losses
from mlscale.quant.recipe.model import block_norms, logits_of, make_model
from mlscale.quant.recipe.quantities import DAMAGE, LOSSES, OUTLIERS, PAPERS, SHAPE
from mlscale.quant.schemes.quantizers import quantise_rows


@pytest.fixture
def model(config: RecipeConfig) -> nn.Module:
    made = make_model(config, 256, dropout=0.0, seed=0).eval()
    made.set_attn_implementation("eager")
    with torch.no_grad():
        for one in made.parameters():
            one.mul_(4)  # far enough from zero for rounding to show
    return made


@pytest.fixture
def windows() -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(0).integers(0, 256, (8, 17)))


def by_hand(exact: nn.Module, other: nn.Module, windows: torch.Tensor) -> tuple[float, ...]:
    """Return loss, divergence and agreement, position by position in float64."""
    nll, kl, agreed = [], [], []
    for window in windows:
        p = F.log_softmax(logits_of(exact, window[None, :-1])[0].double(), dim=1)
        q = F.log_softmax(logits_of(other, window[None, :-1])[0].double(), dim=1)
        nll += [-float(q[k, window[k + 1]]) for k in range(16)]
        kl += (p.exp() * (p - q)).sum(dim=1).tolist()
        agreed += [int(p[k].argmax() == q[k].argmax()) for k in range(16)]
    return float(np.mean(nll)), float(np.mean(kl)), float(np.mean(agreed))


@torch.no_grad()
def test_four_bits_are_those_of_rounded_weights(model: nn.Module, windows: torch.Tensor) -> None:
    rounded = copy.deepcopy(model)
    for linear in find_linears(rounded).linears:
        weight_OI = quantise_rows(linear.weight, bits=4).dequantise()
        linear.tensor.copy_(weight_OI.T)  # Conv1D keeps (I, O)
    loss, kl, agreed = by_hand(model, rounded, windows)
    before, _, _ = by_hand(model, model, windows)
    found = quantised_losses(model, model, "float32", windows)
    assert found["loss"] == pytest.approx(before, rel=1e-6)
    assert found["loss_w4"] == pytest.approx(loss, rel=1e-5)
    assert found["w4_change"] == pytest.approx((loss - before) / before, rel=1e-3)
    assert found["w4_kl"] == pytest.approx(kl, rel=1e-3)
    assert found["w4_top1"] == pytest.approx(agreed)
    assert agreed < 1 < found["w4_kl"] * 1e5


class RoundedConv(nn.Module):
    """Both sides in eight bits, by integers."""

    def __init__(self, conv: nn.Module) -> None:
        super().__init__()
        self.weight, self.bias = quantise_rows(conv.weight.T), conv.bias

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        tokens = quantise_rows(x.reshape(-1, x.shape[-1]))
        integers = tokens.codes.double() @ self.weight.codes.double().T
        y = integers * tokens.scale * self.weight.scale.T
        return y.float().view(*x.shape[:-1], -1) + self.bias


@torch.no_grad()
def test_eight_bits_are_those_of_integer_products(model: nn.Module, windows: torch.Tensor) -> None:
    rounded = copy.deepcopy(model)
    for linear in find_linears(rounded).linears:
        parent, _, child = linear.name.rpartition(".")
        setattr(rounded.get_submodule(parent), child, RoundedConv(linear.module))
    loss, kl, agreed = by_hand(model, rounded, windows)
    found = quantised_losses(model, model, "float32", windows)
    assert found["loss_w8a8"] == pytest.approx(loss, rel=1e-5)
    assert found["w8a8_kl"] == pytest.approx(kl, rel=0.02)
    assert found["w8a8_top1"] == pytest.approx(agreed, abs=0.01)
    assert 0 < found["w8a8_kl"] < found["w4_kl"]


def test_the_format_is_that_of_the_trained_model(model: nn.Module, windows: torch.Tensor) -> None:
    half = copy.deepcopy(model).bfloat16()
    found = quantised_losses(model, half, "bfloat16", windows)
    assert found.keys() == {*LOSSES, *DAMAGE}
    assert found["loss_format"] == pytest.approx(found["loss"], rel=0.02)
    assert found["loss_format"] != found["loss"]
    assert found["format_change"] == pytest.approx(found["loss_format"] / found["loss"] - 1)
    same = quantised_losses(model, model, "float32", windows)
    assert same["format_change"] == 0


def test_batches_make_no_difference(
    model: nn.Module, windows: torch.Tensor, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = quantised_losses(model, model, "float32", windows)
    monkeypatch.setattr(evaluate, "MOST_LOGITS", 1)
    assert quantised_losses(model, model, "float32", windows) == pytest.approx(whole, rel=1e-4)


@torch.no_grad()
def test_inputs_are_measured_where_matrices_take_them(
    model: nn.Module, windows: torch.Tensor
) -> None:
    seen: dict[str, list[torch.Tensor]] = {}
    linears = find_linears(model).linears
    hooks = [
        linear.module.register_forward_hook(
            lambda module, inputs, output, name=linear.name: seen.setdefault(name, []).append(
                inputs[0].flatten(0, 1)
            )
        )
        for linear in linears
    ]
    logits_of(model, windows[:, :-1])
    for hook in hooks:
        hook.remove()
    found = measure(model, windows)
    assert {*PAPERS, *SHAPE, *OUTLIERS} <= found.keys()
    inputs = {name: torch.cat(tensors) for name, tensors in seen.items()}
    assert found["crest"] == pytest.approx(
        np.mean([float(crest_rows(x).mean()) for x in inputs.values()]), rel=1e-5
    )
    assert found["kurtosis"] == pytest.approx(
        np.mean([float(kurtosis_rows(x).nanmean()) for x in inputs.values()]), rel=1e-5
    )
    assert found["max_abs"] == pytest.approx(max(float(x.abs().max()) for x in inputs.values()))
    first = inputs["transformer.h.0.attn.c_attn"]
    assert found["token_std/attention in"] == pytest.approx(
        float(first.std(dim=1, correction=0).mean()), rel=1e-5
    )
    weight_OI = linears[0].weight
    error = first - quantise_rows(first).dequantise()
    assert found["rmse/attention in"] == pytest.approx(
        float(error.square().mean().sqrt()), rel=1e-4
    )
    rounded = quantise_rows(first).dequantise() @ quantise_rows(weight_OI).dequantise().T
    assert found["sqnr_db/attention in"] == pytest.approx(
        sqnr_db(first @ weight_OI.T, rounded), abs=0.01
    )
    assert found["spectral_norm"] == pytest.approx(
        np.mean([float(torch.linalg.matrix_norm(one.weight, 2)) for one in linears]), rel=1e-4
    )
    assert found["spectral_norm"] == pytest.approx(
        np.mean([spectral_norm(one.weight) for one in linears])
    )


@torch.no_grad()
def test_outliers_are_found_where_gains_make_them(model: nn.Module, windows: torch.Tensor) -> None:
    attention, feed_forward = block_norms(model)
    for norm in (attention, feed_forward):
        norm.weight.fill_(1.0)
    calm = measure(model, windows)
    for norm, feature in ((attention, 3), (feed_forward, 3), (feed_forward, 5)):
        norm.weight[feature] *= 50
    found = measure(model, windows)
    assert calm["features_6"] == 0
    assert found["features_6"] == 2  # 3 at both sites, 5 at one
    assert found["gain_std"] > calm["gain_std"] == 0
    assert found["crest"] > calm["crest"]
    assert math.isfinite(found["kurtosis"])
    assert found["sqnr_db/attention in"] < calm["sqnr_db/attention in"]
