"""Check before launch that an algorithm converges with a topology and an optimizer."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError
from mlscale.decentral.algorithms.base import overrides_hook
from mlscale.decentral.algorithms.choco import ChocoSGD
from mlscale.decentral.algorithms.d2 import D2
from mlscale.decentral.algorithms.momentum import DecentLaM
from mlscale.decentral.algorithms.registry import (
    ALGORITHMS,
    AlgorithmChoice,
    find_algorithm,
    get_algorithm_name,
)
from mlscale.decentral.algorithms.sync_options import OUTER_SYNC_ALGORITHMS

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from mlscale.decentral.graphs.mixing import Graph, MixingMatrix

D2_MIN_EIGENVALUE = -1 / 3
EIGENVALUE_TOLERANCE = 1e-9
NUM_RANDOM_ROUNDS_CHECKED = 64


def check_schedule_compatible(algorithm: str, graphs: Sequence[Graph]) -> list[str]:
    """Check that an algorithm supports every graph of a topology schedule.

    Returns:
        Deduplicated warnings.

    Raises:
        UserError: The algorithm does not support the schedule or one of its graphs.
    """
    if issubclass(find_algorithm(algorithm), ChocoSGD) and len(graphs) > 1:
        raise UserError(
            f"{algorithm} requires a static topology, but this one changes between epochs",
            "use a static topology, e.g. exp or ring",
        )
    warnings = [warning for graph in graphs for warning in check_graph_compatible(algorithm, graph)]
    return list(dict.fromkeys(warnings))


def check_optimizer_compatible(algorithm: str, optimizer: str) -> None:
    """Raise `UserError` if an algorithm with built-in momentum gets an optimizer other than SGD."""
    if find_algorithm(algorithm).has_builtin_momentum and optimizer != "sgd":
        raise UserError(
            f"{algorithm} has built-in momentum and requires plain SGD", "use --optimizer sgd"
        )


def check_fault_tolerant(algorithm: str) -> None:
    """Raise `UserError` if an algorithm cannot continue after losing a replica.

    D2, gradient tracking and CHOCO-SGD keep sums whose terms cancel only across all replicas, so
    the survivors would drift indefinitely.
    """
    if find_algorithm(algorithm).requires_all_replicas:
        supported = [name for name, cls in ALGORITHMS.items() if not cls.requires_all_replicas]
        alternative = "--elastic" if algorithm in OUTER_SYNC_ALGORITHMS else "--on-failure stop"
        raise UserError(
            f"--algorithm {algorithm} cannot continue after losing a replica",
            f"use {alternative}, or one of {', '.join(supported)}",
        )


def check_graph_compatible(choice: AlgorithmChoice, graph: Graph) -> list[str]:
    """Check that an algorithm converges to the average on a graph.

    For a randomly sampled graph, only the first rounds are checked. A subclass inherits the
    requirements of a built-in algorithm.

    Returns:
        Warnings.

    Raises:
        UserError: The algorithm diverges or is biased on this graph.
    """
    cls = find_algorithm(choice)
    algorithm = get_algorithm_name(cls)
    needs_symmetry = issubclass(cls, DecentLaM | D2)
    if not cls.uses_graph:
        return []
    rounds = [graph.at(step) for step in range(graph.period or NUM_RANDOM_ROUNDS_CHECKED)]
    if not overrides_hook(cls, "prepare_mixing"):
        _check_doubly_stochastic(algorithm, graph, rounds)
    if needs_symmetry and not all(mixing.is_symmetric for mixing in rounds):
        raise UserError(
            f"{cls.__name__} diverges on {graph.name}, which is not symmetric",
            "use a symmetric topology, e.g. exp_sym, torus or ring, or --algorithm sgp or tracking",
        )
    if needs_symmetry and len(rounds) > 1:
        raise UserError(
            f"{cls.__name__} diverges on {graph.name}, which is time-varying",
            "use a static topology, e.g. exp_sym, torus or ring, or --algorithm sgp",
        )
    if len(rounds) == 1:
        _check_aperiodic(graph, rounds[0])
    if issubclass(cls, ChocoSGD) and len(rounds) > 1:
        raise UserError(
            f"{algorithm} requires a static topology, but {graph.name} is time-varying",
            "use a static topology, e.g. exp or ring",
        )
    return _check_d2_eigenvalues(graph, rounds) if issubclass(cls, D2) else []


def _check_doubly_stochastic(algorithm: str, graph: Graph, rounds: Iterable[MixingMatrix]) -> None:
    if all(mixing.is_row_stochastic and mixing.is_column_stochastic for mixing in rounds):
        return
    symmetric = all(_is_undirected(mixing) for mixing in rounds)
    fix = "--weights metropolis" if symmetric else "--algorithm sgp, which supports directed graphs"
    raise UserError(
        f"the mixing matrix of {graph.name} is not doubly stochastic, so {algorithm} would "
        "converge to a biased average",
        f"use {fix}",
    )


def _check_aperiodic(graph: Graph, mixing: MixingMatrix) -> None:
    """Reject a mixing matrix without self-weights whose values oscillate instead of converging."""
    w_NN = mixing.to_dense()
    if np.diagonal(w_NN).any():
        return
    moduli_N = np.abs(np.linalg.eigvals(w_NN))
    if (moduli_N > 1 - EIGENVALUE_TOLERANCE).sum() > 1:
        raise UserError(
            f"gossip on {graph.name} never reaches consensus: the mixing matrix is periodic and "
            "has no self-weights",
            "use --form lazy",
        )


def _is_undirected(mixing: MixingMatrix) -> bool:
    adjacency_NN = mixing.to_dense() != 0
    return bool((adjacency_NN == adjacency_NN.T).all())


def _check_d2_eigenvalues(graph: Graph, rounds: Iterable[MixingMatrix]) -> list[str]:
    """Reject a smallest eigenvalue below -1/3, where D2 diverges, and warn if it equals -1/3."""
    smallest = min(float(np.linalg.eigvalsh(mixing.to_dense())[0]) for mixing in rounds)
    if smallest < D2_MIN_EIGENVALUE - EIGENVALUE_TOLERANCE:
        raise UserError(
            f"D2 diverges on {graph.name} with {graph.num_ranks} ranks: its smallest eigenvalue "
            f"is {smallest:.3g}, below -1/3",
            "use --form lazy",
        )
    if smallest < D2_MIN_EIGENVALUE + EIGENVALUE_TOLERANCE:
        return [f"the smallest eigenvalue of {graph.name} is -1/3, the limit of D2's convergence"]
    return []
