"""Averages by doubling against plain sums, and which rounds are made so."""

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
def test_sends_of_published_windows(k: int, expected: int) -> None:
    assert count_doubling_sends(k + 1) == expected


@given(st.integers(1, 80), st.integers(0, 20))
def test_rounds_give_the_sum_over_the_window_with_so_many_sends(window: int, beyond: int) -> None:
    num_ranks = window + beyond
    own = np.random.default_rng(0).integers(0, 1000, num_ranks)
    sums, parts, sends = own, np.zeros_like(own), 0
    for one in plan_doubling_rounds(window):
        heard = [
            np.array([sums[source] for source in column])
            for column in zip(*(one.sources(r, num_ranks) for r in range(num_ranks)), strict=True)
        ]
        for rank in range(num_ranks):  # what is received is what is sent
            for source in one.sources(rank, num_ranks):
                assert source != rank
                assert rank in one.targets(source, num_ranks)
        sends += len(heard)
        parts = parts + (heard[1] if len(heard) == 2 else 0)
        sums = sums + heard[0]
    before = (window - 1) // 2
    expected = sum(np.roll(own, before - place) for place in range(window))
    np.testing.assert_array_equal(sums + parts, expected)
    assert sends == count_doubling_sends(window)
    assert len(plan_doubling_rounds(window)) == count_doubling_rounds(window)


def test_two_messages_of_a_round_come_from_different_ranks() -> None:
    for window in range(1, 130):
        for one in plan_doubling_rounds(window):
            sources = one.sources(0, window)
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
def test_which_rounds_are_made_by_doubling(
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
        assert weights[num_ranks // 2] == doubling.own_weight
        assert weights[num_ranks // 2 + 1] == doubling.weight


def test_a_window_whose_weights_differ_is_not() -> None:
    matrix_NN = make_graph("lattice-4", 12).at(0).dense()
    assert find_doubling_plan(mixing_from_dense(matrix_NN)) is not None
    matrix_NN[3, 4] += 0.01
    assert find_doubling_plan(mixing_from_dense(matrix_NN)) is None
    moved_NN = np.roll(make_graph("lattice-4", 12).at(0).dense(), 1, axis=1)
    assert find_doubling_plan(mixing_from_dense(moved_NN)) is None
