"""Rotations: orthogonal, Hadamard where they can be, and without effect by themselves."""

from __future__ import annotations

import pytest
import torch

from mlscale.quant.schemes.hadamard import paley, paley_order, rotation, sylvester

WITH_HADAMARD = [1, 2, 4, 12, 20, 28, 36, 128, 576, 768]
WITHOUT = [3, 7, 18, 92, 100]


@pytest.mark.parametrize("order", [1, 2, 4, 12, 20, 24, 28, 36, 44, 60])
def test_paley_and_sylvester_make_hadamard_matrices(order: int) -> None:
    h = sylvester(order) if order <= 4 else paley(order)
    assert h.shape == (order, order)
    assert torch.equal(h.abs(), torch.ones(order, order))
    assert torch.equal(h @ h.T, order * torch.eye(order))


@pytest.mark.parametrize(
    ("size", "order"),
    [(1, 1), (64, 1), (12, 12), (768, 12), (576, 36), (1536, 12), (20, 20), (92, None), (6, None)],
)
def test_which_factor_is_taken(size: int, order: int | None) -> None:
    assert paley_order(size) == order


@pytest.mark.parametrize("size", WITH_HADAMARD + WITHOUT)
def test_rotations_are_orthogonal(size: int) -> None:
    turn = rotation(size)
    assert turn.kind == ("hadamard" if size in WITH_HADAMARD else "qr")
    q_II = turn.apply(torch.eye(size))
    torch.testing.assert_close(q_II @ q_II.T, torch.eye(size), rtol=0, atol=1e-5)
    if turn.kind == "hadamard":
        torch.testing.assert_close(q_II.abs(), torch.full((size, size), size**-0.5))


@pytest.mark.parametrize("size", [48, 92])
def test_a_product_stays_what_it_is(size: int) -> None:
    rng = torch.Generator().manual_seed(0)
    x_TI, w_OI = torch.randn(5, size, generator=rng), torch.randn(3, size, generator=rng)
    turn = rotation(size)
    torch.testing.assert_close(turn.apply(x_TI) @ turn.apply(w_OI).T, x_TI @ w_OI.T)


def test_a_single_large_feature_is_spread_over_all() -> None:
    x_TI = torch.zeros(1, 576)
    x_TI[0, 5] = 1
    assert rotation(576).apply(x_TI).abs().max().item() == pytest.approx(576**-0.5)


@pytest.mark.parametrize("size", [48, 92])
def test_seeds_make_rotations(size: int) -> None:
    x_TI = torch.eye(size)
    first, same, other = (rotation(size, seed).apply(x_TI) for seed in (1, 1, 2))
    assert torch.equal(first, same)
    assert not torch.equal(first, other)
