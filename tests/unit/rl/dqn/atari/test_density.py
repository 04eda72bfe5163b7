"""Tests for latent novelty estimators against dense formulas, loops and known values."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.rl.dqn.atari.density import (
    KnnNovelty,
    LowRankGaussian,
    NoveltyEstimator,
    RecentLatentBuffer,
    compute_knn_distance,
    compute_ridge_mahalanobis,
)


def make_rng(seed: int = 0) -> np.random.Generator:
    return np.random.default_rng(seed)


def as_float32(values: object) -> np.ndarray:
    return np.array(values, np.float32)


def sample_normal(seed: int, *shape: int) -> np.ndarray:
    return make_rng(seed).normal(size=shape).astype(np.float32)


def make_estimator(kind: str, window: int = 6, num_features: int = 3) -> NoveltyEstimator:
    if kind == "low_rank":
        return LowRankGaussian(window, num_features, ridge=0.1)
    return KnnNovelty(window, num_features, num_neighbors=2)


ESTIMATOR_KINDS = ["low_rank", "neighbors"]


def test_recent_latent_buffer_evicts_oldest_latents() -> None:
    recent = RecentLatentBuffer(4, 1)
    recent.add(as_float32([[0], [1], [2]]))
    assert recent.latents.ravel().tolist() == [0, 1, 2]
    recent.add(as_float32([[3], [4], [5]]))
    assert sorted(recent.latents.ravel()) == [2, 3, 4, 5]
    assert recent.num_seen == 6


def test_ridge_mahalanobis_known_values_with_fewer_latents_than_features() -> None:
    recent = as_float32([[3, 5, 5], [-1, 5, 5]])
    # Mean (1, 5, 5), variances (8, 0, 0), their mean 8/3; ridge 3/4 adds 2: diag(10, 2, 2).
    x = as_float32([[1, 5, 5], [11, 5, 5], [1, 7, 5], [6, 5, 6]])
    assert compute_ridge_mahalanobis(recent, x, 0.75) == pytest.approx([0, 10, 2, 3], abs=1e-5)


def test_ridge_mahalanobis_known_values_with_more_latents_than_features() -> None:
    recent = as_float32([[1, 0], [-1, 0], [0, 2], [0, -2]])
    # Mean 0, variances (2/3, 8/3), their mean 5/3; ridge 0.2 adds 1/3: diag(1, 3).
    got = compute_ridge_mahalanobis(recent, as_float32([[0, 0], [2, 3], [1, 0]]), 0.2)
    assert got == pytest.approx([0, 7, 1], abs=1e-6)


@settings(max_examples=30, deadline=None)
@given(
    num=st.integers(2, 40),
    width=st.integers(2, 30),
    ridge=st.sampled_from([0.001, 0.01, 1.0]),
    seed=st.integers(0, 99),
)
def test_ridge_mahalanobis_matches_dense_formula(
    num: int, width: int, ridge: float, seed: int
) -> None:
    # Correlated features far from 0, as latents are.
    recent = sample_normal(seed, num, width) @ sample_normal(seed + 1, width, width) + 3
    x = recent[:1] + sample_normal(seed + 2, 5, width)
    covariance = np.cov(recent.astype("f8").T)
    covariance += ridge * np.trace(covariance) / width * np.eye(width)
    y = x.astype("f8") - recent.mean(0, dtype="f8")
    dense = np.einsum("nd,de,ne->n", y, np.linalg.inv(covariance), y)
    np.testing.assert_allclose(
        compute_ridge_mahalanobis(recent, x, ridge), dense, rtol=2e-3, atol=1e-3
    )


def test_ridge_mahalanobis_is_finite_for_constant_latents() -> None:
    got = compute_ridge_mahalanobis(
        np.ones((5, 3), np.float32), as_float32([[1, 1, 1], [1, 1, 1.5]]), 0.1
    )
    assert np.isfinite(got).all()
    assert got[1] > got[0]


def test_knn_distance_matches_known_values() -> None:
    recent = as_float32([[0, 0], [3, 4], [30, 40]])
    assert compute_knn_distance(recent, as_float32([[0, 0], [3, 0]]), 2) == pytest.approx(
        [2.5, 3.5], abs=1e-4
    )
    assert compute_knn_distance(recent, as_float32([[0, 0]]), 9) == pytest.approx(
        [55 / 3], rel=1e-6
    )


@settings(max_examples=30, deadline=None)
@given(num=st.integers(1, 30), k=st.integers(1, 8), seed=st.integers(0, 99))
def test_knn_distance_matches_reference_loop(num: int, k: int, seed: int) -> None:
    recent, x = sample_normal(seed, num, 4) + 5, sample_normal(seed + 1, 6, 4) + 5
    slow = [np.mean(sorted(np.linalg.norm(recent - row, axis=1))[:k]) for row in x]
    np.testing.assert_allclose(compute_knn_distance(recent, x, k), slow, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("kind", ESTIMATOR_KINDS)
def test_novelty_is_lower_for_visited_latents(kind: str) -> None:
    density = make_estimator(kind)
    z = as_float32([[1, 1, 1], [1, 1.2, 1]])
    for _ in range(5):
        density.add(z)
    assert density.num_seen == 10
    visited, other = density.novelty(as_float32([[1, 1.1, 1], [-4, 1, 3]]))
    assert visited < other


@pytest.mark.parametrize("kind", ESTIMATOR_KINDS)
def test_novelty_estimator_state_dict_round_trip(kind: str) -> None:
    density, other = make_estimator(kind), make_estimator(kind)
    density.add(sample_normal(0, 4, 3))
    density.add(sample_normal(1, 4, 3))
    tensors, state = density.state_dict()
    before = {name: tensor.clone() for name, tensor in tensors.items()}
    other.load_state_dict(tensors, state)
    for number in range(2, 4):
        z, x = sample_normal(number, 2, 3), sample_normal(number + 10, 50, 3)
        np.testing.assert_array_equal(density.novelty(x), other.novelty(x))
        density.add(z)
        other.add(z)
    assert density.num_seen == other.num_seen == 12
    assert all(before[name].equal(tensor) for name, tensor in tensors.items())
