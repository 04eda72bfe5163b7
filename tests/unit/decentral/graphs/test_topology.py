"""Ada's lattice schedule, and the mixing matrix of each training step."""

import math
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.decentral.algorithms.registry import ALGORITHMS
from mlscale.decentral.graphs.mixing import MixingMatrix
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.graphs.topology import (
    build_ada_schedule,
    compute_ada_degree,
    get_ada_graph_name,
    get_default_ada_gamma,
    get_default_ada_k0,
    round_lattice_degree,
)
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.setup import build_topology_schedule


@pytest.mark.parametrize(
    ("k0", "gamma", "epoch", "expected"),
    [
        *((10, "1/50", epoch, 10) for epoch in (0, 1, 49)),
        (10, "1/50", 50, 9),
        (10, "1/50", 100, 8),
        (10, "1/50", 200, 6),
        (10, "1/50", 299, 5),
        (10, "1/50", 300, 4),
        (112, "1", 0, 112),
        (112, "1", 30, 82),
        (112, "1", 60, 52),
        (112, "1", 89, 23),
        (112, "1", 90, 22),
        (112, "1", 110, 2),
        (112, "1", 111, 2),
        (100, "0.29", 100, 71),  # in floats 0.29 * 100 is just below 29
        (10, "0.02", 50, 9),
        (10, "0", 1000, 10),
        (2, "5", 3, 2),
    ],
)
def test_ada_degree_matches_formula(k0: int, gamma: str, epoch: int, expected: int) -> None:
    assert compute_ada_degree(epoch, k0, gamma) == expected
    assert compute_ada_degree(epoch, k0, Fraction(gamma)) == expected


def test_ada_degree_rejects_inexact_float_gamma() -> None:
    assert math.floor(0.29 * 100) == 28
    with pytest.raises(TypeError, match=r"0\.29"):
        compute_ada_degree(100, 100, 0.29)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("gamma", "message"),
    [
        ("fast", "Ada's gamma must be a number, got 'fast'"),
        ("1/0", "Ada's gamma must be a number, got '1/0'"),
        ("nan", "Ada's gamma must be a number, got 'nan'"),
        ("-1", "Ada's gamma cannot be negative, got -1"),
    ],
)
def test_ada_degree_rejects_invalid_gamma(gamma: str, message: str) -> None:
    with pytest.raises(UserError) as caught:
        compute_ada_degree(0, 10, gamma)
    assert caught.value.message == message


@pytest.mark.parametrize(
    ("k", "num_ranks", "expected"),
    [
        (9, 16, 8),
        (8, 16, 8),
        (3, 16, 2),
        (2, 16, 2),
        (14, 16, 14),
        (15, 16, 15),
        (99, 16, 15),
        (2, 4, 2),
        (3, 4, 3),
        (2, 3, 2),
        (2, 2, 1),
        (2, 1, 0),
        (5, 7, 4),
        (6, 7, 6),
    ],
)
def test_round_lattice_degree_returns_realizable_degree(
    k: int, num_ranks: int, expected: int
) -> None:
    assert round_lattice_degree(k, num_ranks) == expected


def test_ada_schedule_lists_shrinking_lattices() -> None:
    assert build_ada_schedule(8, 8, 8, "1") == [
        (0, "complete"),
        (2, "lattice-6"),
        (3, "lattice-4"),
        (5, "lattice-2"),
    ]
    assert [get_ada_graph_name(epoch, 8, 8, "1") for epoch in (0, 1, 2, 7)] == [
        "complete",
        "complete",
        "lattice-6",
        "lattice-2",
    ]
    assert build_ada_schedule(5, 3, 2, "1") == [(0, "complete")]
    assert build_ada_schedule(5, 1, 2, "1") == [(0, "complete")]


@given(st.integers(1, 2000), st.integers(1, 300))
def test_default_ada_schedule_shrinks_monotonically_to_ring(
    num_ranks: int, num_epochs: int
) -> None:
    k0 = get_default_ada_k0(num_ranks)
    gamma = get_default_ada_gamma(k0, num_epochs)
    counts = [compute_ada_degree(epoch, k0, gamma) for epoch in range(num_epochs + 1)]
    assert counts[0] == max(k0, 2)
    assert counts == sorted(counts, reverse=True)
    assert all(count == 2 for count in counts[math.ceil(0.75 * num_epochs) :])


