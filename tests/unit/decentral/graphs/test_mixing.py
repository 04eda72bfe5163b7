"""Strongly connected components and connectivity checks."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.decentral.graphs.links import EdgeSet
from mlscale.decentral.graphs.mixing import (
    PeriodicGraph,
    check_connected,
    find_strong_components,
    format_rank_ranges,
)
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.graphs.weights import apply_uniform_weights


def make_periodic_graph(num_ranks: int, *rounds: list[tuple[int, int]]) -> PeriodicGraph:
    """Build a periodic graph from each round's (receiver, sender) pairs."""
    links = [
        EdgeSet.from_pairs(num_ranks, [a for a, _ in pairs], [b for _, b in pairs])
        for pairs in rounds
    ]
    return PeriodicGraph("mine", tuple(map(apply_uniform_weights, links)))


@given(
    pairs=st.lists(st.tuples(st.integers(0, 7), st.integers(0, 7)), max_size=20),
    extra=st.lists(st.tuples(st.integers(0, 7), st.integers(0, 7)), max_size=4),
)
def test_strong_components_match_transitive_closure(
    pairs: list[tuple[int, int]], extra: list[tuple[int, int]]
) -> None:
    reach_NN = np.eye(8, dtype=bool)
    for receiver, sender in pairs + extra:
        reach_NN[receiver, sender] = True
    for middle in range(8):  # Warshall's closure
        reach_NN |= np.outer(reach_NN[:, middle], reach_NN[middle])
    mutual_NN = reach_NN & reach_NN.T
    expected = sorted({tuple(np.flatnonzero(row).tolist()) for row in mutual_NN})
    assert find_strong_components(make_periodic_graph(8, pairs, extra)) == [
        list(part) for part in expected
    ]


def test_check_connected_uses_edges_of_all_rounds_in_period() -> None:
    rounds = [[(0, 1), (1, 0)], [(1, 2), (2, 1)]]
    check_connected(make_periodic_graph(3, *rounds))
    with pytest.raises(UserError) as caught:
        check_connected(make_periodic_graph(3, rounds[0]))
    assert caught.value.message.endswith("2 components: 0-1; 2")


def test_check_connected_accepts_random_matching() -> None:
    check_connected(make_graph("matching", 6))


def test_strong_components_handle_long_path_without_recursion() -> None:
    line = make_periodic_graph(
        5000, [(r, r + 1) for r in range(4999)] + [(r + 1, r) for r in range(4999)]
    )
    assert find_strong_components(line) == [list(range(5000))]


def test_format_rank_ranges_collapses_consecutive_ranks() -> None:
    assert format_rank_ranges([0, 1, 2, 3, 7]) == "0-3, 7"
    assert format_rank_ranges([2]) == "2"
    assert format_rank_ranges([0, 2, 4, 5]) == "0, 2, 4-5"
