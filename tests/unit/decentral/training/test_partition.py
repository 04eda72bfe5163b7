"""Data partitioning and batch order: coverage, shard sizes, seeding and label skew."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.decentral.training.partition import (
    compute_batch_size_and_steps,
    compute_largest_class_fraction,
    make_batch_indices,
    partition_dirichlet,
    partition_iid,
)


def assert_every_example_once(parts: list[np.ndarray], num_examples: int) -> None:
    assert sorted(np.concatenate(parts).tolist()) == list(range(num_examples))
    sizes = [len(part) for part in parts]
    assert max(sizes) - min(sizes) <= 1
    assert min(sizes) >= 1


@given(st.integers(1, 200), st.integers(1, 40), st.integers(0, 9))
@settings(max_examples=60, deadline=None)
def test_iid_partition_covers_each_example_once(examples: int, ranks: int, seed: int) -> None:
    examples = max(examples, ranks)
    parts = partition_iid(examples, ranks, np.random.default_rng(seed))
    assert len(parts) == ranks
    assert_every_example_once(parts, examples)


@given(
    st.lists(st.integers(0, 6), min_size=1, max_size=200),
    st.integers(1, 20),
    st.floats(1e-4, 1e4),
    st.integers(0, 9),
    st.sampled_from(["total", "per-class"]),
)
def test_dirichlet_partition_covers_each_example_once(
    labels: list[int], ranks: int, alpha: float, seed: int, convention: str
) -> None:
    ranks = min(ranks, len(labels))
    parts = partition_dirichlet(
        np.array(labels) * 3, ranks, alpha, np.random.default_rng(seed), convention=convention
    )
    assert len(parts) == ranks
    assert_every_example_once(parts, len(labels))


def compute_class_fractions(labels: np.ndarray, parts: list[np.ndarray]) -> np.ndarray:
    return np.array([np.bincount(labels[part], minlength=10) / len(part) for part in parts])


def test_dirichlet_alpha_controls_label_skew() -> None:
    labels = np.random.default_rng(0).permutation(np.repeat(np.arange(10), 500))
    rng = np.random.default_rng(1)
    skewed = compute_class_fractions(labels, partition_dirichlet(labels, 5, 0.01, rng))
    assert np.median(skewed.max(axis=1)) > 0.4  # a shard of 1,000 needs two classes of 500
    assert np.median((skewed > 0.01).sum(axis=1)) <= 4
    even = compute_class_fractions(labels, partition_dirichlet(labels, 5, 1e5, rng))
    assert abs(even - 0.1).max() < 0.04


def test_dirichlet_partition_has_beta_binomial_variance() -> None:
    labels = np.repeat(np.arange(2), [6_000, 14_000])
    alpha, size = 3.0, 100
    parts = partition_dirichlet(labels, 200, alpha, np.random.default_rng(0))
    fractions = [(labels[part] == 0).mean() for part in parts]
    # Class counts are beta-binomial, because the class probability is itself random.
    expected = 0.3 * 0.7 / size * (1 + (size - 1) / (alpha + 1))
    assert np.var(fractions) == pytest.approx(expected, rel=0.2)


@pytest.mark.parametrize(("convention", "concentration"), [("total", 0.1), ("per-class", 1.0)])
def test_dirichlet_convention_matches_skew_of_numpy_dirichlet(convention, concentration) -> None:
    labels = np.arange(30_000) % 10
    rng = np.random.default_rng(0)
    parts = partition_dirichlet(labels, 300, 1.0, rng, convention=convention)
    counts = rng.multinomial(100, rng.dirichlet(np.full(10, concentration), 5_000))
    skew = np.mean([compute_largest_class_fraction(labels[part]) for part in parts])
    assert skew == pytest.approx(counts.max(axis=1).mean() / 100, abs=0.04)


def test_per_class_dirichlet_approaches_iid_for_imbalanced_classes() -> None:
    labels = np.repeat(np.arange(2), [9_000, 1_000])
    parts = partition_dirichlet(labels, 10, 1e5, np.random.default_rng(0), convention="per-class")
    assert [labels[part].mean() for part in parts] == pytest.approx([0.1] * 10, abs=0.05)


def test_default_dirichlet_partition_equals_that_of_version_0_4_0() -> None:
    parts = partition_dirichlet(np.arange(12) % 5, 3, 0.5, np.random.default_rng(0))
    assert [part.tolist() for part in parts] == [[4, 6, 9, 11], [2, 3, 7, 8], [0, 1, 5, 10]]


def test_data_partitions_are_deterministic_per_rng_seed() -> None:
    labels = np.arange(100) % 10
    for split in (
        lambda rng: partition_iid(100, 4, rng),
        lambda rng: partition_dirichlet(labels, 4, 0.5, rng),
    ):
        first, same, other = (split(np.random.default_rng(seed)) for seed in (0, 0, 1))
        assert all((a == b).all() for a, b in zip(first, same, strict=True))
        assert any((a != b).any() for a, b in zip(first, other, strict=True))


def test_batch_indices_shuffle_shard_by_epoch_seed_and_rank() -> None:
    part = np.arange(100, 123)
    batches = make_batch_indices(part, 0, 7, 3, 5)
    assert batches.shape == (4, 5)
    assert len(set(batches.ravel().tolist())) == 20
    assert set(batches.ravel().tolist()) < set(part.tolist())
    assert (make_batch_indices(part, 0, 7, 3, 5) == batches).all()
    for other in (
        make_batch_indices(part, 1, 7, 3, 5),
        make_batch_indices(part, 0, 8, 3, 5),
        make_batch_indices(part, 0, 7, 2, 5),
    ):
        assert (other != batches).any()
    assert part.tolist() == list(range(100, 123))  # the input is not modified


def test_batch_indices_drop_different_examples_each_epoch() -> None:
    part = np.arange(7)
    seen = {int(i) for epoch in range(20) for i in make_batch_indices(part, epoch, 0, 0, 4).ravel()}
    assert seen == set(range(7))


def test_shard_smaller_than_batch_size_forms_one_batch() -> None:
    batches = make_batch_indices(np.array([4, 9, 2]), 0, 0, 0, 8)
    assert batches.shape == (1, 3)
    assert sorted(batches[0].tolist()) == [2, 4, 9]


def test_steps_per_epoch_are_limited_by_smallest_shard() -> None:
    parts = [np.arange(10), np.arange(9), np.arange(30)]
    assert [compute_batch_size_and_steps(parts, batch) for batch in (3, 5, 10, 50)] == [
        (3, 3),
        (5, 1),
        (9, 1),
        (9, 1),
    ]


def test_data_partition_errors_include_invalid_values() -> None:
    rng = np.random.default_rng(0)
    with pytest.raises(UserError, match=r"^3 training examples cannot be split over 4 ranks$"):
        partition_iid(3, 4, rng)
    with pytest.raises(UserError, match=r"^3 training examples cannot be split over 4 ranks$"):
        partition_dirichlet(np.zeros(3, np.int64), 4, 1.0, rng)
    with pytest.raises(UserError, match="over 4 ranks with at least 8 each"):
        partition_dirichlet(np.zeros(30, np.int64), 4, 1.0, rng, min_examples=8)
    with pytest.raises(UserError, match="Dirichlet alpha must be positive, got 0"):
        partition_dirichlet(np.zeros(30, np.int64), 4, 0.0, rng)
    with pytest.raises(UserError, match="number of ranks must be at least 1"):
        partition_iid(3, 0, rng)
    with pytest.raises(ValueError, match="size 4 from 0"):
        make_batch_indices(np.empty(0, np.int64), 0, 0, 0, 4)
