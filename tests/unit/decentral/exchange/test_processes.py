"""Process mixers over an in-memory fake network: matrix products, buckets and lost ranks.

Shape letters: N ranks; P parameters.
"""

from __future__ import annotations

import itertools
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
import torch

from mlscale.core.distributed import LostRankError
from mlscale.decentral.algorithms.base import finish_step
from mlscale.decentral.algorithms.registry import ALGORITHMS, make_algorithm
from mlscale.decentral.compression.registry import CODECS
from mlscale.decentral.exchange import processes as exchange
from mlscale.decentral.exchange.processes import DoublingMixer, ProcessMixer
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.graphs.registry import make_graph

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.decentral.exchange.mixer import GossipMixer
    from mlscale.decentral.graphs.mixing import MixingMatrix
    from mlscale.decentral.graphs.names import MixingFormName

NUM_RANKS = 8


class FakeWork:
    """A stand-in for `dist.Work` whose `wait` runs a callback."""

    def __init__(self, act: Callable[[], None]) -> None:
        self.wait = act


class FakeNetwork(threading.local):
    """A stand-in for torch.distributed. Ranks run in turn in one thread, or in a thread each.

    Attributes:
        rank: The rank that the current thread acts as.
        dead: The ranks that have exited.
        sizes: The number of elements in each sent message.
    """

    rank = 0
    dead: set[int]
    sizes: list[int]

    def __init__(
        self, boxes: dict[tuple[int, int], Queue[list[torch.Tensor]]], reading: threading.Lock
    ) -> None:
        self._boxes, self._reading = boxes, reading
        self.dead, self.sizes = set(), []

    def isend(self, values: torch.Tensor, peer: int, group: None = None) -> FakeWork:
        self.sizes.append(len(values))
        message = [values]  # copied when it is received or when the sender waits
        self._boxes[self.rank, peer].put(message)

        def wait() -> None:
            with self._reading:
                message[0] = message[0].clone()
            self._check(peer)

        return FakeWork(wait)

    def irecv(self, buffer: torch.Tensor, peer: int, group: None = None) -> FakeWork:
        box = self._boxes[peer, self.rank]

        def wait() -> None:
            if box.empty():
                self._check(peer)
            message = box.get(timeout=10)
            with self._reading:
                buffer.copy_(message[0])

        return FakeWork(wait)

    def all_reduce(self, x: torch.Tensor, group: None = None) -> None:
        for peer in self.dead:
            self._check(peer)

    def _check(self, peer: int) -> None:
        if peer in self.dead:
            raise RuntimeError("Connection closed by peer")


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> FakeNetwork:
    pairs = itertools.product(range(NUM_RANKS), repeat=2)
    fake = FakeNetwork({pair: Queue() for pair in pairs}, threading.Lock())
    monkeypatch.setattr(exchange, "dist", fake)
    monkeypatch.setattr(ProcessMixer, "bucket_bytes", 12)  # three values
    return fake


def make_mixers(
    get_mixing: Callable[[int], MixingMatrix], *, tolerate_failures: bool = False
) -> list[ProcessMixer]:
    return [
        ProcessMixer(rank, NUM_RANKS, get_mixing, seed=5, tolerate_failures=tolerate_failures)
        for rank in range(NUM_RANKS)
    ]


def start_all(network: FakeNetwork, ranks: list[int], start: Callable[[int], Any]) -> list[Any]:
    started = []
    for rank in ranks:
        network.rank = rank
        started.append(start(rank))
    return started


def run_gossip_round(
    network: FakeNetwork, all_ranks: list[ProcessMixer], x_NP: torch.Tensor, step: int
) -> torch.Tensor:
    """Return the rows (N, P) after one gossip round. Dead ranks keep their values."""
    ranks = [rank for rank in range(NUM_RANKS) if rank not in network.dead]
    waits = start_all(network, ranks, lambda rank: all_ranks[rank].start(x_NP[rank], step))
    result_NP = x_NP.clone()
    for rank, wait in zip(ranks, waits, strict=True):
        result_NP[rank] = wait()
    return result_NP


