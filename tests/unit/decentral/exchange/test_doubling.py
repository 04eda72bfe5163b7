"""Recursive doubling: correct window sums, and the topologies to which it applies."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from mixing_matrices import mixing_from_dense

from mlscale.decentral.exchange.doubling import (
    count_doubling_rounds,
    count_doubling_sends,
    count_sends_per_rank,
    find_doubling_plan,
    plan_doubling_rounds,
)
from mlscale.decentral.graphs.registry import make_graph


@pytest.mark.parametrize(("k", "expected"), [(4, 3), (10, 5), (62, 10), (64, 7), (112, 9), (0, 0)])
def test_recursive_doubling_message_counts_match_reference(k: int, expected: int) -> None:
    assert count_doubling_sends(k + 1) == expected


@given(st.integers(1, 80), st.integers(0, 20))
def test_recursive_doubling_computes_window_sum_with_predicted_message_count(
    window: int, beyond: int
) -> None:
    num_ranks = window + beyond
    values = np.random.default_rng(0).integers(0, 1000, num_ranks)
    sums, parts, sends = values, np.zeros_like(values), 0
    for step in plan_doubling_rounds(window):
        received = [
            np.array([sums[source] for source in column])
            for column in zip(*(step.sources(r, num_ranks) for r in range(num_ranks)), strict=True)
        ]
        for rank in range(num_ranks):  # every receive has a matching send
            for source in step.sources(rank, num_ranks):
                assert source != rank
                assert rank in step.targets(source, num_ranks)
        sends += len(received)
        parts = parts + (received[1] if len(received) == 2 else 0)
        sums = sums + received[0]
    before = (window - 1) // 2
    expected = sum(np.roll(values, before - offset) for offset in range(window))
    np.testing.assert_array_equal(sums + parts, expected)
    assert sends == count_doubling_sends(window)
    assert len(plan_doubling_rounds(window)) == count_doubling_rounds(window)


def test_recursive_doubling_round_receives_from_distinct_ranks() -> None:
    for window in range(1, 130):
        for doubling_round in plan_doubling_rounds(window):
            sources = doubling_round.sources(0, window)
            assert len(set(sources)) == len(sources)


@pytest.mark.parametrize(
    ("name", "num_ranks", "form", "sends"),
    [
        ("lattice-4", 12, "plain", 3),
        ("lattice-10", 64, "plain", 5),
        ("lattice-10", 64, "lazy", 5),
        ("complete", 8, "plain", 3),
        ("complete", 5, "plain", 3),
        ("ring", 3, "plain", None),  # two neighbors take two messages either way
        ("lattice-2", 12, "plain", None),
        ("exp", 12, "plain", None),
        ("torus", 12, "plain", None),
        ("hypercube", 8, "plain", None),
        ("star", 8, "plain", None),
        ("grid", 12, "plain", None),
        ("complete", 1, "plain", None),
    ],
)
def test_find_doubling_plan_applies_only_to_wide_uniform_windows(
    name: str, num_ranks: int, form: str, sends: int | None
) -> None:
    mixing = make_graph(name, num_ranks, form=form).at(0)  # type: ignore[arg-type]
    doubling = find_doubling_plan(mixing)
    if sends is None:
        assert doubling is None
        assert count_sends_per_rank(mixing) == mixing.degrees.mean()
    else:
        assert doubling is not None
        assert count_sends_per_rank(mixing) == sends < mixing.degrees.mean()
        weights = dict(mixing.row(num_ranks // 2))
        assert weights[num_ranks // 2] == doubling.self_weight
        assert weights[num_ranks // 2 + 1] == doubling.weight


def test_find_doubling_plan_rejects_nonuniform_or_shifted_window() -> None:
    matrix_NN = make_graph("lattice-4", 12).at(0).to_dense()
    assert find_doubling_plan(mixing_from_dense(matrix_NN)) is not None
    matrix_NN[3, 4] += 0.01
    assert find_doubling_plan(mixing_from_dense(matrix_NN)) is None
    moved_NN = np.roll(make_graph("lattice-4", 12).at(0).to_dense(), 1, axis=1)
    assert find_doubling_plan(mixing_from_dense(moved_NN)) is None
