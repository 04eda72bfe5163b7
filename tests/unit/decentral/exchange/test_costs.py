"""The communication cost model, against known values and explicit message counts."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from mixing_matrices import mixing_from_dense

from mlscale.decentral.exchange.costs import (
    SendCounts,
    compute_break_even_latency_s,
    compute_out_degrees,
    count_all_reduce_bytes,
    count_sends,
    estimate_all_reduce_s,
    estimate_gossip_s,
)
from mlscale.decentral.graphs.mixing import MixingMatrix, PeriodicGraph

RESNET50_MB = 4 * 25_557_032 / 1e6


def make_circulant(num_ranks: int, *steps: int) -> MixingMatrix:
    """Build a mixing matrix in which each rank receives from the given offsets before it."""
    return MixingMatrix.from_rows(
        [[(r, 1.0), *(((r - step) % num_ranks, 1.0) for step in steps)] for r in range(num_ranks)]
    )


def make_star(num_ranks: int) -> MixingMatrix:
    rows = [[(source, 1.0) for source in range(num_ranks)]]
    return MixingMatrix.from_rows(rows + [[(0, 1.0), (rank, 1.0)] for rank in range(1, num_ranks)])


@pytest.mark.parametrize(
    ("num_ranks", "megabytes"), [(8, 178.9), (16, 191.7), (64, 201.3), (1008, 204.3), (1, 0)]
)
def test_all_reduce_traffic_matches_reference_for_resnet50(
    num_ranks: int, megabytes: float
) -> None:
    assert round(count_all_reduce_bytes(RESNET50_MB, num_ranks), 1) == megabytes


@pytest.mark.parametrize(
    ("num_ranks", "exp", "torus"),
    [(8, 306.7, 306.7), (16, 408.9, 408.9), (64, 613.4, 408.9), (1008, 1022.3, 408.9)],
)
def test_gossip_traffic_matches_reference_for_resnet50(
    num_ranks: int, exp: float, torus: float
) -> None:
    width = {8: 4, 16: 4, 64: 8, 1008: 36}[num_ranks]
    powers = [2**i for i in range((num_ranks - 1).bit_length())]
    row_offsets = [1, width - 1] if num_ranks == 8 else [1, -1, width]  # same degree as the torus
    for steps, expected in (
        ([1, -1], 204.5),
        (powers, exp),
        ([*row_offsets, -width], torus),
    ):
        sends = count_sends(PeriodicGraph("", (make_circulant(num_ranks, *steps),)))
        assert round(sends.mean * RESNET50_MB, 1) == expected
        assert sends.mean == sends.maximum == sends.busiest
    onepeer = PeriodicGraph("onepeer", tuple(make_circulant(num_ranks, step) for step in powers))
    assert count_sends(onepeer) == SendCounts(mean=1, maximum=1, busiest=1)
    assert round(count_sends(onepeer).mean * RESNET50_MB, 1) == 102.2


def test_count_sends_separates_mean_from_maximum_for_hubs_and_idle_ranks() -> None:
    assert count_sends(PeriodicGraph("star", (make_star(8),))) == SendCounts(
        mean=14 / 8, maximum=7, busiest=7
    )
    pair = MixingMatrix.from_rows(
        [[(0, 0.5), (1, 0.5)], [(0, 0.5), (1, 0.5)], [(2, 1.0)], [(3, 1.0)]]
    )
    idle = MixingMatrix.from_rows([[(rank, 1.0)] for rank in range(4)])
    assert count_sends(PeriodicGraph("p", (pair, idle))) == SendCounts(
        mean=0.25, maximum=1, busiest=0.5
    )
    assert count_sends(PeriodicGraph("one", (MixingMatrix.from_rows([[(0, 1.0)]]),))) == SendCounts(
        0, 0, 0
    )


def test_count_sends_includes_receives_in_busiest_rank_load() -> None:
    mixing = MixingMatrix.from_rows([[(0, 0.5), (1, 0.25), (2, 0.25)], [(1, 1.0)], [(2, 1.0)]])
    assert count_sends(PeriodicGraph("in", (mixing,))) == SendCounts(
        mean=2 / 3, maximum=1, busiest=2
    )


def test_count_sends_samples_rounds_of_aperiodic_graph() -> None:
    class AperiodicGraph:
        name, num_ranks, period = "random", 4, None

        def at(self, step: int) -> MixingMatrix:
            return make_circulant(4, *([1] if step % 2 else [1, 2]))

    assert count_sends(AperiodicGraph()) == SendCounts(mean=1.5, maximum=2, busiest=1.5)


@given(st.integers(1, 12), st.integers(0, 2**32 - 1))
def test_compute_out_degrees_matches_out_neighbor_counts(num_ranks: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    mixing = mixing_from_dense(rng.random((num_ranks, num_ranks)).round() + np.eye(num_ranks))
    expected = [len(mixing.get_out_neighbors(rank)) for rank in range(num_ranks)]
    assert compute_out_degrees(mixing).tolist() == expected


def test_communication_time_estimates_match_manual_computation() -> None:
    network = {"latency_s": 1e-5, "bandwidth": 1e9}
    assert estimate_all_reduce_s(1e8, 8, **network) == pytest.approx(14e-5 + 0.175)
    assert estimate_all_reduce_s(1e8, 1, **network) == 0
    assert estimate_gossip_s(1e8, 3, **network) == pytest.approx(1e-5 + 0.3)
    assert estimate_gossip_s(1e8, 1, **network, ranks_per_nic=8) == pytest.approx(1e-5 + 0.8)
    assert estimate_gossip_s(1e8, 0, **network) == 0
    assert estimate_gossip_s(1e8, 5, **network, num_waits=5) == pytest.approx(5e-5 + 0.5)


@pytest.mark.parametrize(
    ("num_ranks", "sends", "ranks_per_nic", "waits"),
    [(2, 3, 1, 1), (8, 2, 1, 1), (8, 2, 4, 1), (64, 6, 1, 1), (64, 6, 4, 6), (1008, 10, 1, 10)],
)
def test_gossip_beats_all_reduce_only_above_break_even_latency(
    num_ranks: int, sends: int, ranks_per_nic: int, waits: int
) -> None:
    shared = {"bandwidth": 3.125e9, "ranks_per_nic": ranks_per_nic, "num_waits": waits}
    latency_s = compute_break_even_latency_s(1e8, num_ranks, sends, **shared)
    assert latency_s > 0
    for factor, is_gossip_faster in ((0.99, False), (1.01, True)):
        alpha = factor * latency_s
        gossip = estimate_gossip_s(1e8, sends, latency_s=alpha, **shared)
        reduced = estimate_all_reduce_s(1e8, num_ranks, latency_s=alpha, bandwidth=3.125e9)
        assert (gossip < reduced) == is_gossip_faster


def test_one_peer_gossip_beats_all_reduce_at_any_latency() -> None:
    for num_ranks in (2, 3, 8, 1008):
        assert compute_break_even_latency_s(1e8, num_ranks, 1, bandwidth=1e9) == 0
