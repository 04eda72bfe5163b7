"""Random matchings: pairing, resampling and expected contraction."""

import numpy as np
import pytest

from mlscale.decentral.graphs.random_graphs import RandomMatching


@pytest.mark.parametrize("num_ranks", [1, 2, 7, 8])
def test_random_matching_pairs_each_rank_at_most_once(num_ranks: int) -> None:
    graph = RandomMatching("matching", num_ranks, seed=1)
    assert graph.period is None
    for step in range(20):
        mixing = graph.at(step)
        assert mixing.degrees.sum() == num_ranks - num_ranks % 2
        assert mixing.degrees.max(initial=0) <= 1
        assert mixing.is_symmetric
        for rank in range(num_ranks):
            assert dict(mixing.row(rank))[rank] == (0.5 if mixing.degrees[rank] else 1)


def test_random_matching_depends_only_on_seed_and_step() -> None:
    graph = RandomMatching("matching", 10, seed=5)
    later = graph.at(7).to_dense()
    for step in range(7):
        assert not np.array_equal(graph.at(step).to_dense(), later)
    assert np.array_equal(RandomMatching("matching", 10, seed=5).at(7).to_dense(), later)
    assert not np.array_equal(RandomMatching("matching", 10, seed=6).at(7).to_dense(), later)


@pytest.mark.nightly
@pytest.mark.parametrize(("num_ranks", "damping"), [(2, 1.0), (7, 1.0), (8, 1.0), (6, 0.4)])
def test_random_matching_mean_square_matches_empirical_second_eigenvalue(
    num_ranks: int, damping: float
) -> None:
    graph = RandomMatching("matching", num_ranks, seed=0, damping=damping)
    num_samples = 800
    expected_NN = (
        sum(graph.at(t).to_dense().T @ graph.at(t).to_dense() for t in range(num_samples))
        / num_samples
    )
    second = np.sort(np.linalg.eigvalsh(expected_NN))[:-1]
    # Each entry averages 800 samples, so the eigenvalues deviate by a few standard errors.
    assert second == pytest.approx(np.full(num_ranks - 1, graph.mean_square), abs=0.1)
    assert second.mean() == pytest.approx(graph.mean_square, abs=1e-9)


@pytest.mark.parametrize("num_ranks", [2, 4, 8, 64])
def test_random_matching_mean_square_matches_closed_form(num_ranks: int) -> None:
    closed = 1 / 2 - 1 / (2 * (num_ranks - 1))
    assert RandomMatching("matching", num_ranks).mean_square == pytest.approx(closed)
