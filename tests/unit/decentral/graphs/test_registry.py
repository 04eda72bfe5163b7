"""Building topologies by name, and errors for invalid names."""

from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.decentral.graphs.names import (
    TOPOLOGY_FAMILIES,
    format_available_graphs,
    parse_graph_name,
)
from mlscale.decentral.graphs.registry import STATIC_TOPOLOGIES, make_graph

AVAILABLE_GRAPHS_HINT = format_available_graphs()


def catch_user_error(name: str, num_ranks: int = 8, **options: object) -> tuple[str, str | None]:
    with pytest.raises(UserError) as caught:
        make_graph(name, num_ranks, **options)  # type: ignore[arg-type]
    assert "\n" not in caught.value.message
    return caught.value.message, caught.value.hint


def test_make_graph_builds_example_of_every_topology_family() -> None:
    for family in TOPOLOGY_FAMILIES:
        assert make_graph(family.format_name(), 8).num_ranks == 8
        assert family.description
    assert set(STATIC_TOPOLOGIES) < {family.stem for family in TOPOLOGY_FAMILIES}


@pytest.mark.parametrize(
    ("name", "near"),
    [
        ("rings", "ring"),
        ("Ring", "ring"),
        ("exp-sym", "exp_sym"),
        ("latice-6", "lattice-6"),
        ("bas-2", "base-2"),
        ("one_peer", "onepeer"),
        ("toruss", "torus"),
    ],
)
def test_make_graph_suggests_correction_for_misspelled_name(name: str, near: str) -> None:
    assert catch_user_error(name) == (
        f"unknown graph {name!r}",
        f"did you mean {near!r}? {AVAILABLE_GRAPHS_HINT}",
    )


def test_make_graph_lists_families_for_unknown_name() -> None:
    assert catch_user_error("zzz") == ("unknown graph 'zzz'", AVAILABLE_GRAPHS_HINT)
    assert catch_user_error("ring-4") == (
        "unknown graph 'ring-4'",
        f"did you mean 'ring'? {AVAILABLE_GRAPHS_HINT}",
    )
    assert catch_user_error("") == ("unknown graph ''", AVAILABLE_GRAPHS_HINT)


@pytest.mark.parametrize("name", ["lattice", "lattice-", "lattice-x", "lattice-2.5", "lattice-²"])
def test_make_graph_rejects_non_integer_parameter(name: str) -> None:
    message, hint = catch_user_error(name)
    assert message == f"graph {name!r} needs an integer after lattice-"
    assert hint is not None
    assert hint.startswith("e.g. lattice-4: ")


@pytest.mark.parametrize(("name", "minimum"), [("base-1", 2), ("equi-0", 1), ("lattice-0", 2)])
def test_make_graph_rejects_parameter_below_minimum(name: str, minimum: int) -> None:
    stem = name.split("-")[0]
    assert (
        catch_user_error(name)[0] == f"graph {name!r} needs an integer >= {minimum} after {stem}-"
    )


def test_make_graph_rejects_odd_lattice_degree() -> None:
    assert catch_user_error("lattice-5") == (
        "graph 'lattice-5' needs an even number of neighbors",
        "use lattice-4 or lattice-6",
    )


def test_make_graph_rejects_invalid_size_weights_damping_and_path() -> None:
    assert catch_user_error("ring", 0)[0] == "a graph requires at least one rank, got 0"
    assert "--weights uniform" in catch_user_error("base-3", weights="uniform")[0]
    assert catch_user_error("ring", form="damped", damping=0.0)[0].endswith("(0, 1], got 0")
    assert "missing path" in catch_user_error("file:")[0]


def test_parse_graph_name_returns_path_for_file() -> None:
    assert parse_graph_name("file:a/b-4.txt") == Path("a/b-4.txt")
