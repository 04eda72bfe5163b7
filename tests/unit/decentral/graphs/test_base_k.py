"""Base-(k+1) graphs: period lengths, degrees and exact consensus."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.decentral.graphs.base_k import build_base_k_graph

NUM_RANKS = [4, 5, 6, 7, 8, 9, 12, 16, 24, 25, 32, 48, 64, 96, 128, 1008]
PERIOD_LENGTHS = {
    1: [2, 5, 4, 5, 3, 7, 5, 4, 6, 9, 5, 7, 6, 8, 7, 15],
    2: [2, 3, 2, 4, 3, 2, 3, 4, 4, 6, 5, 5, 6, 6, 7, 10],
    3: [1, 3, 2, 3, 2, 2, 2, 2, 3, 5, 3, 3, 3, 4, 4],
    4: [1, 1, 2, 3, 2, 2, 2, 2, 3, 2, 3, 3, 3, 4, 4, 7],
    6: [1, 1, 1, 1, 2, 2, 2, 2, 2, 2, 3, 3, 3, 3, 4, 4],
}


@pytest.mark.parametrize("max_degree", PERIOD_LENGTHS)
def test_base_k_graph_has_known_period_length(max_degree: int) -> None:
    for num_ranks, length in zip(NUM_RANKS, PERIOD_LENGTHS[max_degree], strict=False):
        assert len(build_base_k_graph(num_ranks, max_degree)) == length, num_ranks


@settings(max_examples=50, deadline=None)
@given(num_ranks=st.integers(1, 130), max_degree=st.integers(1, 7))
def test_base_k_graph_reaches_exact_mean_in_one_period(num_ranks: int, max_degree: int) -> None:
    product_NN = np.eye(num_ranks)
    for mixing in build_base_k_graph(num_ranks, max_degree):
        assert mixing.degrees.max() <= max_degree
        assert mixing.is_symmetric
        assert mixing.is_row_stochastic
        assert (mixing.weights_E > 0).all()
        product_NN = mixing.to_dense() @ product_NN
    assert np.abs(product_NN - 1 / num_ranks).max() < 1e-14


def test_base_2_graph_message_count_matches_reference_at_1008_ranks() -> None:
    rounds = build_base_k_graph(1008, 1)
    assert sum(int(mixing.degrees.sum()) for mixing in rounds) / 1008 == pytest.approx(
        14.83, abs=0.005
    )
    vector_N = np.arange(1008.0)
    for mixing in rounds:
        vector_N = np.add.reduceat(
            vector_N[mixing.sources_E] * mixing.weights_E, mixing.starts[:-1]
        )
    assert vector_N == pytest.approx(np.full(1008, 503.5), rel=1e-13)


def test_base_2_graph_of_five_ranks_matches_manual_construction() -> None:
    # 5 = 4 + 1: four ranks average in two rounds, rank 4 exchanges with one of them while two of
    # the other three average (although already equal), and then the four average again.
    dense = [mixing.to_dense() for mixing in build_base_k_graph(5, 1)]
    assert dense[0][4].tolist() == [0, 0, 0, 0, 1]
    exchange_row = dense[2][4]
    assert sorted(exchange_row.tolist()) == pytest.approx([0, 0, 0, 0.2, 0.8])
    assert exchange_row[3] == pytest.approx(0.8)
    assert dense[2][:3, :3].tolist() == [[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]]
    assert dense[4][4].tolist() == [0, 0, 0, 0, 1]
