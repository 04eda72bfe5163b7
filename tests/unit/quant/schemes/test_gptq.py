"""Tests for GPTQ against a direct implementation of its formula.

Shape letters: T tokens; I input and O output features.
"""

from __future__ import annotations

import pytest
import torch

from mlscale.quant.schemes.gptq import (
    HESSIAN_DAMPING,
    HessianError,
    compute_relative_damping,
    factor_hessian,
)
from mlscale.quant.schemes.int4 import (
    compute_absmax_scales,
    quantize_int4,
    search_int4_scales,
    search_positive_scales,
)
from mlscale.quant.schemes.quantizers import quantize_groups


def make_inputs(num_tokens: int, num_in: int, seed: int = 0) -> torch.Tensor:
    """Return correlated features with very different magnitudes."""
    rng = torch.Generator().manual_seed(seed)
    mixed = torch.randn(num_tokens, num_in, generator=rng) @ torch.randn(
        num_in, num_in, generator=rng
    )
    return mixed * torch.logspace(-1, 1, num_in)[torch.randperm(num_in, generator=rng)]


def quantize_gptq(w, hessian_II, group):
    return quantize_int4([compute_absmax_scales(w, factor_hessian(hessian_II), group)])[0]


def reference_gptq(w: torch.Tensor, x: torch.Tensor, group: int) -> torch.Tensor:
    """Quantize one feature at a time, solving for the optimal update of all later features."""
    hessian = (x.T @ x).double()
    damping = HESSIAN_DAMPING * hessian.diagonal().mean()
    hessian += damping * torch.eye(len(hessian))
    scale = quantize_groups(w, group).scale.double().repeat_interleave(group, dim=1)
    remaining, values = w.double().clone(), torch.zeros_like(w).double()
    order = (x.T @ x).diagonal().argsort(descending=True).tolist()
    for index, feature in enumerate(order):
        step = scale[:, feature]
        values[:, feature] = (remaining[:, feature] / step).round().clamp(-7, 7) * step
        later = order[index + 1 :]
        if later:
            error = remaining[:, feature] - values[:, feature]
            change = torch.linalg.solve(hessian[later][:, later], hessian[later, feature])
            remaining[:, later] += error[:, None] * change
    return values


@pytest.mark.parametrize(("num_in", "group"), [(24, 8), (160, 32)])
def test_gptq_matches_reference_implementation(num_in: int, group: int) -> None:
    w, x = (
        torch.randn(6, num_in, generator=torch.Generator().manual_seed(1)),
        make_inputs(500, num_in),
    )
    actual = quantize_gptq(w, x.T @ x, group).dequantize().double()
    expected = reference_gptq(w, x, group)
    agree = torch.isclose(actual, expected, atol=1e-5).double().mean()
    assert agree > 0.99  # a tie may fall the other way in float32


def test_gptq_beats_round_to_nearest_on_calibration_and_held_out_data() -> None:
    w = torch.randn(64, 128, generator=torch.Generator().manual_seed(1))
    x, unseen = make_inputs(2000, 128).split(1000)
    nearest = quantize_groups(w, 32).dequantize() - w
    error = quantize_gptq(w, x.T @ x, 32).dequantize() - w
    for tokens in (x, unseen):
        assert (tokens @ error.T).norm() < 0.8 * (tokens @ nearest.T).norm()


def test_gptq_with_zero_hessian_equals_round_to_nearest() -> None:
    w = torch.randn(5, 16, generator=torch.Generator().manual_seed(1))
    quantized = quantize_gptq(w, torch.zeros(16, 16), 8)
    assert torch.equal(quantized.codes, quantize_groups(w, 8).codes)


def test_gptq_handles_rank_deficient_hessian() -> None:
    w = torch.randn(5, 16, generator=torch.Generator().manual_seed(1))
    x = torch.arange(1.0, 5)[:, None] * torch.ones(16)
    assert quantize_gptq(w, x.T @ x, 16).dequantize().isfinite().all()


@pytest.mark.parametrize(
    ("value", "cause"), [(torch.inf, "NaN or infinite"), (1e9, "not positive definite")]
)
def test_gptq_rejects_non_finite_or_indefinite_hessian(value: float, cause: str) -> None:
    hessian_II = torch.tensor([[1.0, value], [value, 1.0]])
    with pytest.raises(HessianError, match=cause):
        quantize_gptq(torch.ones(3, 2), hessian_II, group=2)


def test_searched_scales_are_positive_use_all_levels_and_beat_absmax():
    w = torch.randn(64, 128, generator=torch.Generator().manual_seed(1))
    w[0], w[1], w[2] = 0, w[1].abs(), -w[2].abs()
    x, unseen = make_inputs(2000, 128).split(1000)
    factor = factor_hessian(x.T @ x, compute_relative_damping)
    (searched,) = quantize_int4([search_int4_scales(w, factor, 32)])
    assert (searched.scale > 0).all()
    assert searched.codes.unique().tolist() == list(range(-8, 8))
    assert not searched.dequantize()[0].any()
    absmax = quantize_gptq(w, x.T @ x, 32)
    new, old = ((unseen @ (item.dequantize() - w).T).norm() for item in (searched, absmax))
    assert new < 0.85 * old


def test_scale_search_recovers_an_exact_grid():
    levels = torch.tensor([[-8.0, 3, 0, 5, 7, -2, 1, -6]]).T
    scales = torch.tensor([[0.25, 3.0], [2.0, 0.01]])
    w = levels * scales.repeat_interleave(4, 0)
    torch.testing.assert_close(search_positive_scales(w, torch.ones(8), 4), scales)
