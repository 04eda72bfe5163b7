"""Compatibility checks between algorithms and topologies, and their suggested fixes."""

from pathlib import Path

import numpy as np
import pytest
from mixing_matrices import mixing_from_dense

from mlscale.core.errors import UserError
from mlscale.decentral.algorithms.compatibility import (
    check_fault_tolerant,
    check_graph_compatible,
    check_schedule_compatible,
)
from mlscale.decentral.algorithms.registry import ALGORITHMS
from mlscale.decentral.graphs.mixing import PeriodicGraph
from mlscale.decentral.graphs.registry import make_graph

UNBALANCED_DIRECTED_GRAPH = PeriodicGraph(
    "lopsided",
    (mixing_from_dense(np.array([[0.5, 0.5, 0.0], [0.0, 0.5, 0.5], [0.25, 0.25, 0.5]])),),
)


def catch_user_error(algorithm: str, *graph: object, **settings: str) -> tuple[str, str | None]:
    with pytest.raises(UserError) as raised:
        check_graph_compatible(algorithm, make_graph(*graph, **settings))  # type: ignore[arg-type]
    return str(raised.value), raised.value.hint


def test_d2_rejects_eigenvalue_below_minus_one_third_unless_lazy() -> None:
    message, hint = catch_user_error("d2", "torus", 64)
    assert "torus with 64 ranks" in message
    assert "eigenvalue is -0.6" in message
    assert hint == "use --form lazy"
    assert check_graph_compatible("d2", make_graph("torus", 64, form="lazy")) == []


def test_d2_warns_at_eigenvalue_of_exactly_minus_one_third() -> None:
    (warning,) = check_graph_compatible("d2", make_graph("ring", 8))
    assert "ring is -1/3" in warning
    assert check_graph_compatible("d2", make_graph("ring", 7)) == []
    assert check_graph_compatible("d2", make_graph("complete", 8)) == []


@pytest.mark.parametrize(("algorithm", "title"), [("d2", "D2"), ("decentlam", "DecentLaM")])
def test_d2_and_decentlam_reject_directed_graphs(algorithm: str, title: str) -> None:
    for graph in ("exp", "onepeer"):
        message, hint = catch_user_error(algorithm, graph, 8)
        assert message == f"{title} diverges on {graph}, which is not symmetric"
        assert "--algorithm sgp or tracking" in str(hint)
    for graph in ("exp_sym", "ring", "hypercube"):
        check_graph_compatible("decentlam", make_graph(graph, 8))
    for alternative in ("sgp", "tracking"):
        assert check_graph_compatible(alternative, make_graph("exp", 8)) == []


@pytest.mark.parametrize(("algorithm", "title"), [("d2", "D2"), ("decentlam", "DecentLaM")])
@pytest.mark.parametrize("graph", ["base-3", "matching"])
def test_d2_and_decentlam_reject_time_varying_graphs(
    algorithm: str, title: str, graph: str
) -> None:
    message, _ = catch_user_error(algorithm, graph, 8)
    assert message == f"{title} diverges on {graph}, which is time-varying"


def test_periodic_mixing_matrix_without_self_weights_is_rejected(tmp_path: Path) -> None:
    edges = tmp_path / "ring.txt"
    edges.write_text("0 1 0.5\n1 2 0.5\n2 3 0.5\n3 0 0.5\n")
    message, hint = catch_user_error("atc", f"file:{edges}", 4)
    assert "never reaches consensus" in message
    assert hint == "use --form lazy"
    assert check_graph_compatible("atc", make_graph(f"file:{edges}", 4, form="lazy")) == []
    edges.write_text("0 1 0.5\n1 2 0.5\n2 0 0.5\n")  # an odd cycle is aperiodic
    assert check_graph_compatible("atc", make_graph(f"file:{edges}", 3)) == []


@pytest.mark.parametrize("algorithm", ["atc", "awc", "qg-dsgdm", "tracking", "choco", "pga"])
def test_star_graph_requires_metropolis_instead_of_uniform_weights(algorithm: str) -> None:
    message, hint = catch_user_error(algorithm, "star", 8, weights="uniform")
    assert f"star is not doubly stochastic, so {algorithm}" in message
    assert hint == "use --weights metropolis"
    assert check_graph_compatible(algorithm, make_graph("star", 8, weights="metropolis")) == []
    assert check_graph_compatible(algorithm, make_graph("star", 8)) == []


def test_unbalanced_directed_graph_requires_push_sum() -> None:
    with pytest.raises(UserError) as raised:
        check_graph_compatible("atc", UNBALANCED_DIRECTED_GRAPH)
    assert "lopsided is not doubly stochastic" in str(raised.value)
    assert "--algorithm sgp" in str(raised.value.hint)
    assert check_graph_compatible("sgp", UNBALANCED_DIRECTED_GRAPH) == []
    assert ALGORITHMS["sgp"].prepare_mixing(UNBALANCED_DIRECTED_GRAPH.at(0)).is_column_stochastic


def test_choco_requires_static_topology() -> None:
    message, hint = catch_user_error("choco", "onepeer", 8)
    assert "onepeer is time-varying" in message
    assert "exp or ring" in str(hint)
    assert check_graph_compatible("choco", make_graph("exp", 8)) == []
    stages = [make_graph("complete", 8), make_graph("lattice-4", 8)]
    with pytest.raises(UserError, match="changes between epochs") as raised:
        check_schedule_compatible("choco", stages)
    assert raised.value.hint == hint
    assert check_schedule_compatible("atc", stages) == []


@pytest.mark.parametrize("algorithm", ["local", "diloco", "allreduce"])
@pytest.mark.parametrize("graph", ["exp", "onepeer", "matching", "torus"])
def test_compatibility_check_ignores_graph_for_algorithms_without_topology(
    algorithm: str, graph: str
) -> None:
    assert check_graph_compatible(algorithm, make_graph(graph, 8, seed=1)) == []
    assert check_graph_compatible(algorithm, UNBALANCED_DIRECTED_GRAPH) == []


def test_check_schedule_checks_every_graph_and_deduplicates_warnings() -> None:
    ring = make_graph("ring", 8)
    assert len(check_schedule_compatible("d2", [ring, make_graph("complete", 8), ring])) == 1
    with pytest.raises(UserError, match="D2 diverges on torus"):
        check_schedule_compatible("d2", [ring, make_graph("torus", 64)])


def test_check_fault_tolerant_accepts_only_pure_gossip_algorithms() -> None:
    tolerant = {"atc", "awc", "sgp", "qg-dsgdm", "decentlam"}
    for name in ALGORITHMS:
        if name in tolerant:
            check_fault_tolerant(name)
            continue
        with pytest.raises(UserError) as raised:
            check_fault_tolerant(name)
        assert f"--algorithm {name} cannot continue" in str(raised.value)
        assert "atc, awc, sgp, qg-dsgdm, decentlam" in raised.value.hint
        assert ("--elastic" in raised.value.hint) == (name in ("local", "diloco"))