@pytest.mark.parametrize("name", ["complete", "ring", "torus", "exp", "star", "onepeer", "base-3"])
def test_process_mixer_computes_matrix_product_in_buckets(name: str, network: FakeNetwork) -> None:
    graph = make_graph(name, NUM_RANKS)
    all_ranks = make_mixers(graph.at)
    x_NP = torch.randn(NUM_RANKS, 10)
    for step in range(graph.period or 1):
        network.sizes.clear()
        mixing = graph.at(step)
        expected = torch.from_numpy(mixing.to_dense()).float() @ x_NP
        assert torch.allclose(run_gossip_round(network, all_ranks, x_NP, step), expected, atol=1e-6)
        assert sorted(network.sizes) == sorted([3, 3, 3, 1] * int(mixing.degrees.sum()))
    sent = [mixer.traffic.sent_bytes for mixer in all_ranks]
    degrees = sum(graph.at(step).degrees.mean() for step in range(graph.period or 1))
    assert np.mean(sent) == pytest.approx(40 * degrees)


@pytest.mark.parametrize(
    ("name", "form", "sends"),
    [("complete", "plain", 3), ("lattice-4", "lazy", 3), ("exp", "plain", 3)],
)
def test_doubling_mixer_computes_matrix_product_and_counts_traffic(
    name: str, form: MixingFormName, sends: int, network: FakeNetwork
) -> None:
    graph = make_graph(name, NUM_RANKS, form=form)
    x_NP = torch.randn(NUM_RANKS, 10)
    original_NP = x_NP.clone()

    def run_rank(rank: int) -> tuple[torch.Tensor, float]:
        network.rank = rank
        mixer = DoublingMixer(rank, NUM_RANKS, graph.at)
        x_P = x_NP[rank].clone()
        mixer.start(x_P, 0)(into=x_P)
        assert torch.equal(mixer.start(x_NP[rank], 0)(), x_P)
        return x_P, mixer.traffic.sent_bytes / 2

    with ThreadPoolExecutor(NUM_RANKS) as pool:
        results = list(pool.map(run_rank, range(NUM_RANKS)))
    simulated = SimulatedMixer(graph.at)
    expected_NP = torch.from_numpy(graph.at(0).to_dense()).float() @ x_NP
    assert torch.allclose(torch.stack([x_P for x_P, _ in results]), expected_NP, atol=1e-6)
    assert torch.allclose(simulated.start(x_NP, 0)(), expected_NP, atol=1e-6)
    assert [sent for _, sent in results] == [40 * sends] * NUM_RANKS
    assert simulated.traffic.sent_bytes == 40 * sends
    assert torch.equal(x_NP, original_NP)


@pytest.mark.parametrize("name", ["exp_sym", "complete"])  # complete uses doubling
def test_mixers_keep_identical_bfloat16_values_unchanged(name: str, network: FakeNetwork) -> None:
    x_P = (1 + torch.arange(128) / 128).bfloat16()  # all bfloat16 numbers from 1 to 2
    graph = make_graph(name, NUM_RANKS - 1)

    def run_rank(rank: int) -> torch.Tensor:
        network.rank = rank
        return DoublingMixer(rank, NUM_RANKS - 1, graph.at).start(x_P, 0)()

    with ThreadPoolExecutor(NUM_RANKS - 1) as pool:
        for mixed_P in pool.map(run_rank, range(NUM_RANKS - 1)):
            assert torch.equal(mixed_P, x_P)
    x_NP = x_P.expand(NUM_RANKS - 1, -1)
    assert torch.equal(SimulatedMixer(graph.at).start(x_NP, 0)(), x_NP)


def test_doubling_mixer_fails_when_forwarding_rank_is_lost(network: FakeNetwork) -> None:
    network.dead |= {3}
    mixer = DoublingMixer(4, NUM_RANKS, make_graph("complete", NUM_RANKS).at)
    network.rank = 4
    wait = mixer.start(torch.ones(10), 0)
    with pytest.raises(LostRankError, match="rank 3 has exited"):
        wait()


