"""GPTQ against a slow loop written from its formula, and what it is there for.

Shape letters: T tokens; I input and O output features.
"""

from __future__ import annotations

import pytest
import torch

from mlscale.quant.schemes.gptq import DAMPING, HessianError, gptq
from mlscale.quant.schemes.quantizers import quantise_groups


def inputs(num_tokens: int, num_in: int, seed: int = 0) -> torch.Tensor:
    """Return features that go together, of very different sizes."""
    rng = torch.Generator().manual_seed(seed)
    mixed = torch.randn(num_tokens, num_in, generator=rng) @ torch.randn(
        num_in, num_in, generator=rng
    )
    return mixed * torch.logspace(-1, 1, num_in)[torch.randperm(num_in, generator=rng)]


def slow(w: torch.Tensor, x: torch.Tensor, group: int) -> torch.Tensor:
    """Round a feature, solve for the best change of all later ones, and go on."""
    products = (x.T @ x).double()
    damping = DAMPING * products.diagonal().mean()
    products += damping * torch.eye(len(products))
    scale = quantise_groups(w, group).scale.double().repeat_interleave(group, dim=1)
    left, values = w.double().clone(), torch.zeros_like(w).double()
    order = (x.T @ x).diagonal().argsort(descending=True).tolist()
    for place, feature in enumerate(order):
        step = scale[:, feature]
        values[:, feature] = (left[:, feature] / step).round().clamp(-7, 7) * step
        later = order[place + 1 :]
        if later:
            error = left[:, feature] - values[:, feature]
            change = torch.linalg.solve(products[later][:, later], products[later, feature])
            left[:, later] += error[:, None] * change
    return values


@pytest.mark.parametrize(("num_in", "group"), [(24, 8), (160, 32)])
def test_it_is_the_slow_loop(num_in: int, group: int) -> None:
    w, x = torch.randn(6, num_in, generator=torch.Generator().manual_seed(1)), inputs(500, num_in)
    found = gptq(w, x.T @ x, group).dequantise().double()
    expected = slow(w, x, group)
    agree = torch.isclose(found, expected, atol=1e-5).double().mean()
    assert agree > 0.99  # a tie may fall the other way in float32


def test_it_beats_rounding_to_nearest_on_what_it_was_fed_and_on_more() -> None:
    w = torch.randn(64, 128, generator=torch.Generator().manual_seed(1))
    x, unseen = inputs(2000, 128).split(1000)
    nearest = quantise_groups(w, 32).dequantise() - w
    error = gptq(w, x.T @ x, 32).dequantise() - w
    for tokens in (x, unseen):
        assert (tokens @ error.T).norm() < 0.8 * (tokens @ nearest.T).norm()


def test_features_that_were_never_fed_are_rounded_to_nearest() -> None:
    w = torch.randn(5, 16, generator=torch.Generator().manual_seed(1))
    found = gptq(w, torch.zeros(16, 16), 8)
    assert torch.equal(found.codes, quantise_groups(w, 8).codes)


def test_inputs_that_are_multiples_of_one_another() -> None:
    w = torch.randn(5, 16, generator=torch.Generator().manual_seed(1))
    x = torch.arange(1.0, 5)[:, None] * torch.ones(16)
    assert gptq(w, x.T @ x, 16).dequantise().isfinite().all()


@pytest.mark.parametrize(
    ("value", "cause"), [(torch.inf, "NaN or infinite"), (1e9, "not positive definite")]
)
def test_gptq_raises_for_an_unusable_hessian(value: float, cause: str) -> None:
    hessian_II = torch.tensor([[1.0, value], [value, 1.0]])
    with pytest.raises(HessianError, match=cause):
        gptq(torch.ones(3, 2), hessian_II, group=2)
