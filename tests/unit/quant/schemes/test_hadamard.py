"""Tests for Hadamard and random orthogonal rotations."""

from __future__ import annotations

import pytest
import torch

from mlscale.quant.schemes.hadamard import (
    find_paley_order,
    make_paley_matrix,
    make_rotation,
    make_sylvester_matrix,
)

HADAMARD_SIZES = [1, 2, 4, 12, 20, 28, 36, 128, 576, 768]
NON_HADAMARD_SIZES = [3, 7, 18, 92, 100]


@pytest.mark.parametrize("order", [1, 2, 4, 12, 20, 24, 28, 36, 44, 60])
def test_paley_and_sylvester_make_hadamard_matrices(order: int) -> None:
    h = make_sylvester_matrix(order) if order <= 4 else make_paley_matrix(order)
    assert h.shape == (order, order)
    assert torch.equal(h.abs(), torch.ones(order, order))
    assert torch.equal(h @ h.T, order * torch.eye(order))


@pytest.mark.parametrize(
    ("size", "order"),
    [(1, 1), (64, 1), (12, 12), (768, 12), (576, 36), (1536, 12), (20, 20), (92, None), (6, None)],
)
def test_find_paley_order_returns_smallest_factor(size: int, order: int | None) -> None:
    assert find_paley_order(size) == order


@pytest.mark.parametrize("size", HADAMARD_SIZES + NON_HADAMARD_SIZES)
def test_make_rotation_returns_orthogonal_transform(size: int) -> None:
    rotation = make_rotation(size)
    assert rotation.kind == ("hadamard" if size in HADAMARD_SIZES else "qr")
    q_II = rotation.apply(torch.eye(size))
    torch.testing.assert_close(q_II @ q_II.T, torch.eye(size), rtol=0, atol=1e-5)
    if rotation.kind == "hadamard":
        torch.testing.assert_close(q_II.abs(), torch.full((size, size), size**-0.5))


@pytest.mark.parametrize("size", [48, 92])
def test_rotation_preserves_matmul(size: int) -> None:
    rng = torch.Generator().manual_seed(0)
    x_TI, w_OI = torch.randn(5, size, generator=rng), torch.randn(3, size, generator=rng)
    rotation = make_rotation(size)
    torch.testing.assert_close(rotation.apply(x_TI) @ rotation.apply(w_OI).T, x_TI @ w_OI.T)


def test_hadamard_rotation_spreads_outlier_evenly() -> None:
    x_TI = torch.zeros(1, 576)
    x_TI[0, 5] = 1
    assert make_rotation(576).apply(x_TI).abs().max().item() == pytest.approx(576**-0.5)


@pytest.mark.parametrize("size", [48, 92])
def test_rotation_is_determined_by_seed(size: int) -> None:
    x_TI = torch.eye(size)
    first, same, other = (make_rotation(size, seed).apply(x_TI) for seed in (1, 1, 2))
    assert torch.equal(first, same)
    assert not torch.equal(first, other)
