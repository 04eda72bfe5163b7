"""Tests that folding SmoothQuant scales into norms preserves the output or is skipped."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.quant.analysis.calibration import calibrate
from mlscale.quant.quantize import fold
from mlscale.quant.quantize.transforms import ReferenceOutput

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.quant.analysis.prober import Prober

    MakeModel = Callable[[str], Any]
    MakeProber = Callable[[Any], Prober]

IDS = torch.arange(40).view(2, 20)


def perturb_norms(model: Any) -> Any:
    for parameter in model.parameters():
        if parameter.dim() == 1:
            parameter.data += 0.3 * torch.randn_like(parameter)
    return model


def fold_and_compare(prober: Prober, keep: str = "nothing") -> dict[str, str]:
    """Apply the folds, assert that the logits are unchanged, and return why layers were skipped."""
    model = prober.model
    state = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    chosen = [linear for linear in prober.coverage.linears if not linear.name.endswith(keep)]
    with torch.no_grad():
        expected = model(IDS).logits
    reference = ReferenceOutput(prober)
    plan = fold.plan_norm_folds(prober, chosen, calibrate(prober).scales, reference)
    assert all(torch.equal(tensor, state[name]) for name, tensor in model.state_dict().items())
    fold.apply_norm_folds(plan.folds, reference)
    with torch.no_grad():
        torch.testing.assert_close(model(IDS).logits, expected, rtol=1e-4, atol=1e-4)
    reasons = {layer.name: layer.reason for layer in plan.skipped}
    for linear in chosen:
        is_unchanged = torch.equal(linear.tensor, state[f"{linear.name}.weight"])
        assert is_unchanged == (linear.name in reasons)
    return {
        name: reason for name, reason in reasons.items() if reason != fold.REASON_NO_PRECEDING_NORM
    }


@pytest.mark.parametrize("name", ["llama", "gpt2", "gemma3"])
def test_norm_folds_cover_every_norm_of_pre_norm_model(
    name: str, make_model: MakeModel, make_prober: MakeProber
) -> None:
    prober = make_prober(perturb_norms(make_model(name)))
    assert len(prober.wiring.gains) == 4
    assert fold_and_compare(prober) == {}


def test_norm_folds_skip_norms_that_feed_residual_stream(
    make_model: MakeModel, make_prober: MakeProber
) -> None:
    reasons = fold_and_compare(make_prober(perturb_norms(make_model("bert"))))
    assert list(reasons.values()) == [fold.REASON_FOLD_CHANGES_OUTPUT] * 8


def test_norm_folds_skip_only_norm_with_side_branch(
    make_model: MakeModel, make_prober: MakeProber
) -> None:
    model = perturb_norms(make_model("llama"))
    model.model.layers[1].mlp.register_forward_hook(lambda _, args, output: output + 0.1 * args[0])
    names = [f"model.layers.1.mlp.{part}_proj" for part in ("gate", "up")]
    assert fold_and_compare(make_prober(model)) == dict.fromkeys(
        names, fold.REASON_FOLD_CHANGES_OUTPUT
    )


def test_norm_folds_skip_norm_that_is_nonlinear_in_its_weight(
    make_model: MakeModel, make_prober: MakeProber
) -> None:
    class ExpNorm(nn.RMSNorm):
        def forward(self, x: Tensor) -> Tensor:
            return nn.functional.rms_norm(x, (32,)) * self.weight.exp()

    model = make_model("llama")
    model.model.layers[0].input_layernorm = ExpNorm(32)
    names = [f"model.layers.0.self_attn.{part}_proj" for part in "qkv"]
    assert fold_and_compare(make_prober(model)) == dict.fromkeys(
        names, fold.REASON_NORM_NOT_LINEAR_IN_GAIN
    )


def test_norm_folds_skip_layers_with_tied_weights(
    make_model: MakeModel, make_prober: MakeProber
) -> None:
    model = perturb_norms(make_model("llama"))
    first, second = model.model.layers
    second.mlp.up_proj.weight = first.mlp.up_proj.weight
    reasons = fold_and_compare(make_prober(model))
    assert reasons["model.layers.0.mlp.up_proj"] == fold.REASON_FOLD_CHANGES_OUTPUT
    assert not any("self_attn" in name for name in reasons)


def test_norm_folds_skip_norm_that_feeds_unquantized_layer(
    make_model: MakeModel, make_prober: MakeProber
) -> None:
    reasons = fold_and_compare(make_prober(make_model("llama")), keep="0.mlp.up_proj")
    assert reasons == {"model.layers.0.mlp.gate_proj": fold.REASON_NORM_FEEDS_KEPT_LAYER}


@pytest.mark.parametrize("name", ["llama", "gemma3"])
def test_folded_norms_are_exact_in_both_16_bit_dtypes(
    name: str, make_model: MakeModel, make_prober: MakeProber
) -> None:
    model = perturb_norms(make_model(name))
    layer = model.model.layers[0]
    offset = 1.0 if name == "gemma3" else 0.0
    layer.input_layernorm.weight.data[0] = -offset  # a gain of zero
    layer.self_attn.q_proj.weight.data[:, 1] = 1e4  # a tiny divisor
    for projection in (layer.self_attn.q_proj, layer.self_attn.k_proj, layer.self_attn.v_proj):
        projection.weight.data[:, 2] = 0  # a huge divisor: 1 + weight is close to zero
    prober = make_prober(model)
    assert fold_and_compare(prober) == {}
    for norm in prober.wiring.gains:
        weight = model.get_submodule(norm).weight
        assert torch.equal(weight.bfloat16().float(), weight)
        assert torch.equal(weight.half().float(), weight)