@pytest.mark.parametrize("codec", list(CODECS))
def test_compressed_gossip_matches_simulation(codec: str, network: FakeNetwork) -> None:
    graph = make_graph("exp", NUM_RANKS)
    all_ranks = make_mixers(graph.at)
    x_NP = torch.randn(NUM_RANKS, 10)
    simulated = SimulatedMixer(graph.at, seed=5)
    q_NP, wait = simulated.start_encoded(x_NP, 3, CODECS[codec])
    expected = wait()
    started = start_all(
        network,
        list(range(NUM_RANKS)),
        lambda rank: all_ranks[rank].start_encoded(x_NP[rank], 3, CODECS[codec]),
    )
    for rank, (own_P, waits) in enumerate(started):
        assert torch.equal(own_P, q_NP[rank])
        assert torch.allclose(waits(), expected[rank], atol=1e-6)
    sent = [mixer.traffic.sent_bytes for mixer in all_ranks]
    assert np.mean(sent) == simulated.traffic.sent_bytes == 3 * CODECS[codec].num_bytes(10)


@pytest.mark.parametrize(
    ("name", "rounds"), [("ring", 120), ("exp", 30), ("complete", 8), ("onepeer", 50)]
)
def test_process_mixer_adds_lost_rank_weight_to_self_weight(
    name: str, rounds: int, network: FakeNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    graph = make_graph(name, NUM_RANKS)
    all_ranks = make_mixers(graph.at, tolerate_failures=True)
    x_NP = torch.randn(NUM_RANKS, 10, dtype=torch.float32)
    network.dead.add(3)
    for step in range(3):
        matrix_NN = graph.at(step).to_dense()
        matrix_NN[range(NUM_RANKS), range(NUM_RANKS)] += matrix_NN[:, 3]
        matrix_NN[:, 3] = 0
        expected = torch.from_numpy(matrix_NN).float() @ x_NP
        x_NP = run_gossip_round(network, all_ranks, x_NP, step)
        survivors = [rank for rank in range(NUM_RANKS) if rank != 3]
        assert torch.allclose(x_NP[survivors], expected[survivors], atol=1e-6)
    monkeypatch.setattr(ProcessMixer, "bucket_bytes", 1000)
    for step in range(3, rounds):
        x_NP = run_gossip_round(network, all_ranks, x_NP, step)
    assert x_NP[survivors].std(dim=0).max() < 1e-3
    assert {rank for mixer in all_ranks for rank in mixer.lost} == {3}


def test_process_mixer_uses_buckets_received_before_peer_exits(network: FakeNetwork) -> None:
    graph = make_graph("ring", NUM_RANKS)
    all_ranks = make_mixers(graph.at, tolerate_failures=True)
    x_NP = torch.arange(80.0).view(NUM_RANKS, 10)
    network.rank = 3
    network.isend(x_NP[3, :3], 4)  # sends one bucket and exits
    network.dead.add(3)
    row_P = run_gossip_round(network, all_ranks, x_NP, 0)[4]
    assert torch.allclose(row_P[:3], (x_NP[3, :3] + x_NP[4, :3] + x_NP[5, :3]) / 3)
    assert torch.allclose(row_P[3:], (2 * x_NP[4, 3:] + x_NP[5, 3:]) / 3)


def test_push_sum_conserves_survivors_mass_after_losing_rank(network: FakeNetwork) -> None:
    graph = make_graph("star", NUM_RANKS, weights="uniform")
    prepared = {0: ALGORITHMS["sgp"].prepare_mixing(graph.at(0))}
    all_ranks = make_mixers(lambda step: prepared[0], tolerate_failures=True)
    x_NP = torch.arange(8.0).unsqueeze(1)
    both_NP = torch.cat((x_NP, torch.ones(NUM_RANKS, 1)), dim=1)
    network.dead.add(3)
    survivors = [rank for rank in range(NUM_RANKS) if rank != 3]
    sums = both_NP[survivors].sum(dim=0)
    for step in range(300):
        both_NP = run_gossip_round(network, all_ranks, both_NP, step)
    assert torch.allclose(both_NP[survivors].sum(dim=0), sums, rtol=1e-4)
    ratios = both_NP[survivors, 0] / both_NP[survivors, 1]
    assert ratios.tolist() == pytest.approx([25 / 7] * 7, rel=1e-4)


def test_process_mixer_raises_picklable_error_naming_lost_rank(network: FakeNetwork) -> None:
    graph = make_graph("ring", NUM_RANKS)
    all_ranks = make_mixers(graph.at)
    network.dead.add(3)
    network.rank = 4
    wait = all_ranks[4].start(torch.zeros(10), 0)
    with pytest.raises(LostRankError, match=r"^rank 3 has exited$") as raised:
        wait()
    again = pickle.loads(pickle.dumps(raised.value))
    assert (type(again), again.rank, again.message) == (LostRankError, 3, "rank 3 has exited")
    network.rank = 0
    with pytest.raises(LostRankError, match=r"^another rank has exited$"):
        all_ranks[0].mean(torch.zeros(10))


def test_compressed_gossip_raises_on_lost_rank(network: FakeNetwork) -> None:
    mixer = make_mixers(make_graph("ring", NUM_RANKS).at, tolerate_failures=True)[4]
    network.dead |= {3, 5}
    network.rank = 4
    _, wait = mixer.start_encoded(torch.ones(10), 0, CODECS["sign"])
    with pytest.raises(LostRankError, match="rank 3 has exited"):
        wait()


@pytest.mark.parametrize(
    "name", ["atc", "awc", "sgp", "qg-dsgdm", "decentlam", "tracking", "d2", "choco"]
)
def test_algorithms_match_between_process_mixer_and_simulation(
    name: str, network: FakeNetwork
) -> None:
    mixing = ALGORITHMS[name].prepare_mixing(make_graph("ring", NUM_RANKS).at(0))
    target_NP = torch.randn(NUM_RANKS, 10)

    def descend(mixer: GossipMixer, target: torch.Tensor) -> torch.Tensor:
        x = torch.zeros_like(target)
        algorithm = make_algorithm(name, x, mixer, codec="quantize")
        for _ in range(5):
            algorithm.before_forward()
            g = x - target
            algorithm.transform_gradient(g)
            algorithm.before_step()
            x.sub_(g, alpha=0.1)
            finish_step(algorithm, 0.1)
        return x

    def run_rank(rank: int) -> torch.Tensor:
        network.rank = rank
        return descend(ProcessMixer(rank, NUM_RANKS, lambda step: mixing, 5), target_NP[rank])

    with ThreadPoolExecutor(NUM_RANKS) as pool:
        rows = list(pool.map(run_rank, range(NUM_RANKS)))
    simulated = descend(SimulatedMixer(lambda step: mixing, 5), target_NP)
    assert torch.allclose(torch.stack(rows), simulated, atol=1e-5)
    assert not torch.equal(rows[0], rows[1])


@pytest.mark.parametrize("name", ["ring", "complete"])
def test_mixer_average_limits_receive_buffers_to_one_window_per_neighbor(
    network, monkeypatch, name
) -> None:
    monkeypatch.setattr(ProcessMixer, "window_buckets", 2)
    graph = make_graph(name, NUM_RANKS)
    x_NP = torch.randn(NUM_RANKS, 33, generator=torch.Generator().manual_seed(0))
    expected = torch.from_numpy(graph.at(0).to_dense()).float() @ x_NP

    def average(rank):
        network.rank, mixer = rank, exchange.DoublingMixer(rank, NUM_RANKS, graph.at)
        mixer.average(x_NP[rank], 0, into=x_NP[rank])
        return sum(
            len(buffer) for pool_buffers in mixer._buffer_pool.values() for buffer in pool_buffers
        )

    with ThreadPoolExecutor(NUM_RANKS) as pool:
        buffered = list(pool.map(average, range(NUM_RANKS)))
    assert torch.allclose(x_NP, expected, atol=1e-6)
    assert max(buffered) <= 2 * 2 * 3  # neighbors x buckets x values
