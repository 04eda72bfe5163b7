"""Weighting rules and mixing matrix forms on small graphs."""

import numpy as np
import pytest
from mixing_matrices import mixing_from_dense

from mlscale.core.errors import UserError
from mlscale.decentral.graphs.links import EdgeSet, build_circulant_graph
from mlscale.decentral.graphs.mixing import MixingMatrix
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.graphs.weights import (
    apply_metropolis_weights,
    apply_uniform_weights,
    make_damped_mixing,
)

PATH_GRAPH = EdgeSet.from_undirected(3, [0, 1], [1, 2])


def test_edge_set_drops_duplicates_and_self_loops() -> None:
    links = EdgeSet.from_pairs(3, [1, 1, 2, 0], [0, 0, 2, 1])
    assert (links.receivers_E.tolist(), links.senders_E.tolist()) == ([0, 1], [1, 0])
    assert links.degrees.tolist() == [1, 1, 0]
    assert links.is_symmetric
    assert not build_circulant_graph(3, [1]).is_symmetric
    assert build_circulant_graph(2, [1, -1]).degrees.tolist() == [1, 1]


def test_uniform_weights_depend_on_in_degree() -> None:
    half, third = 1 / 2, 1 / 3
    expected = [[half, half, 0], [third, third, third], [0, half, half]]
    assert apply_uniform_weights(PATH_GRAPH).to_dense().tolist() == expected


def test_metropolis_weights_depend_on_larger_degree() -> None:
    third = 1 / 3
    expected = np.array([[2 * third, third, 0], [third, third, third], [0, third, 2 * third]])
    assert apply_metropolis_weights(PATH_GRAPH, "path").to_dense() == pytest.approx(expected)


def test_metropolis_equals_uniform_weights_on_regular_graphs() -> None:
    for name in ("ring", "torus", "exp_sym", "hypercube", "complete", "lattice-4"):
        uniform, metropolis = (
            make_graph(name, 16, weights=w).at(0).to_dense() for w in ("uniform", "metropolis")
        )
        assert uniform == pytest.approx(metropolis, abs=1e-15)


def test_metropolis_weights_reject_directed_graph() -> None:
    with pytest.raises(UserError) as caught:
        make_graph("exp", 8, weights="metropolis")
    assert "exp has directed edges" in caught.value.message
    assert "--weights uniform" in str(caught.value.hint)


def test_star_graph_with_uniform_weights_does_not_preserve_mean() -> None:
    mixing = make_graph("star", 5, weights="uniform").at(0)
    assert mixing.is_row_stochastic
    assert not mixing.is_column_stochastic


def test_lazy_and_damped_mixing_matrices_interpolate_with_identity() -> None:
    swap = mixing_from_dense(np.array([[0.0, 1.0], [1.0, 0.0]]))
    assert make_damped_mixing(swap, 0.25).to_dense().tolist() == [[0.75, 0.25], [0.25, 0.75]]
    ring_NN = make_graph("ring", 7).at(0).to_dense()
    made = make_graph("ring", 7, form="damped", damping=0.3).at(0).to_dense()
    assert made == pytest.approx(0.7 * np.eye(7) + 0.3 * ring_NN)
    rounds = make_graph("onepeer", 8), make_graph("onepeer", 8, form="lazy")
    for step in range(3):
        plain, half = (graph.at(step).to_dense() for graph in rounds)
        assert half == pytest.approx((np.eye(8) + plain) / 2)
    plain, half = (
        make_graph("matching", 6, form=form).at(3).to_dense() for form in ("plain", "lazy")
    )
    assert half == pytest.approx((np.eye(6) + plain) / 2)


def test_mixing_matrix_from_entries_accepts_unsorted_entries() -> None:
    dense = np.array([[0.25, 0.0, 0.75], [0.5, 0.5, 0.0], [0.0, 0.0, 1.0]])
    rows, sources = (a.ravel() for a in np.indices((3, 3)))
    order = np.random.default_rng(0).permutation(9)
    mixing = MixingMatrix.from_entries(3, rows[order], sources[order], dense.ravel()[order])
    assert mixing.to_dense().tolist() == dense.tolist()
    assert mixing.row(0) == [(0, 0.25), (2, 0.75)]
