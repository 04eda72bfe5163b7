"""Tests of entropy, efficiency, redundancy, Gini and parity against reference values."""

from __future__ import annotations

import math

import numpy as np
import pytest

from mlscale.tokenize.evaluation.metrics import (
    compute_marker_redundancy,
    renyi_efficiency,
    renyi_entropy,
)
from mlscale.tokenize.evaluation.parallel import compute_gini, compute_parity


def test_renyi_entropy_of_order_one_is_shannon_entropy() -> None:
    assert renyi_entropy(np.array([2, 1, 0, 1]), 1) == pytest.approx(1.5)


def test_renyi_entropy_of_order_two_is_collision_entropy() -> None:
    assert renyi_entropy(np.array([2, 1, 1]), 2) == pytest.approx(-math.log2(6 / 16))


def test_renyi_entropy_converges_to_shannon_as_alpha_approaches_one() -> None:
    counts = np.array([5, 3, 1, 1])
    assert renyi_entropy(counts, 1 + 1e-7) == pytest.approx(renyi_entropy(counts, 1), abs=1e-5)


def test_renyi_efficiency_is_one_for_uniform_token_usage() -> None:
    assert renyi_efficiency(np.full(8, 3), 8) == pytest.approx(1)
    assert renyi_efficiency(np.array([4, 4, 0, 0]), 4) == pytest.approx(0.5)
    assert math.isnan(renyi_efficiency(np.zeros(4, int), 4))


def test_marker_redundancy_counts_tokens_differing_only_by_marker() -> None:
    pieces = ["▁", "▁the", "the", "▁a", "n", "▁▁"]
    # The duplicates are "the" and the bare marker.
    assert compute_marker_redundancy(pieces, "▁") == pytest.approx(2 / 6)
    assert compute_marker_redundancy(["a", "##a", "##b"], "##") == pytest.approx(1 / 3)
    assert compute_marker_redundancy(["a", "##a"], "") == 0


def test_gini_matches_reference_for_equal_and_unequal_costs() -> None:
    # All pairs: 2 * (1 + 3 + 2) = 12, over 2 * 9 * (7 / 3).
    assert compute_gini(np.array([[7.0, 7.0, 7.0], [4.0, 1.0, 2.0]])) == pytest.approx([0, 12 / 42])


def test_gini_equals_normalized_mean_pairwise_difference() -> None:
    costs = np.random.default_rng(3).random((1, 9))
    pairs = np.abs(costs[0][:, None] - costs[0]).mean()
    assert compute_gini(costs) == pytest.approx([pairs / (2 * costs.mean())])


def test_parity_is_relative_to_first_language() -> None:
    assert compute_parity(np.array([[20.0, 30.0, 10.0]])) == pytest.approx(
        np.array([[1, 1.5, 0.5]])
    )