def test_default_ada_initial_degree_gives_constant_spectral_gap_at_scale() -> None:
    assert [get_default_ada_k0(n) for n in (1, 2, 4, 8, 9, 16, 32, 64, 1008)] == [
        0,
        1,
        3,
        7,
        8,
        8,
        8,
        16,
        252,
    ]
    for num_ranks, tolerance in ((64, 0.02), (1008, 0.002)):
        half = get_default_ada_k0(num_ranks) // 2
        cosines = np.cos(2 * np.pi * np.arange(1, half + 1) / num_ranks)
        gap = 1 - (1 + 2 * cosines.sum()) / (2 * half + 1)
        assert gap == pytest.approx(1 - math.sin(math.pi / 4) / (math.pi / 4), abs=tolerance)


def mixings_equal(first: MixingMatrix, second: MixingMatrix) -> bool:
    return bool((first.to_dense() == second.to_dense()).all())


def test_ada_topology_switches_lattice_by_epoch() -> None:
    config = TrainConfig(graph="ada", gpus=16, k0=10, gamma="1", epochs=12)
    topology = build_topology_schedule(config, steps_per_epoch=5)
    assert [(epoch, graph.name) for epoch, graph in topology.stages] == [
        (0, "lattice-10"),
        (1, "lattice-8"),
        (3, "lattice-6"),
        (5, "lattice-4"),
        (7, "lattice-2"),
    ]
    for step in range(60):
        k = round_lattice_degree(compute_ada_degree(step // 5, 10, "1"), 16)
        mixing = topology.at(step)
        assert set(mixing.degrees.tolist()) == {k}
        assert mixings_equal(mixing, make_graph(f"lattice-{k}", 16).at(0))


def test_default_ada_starts_with_complete_graph_for_few_ranks() -> None:
    topology = build_topology_schedule(TrainConfig(graph="ada", gpus=4, epochs=8), 3)
    assert topology.stages[0][1].name == "complete"
    assert topology.stages[-1][1].name == "lattice-2"


def test_periodic_graph_continues_across_epoch_boundaries() -> None:
    topology = build_topology_schedule(TrainConfig(graph="onepeer", gpus=8, epochs=4), 5)
    graph = make_graph("onepeer", 8)
    for step in range(20):
        assert topology.at(step) is topology.at(step + 3 if step + 3 < 20 else step - 3)
        assert mixings_equal(topology.at(step), graph.at(step % 3))


def test_prepared_mixing_matrices_are_cached() -> None:
    topology = build_topology_schedule(
        TrainConfig(graph="star", gpus=5, weights="uniform", epochs=2), 3
    )
    get_mixing = topology.prepare_mixing(ALGORITHMS["sgp"].prepare_mixing)
    assert get_mixing(0) is get_mixing(5)
    assert get_mixing(0).is_column_stochastic
    assert not topology.at(0).is_column_stochastic


@pytest.mark.parametrize("more", [{"k0": 4}, {"gamma": "1"}])
def test_ada_options_are_rejected_for_other_graphs(more: dict[str, object]) -> None:
    config = TrainConfig(graph="ring", gpus=8, epochs=2, **more)  # type: ignore[arg-type]
    with pytest.raises(UserError, match="do not apply to --graph ring") as raised:
        build_topology_schedule(config, 3)
    assert "--graph ada" in str(raised.value.hint)


def test_unknown_graph_error_hint_lists_ada_topology() -> None:
    for name, near in (
        ("foo", ""),
        ("adaa", "did you mean 'ada'? "),
        ("rin", "did you mean 'ring'? "),
    ):
        with pytest.raises(UserError, match=f"unknown graph '{name}'") as raised:
            build_topology_schedule(TrainConfig(graph=name, gpus=4, epochs=2), 3)
        assert raised.value.hint is not None
        assert raised.value.hint.startswith(f"{near}available graphs: complete, ring, ")
        assert raised.value.hint.endswith(", matching, ada, file:PATH, FILE.py:FUNCTION")


def test_topology_schedule_rejects_disconnected_graph(tmp_path: Path) -> None:
    edges = tmp_path / "edges.txt"
    edges.write_text("0 1\n2 3\n")
    with pytest.raises(UserError, match="2 components: 0-1; 2-3"):
        build_topology_schedule(TrainConfig(graph=f"file:{edges}", gpus=4, epochs=2), 3)
