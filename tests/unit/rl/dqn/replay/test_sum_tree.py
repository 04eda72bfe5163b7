"""Tests for the sum tree against a linear prefix-sum search."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.rl.dqn.replay.sampling import SumTree


def find_by_linear_scan(values: list[int], mass: float) -> int:
    prefix_sum = 0
    for index, value in enumerate(values):
        prefix_sum += value
        if mass < prefix_sum:
            return index
    raise AssertionError


@settings(max_examples=40, deadline=None)
@given(num_leaves=st.sampled_from([1, 63, 64, 65, 500, 4097, 5000]), seed=st.integers(0, 1000))
def test_sum_tree_find_matches_linear_scan(num_leaves: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    tree, values = SumTree(num_leaves), np.zeros(num_leaves, int)
    for _ in range(5):
        indices = rng.integers(0, num_leaves, 20)
        # Duplicate indices get equal values; integers make every sum exact.
        new = rng.integers(0, 4, num_leaves)[indices]
        new[0] = values[indices[0]] = 1
        new[indices == indices[0]] = 1
        values[indices] = new
        tree.set(indices, new.astype(float))
        assert tree.total == values.sum()
        assert tree.values.tolist() == values.tolist()
        masses = np.concatenate([rng.random(10) * values.sum(), [0, values.sum() - 1]])
        leaves = tree.find(masses)
        assert leaves.tolist() == [find_by_linear_scan(values.tolist(), mass) for mass in masses]


@pytest.mark.parametrize("num_leaves", [40, 5000])
def test_sum_tree_never_selects_zero_leaf_despite_rounding(num_leaves: int) -> None:
    rng = np.random.default_rng(0)
    tree = SumTree(num_leaves)
    some = np.arange(0, num_leaves - 7, 3)
    tree.set(some, rng.random(len(some)) ** 8 + 1e-9)
    edges = np.cumsum(tree.values)[some]  # boundaries between leaves
    masses = np.concatenate([edges, np.nextafter(edges, 0), [tree.total, tree.total * (1 + 1e-9)]])
    assert np.isin(tree.find(masses), some).all()


def test_sum_tree_totals_do_not_depend_on_update_history() -> None:
    rng = np.random.default_rng(0)
    grown, written = SumTree(5000), SumTree(5000)
    for turn in range(100):  # shrinking values would expose leftover rounding error
        indices = rng.permutation(5000)[:1000]
        grown.set(indices, rng.random(1000) * 10.0 ** (9 - turn / 5))
    written.set(np.arange(5000), grown.values)
    assert written.total == grown.total
    masses = rng.random(1000) * grown.total
    assert (written.find(masses) == grown.find(masses)).all()
