"""Edge list and matrix files: parsing, third-party formats and errors."""

import gzip
import os
from collections.abc import Iterator
from pathlib import Path

import networkx as nx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.decentral.graphs.edge_list import Edge, parse_rounds
from mlscale.decentral.graphs.edge_text import tokenize_edge_list
from mlscale.decentral.graphs.registry import make_graph

FORMAT_HINT = 'write "0 1"'
WEIGHT_HINT = "(0, 1]"
DUPLICATE_HINT = "list each edge once"


def load_graph_text(directory: Path, text: str | bytes, num_ranks: int = 4, **options: object):
    path = directory / "g.txt"
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return make_graph(f"file:{path}", num_ranks, **options)  # type: ignore[arg-type]


def catch_load_error(
    directory: Path, text: str | bytes, **options: object
) -> tuple[str, str | None]:
    with pytest.raises(UserError) as caught:
        load_graph_text(directory, text, **options)
    assert "\n" not in caught.value.message
    message = caught.value.message
    for prefix in (f"{directory}{os.sep}", repr(f"{directory}{os.sep}")[1:-1]):
        message = message.replace(prefix, "")
    return message, caught.value.hint


def parse_text(text: str, num_ranks: int) -> list[Edge]:
    (edges,) = parse_rounds(tokenize_edge_list(text, "g.txt"), num_ranks)
    return edges


def format_edges(edges: list[Edge]) -> str:
    """Format edges as an edge list."""
    lines = []
    for edge in edges:
        arrow = " > " if edge.is_directed else " "
        weight = "" if edge.weight is None else f" {edge.weight!r}"
        lines.append(f"{edge.first}{arrow}{edge.second}{weight}\n")
    return "".join(lines)


def test_undirected_edge_list_defaults_to_metropolis_weights(tmp_path: Path) -> None:
    text = "\ufeff# a path\r\n0 1\r\n\r\n  1\t2  # the middle\n3 2"
    graph = load_graph_text(tmp_path, text)
    assert graph.period == 1
    mixing = graph.at(0)
    assert mixing.row(0) == [(0, pytest.approx(2 / 3)), (1, pytest.approx(1 / 3))]
    assert mixing.is_column_stochastic
    assert load_graph_text(tmp_path, text, weights="uniform").at(0).row(0) == [(0, 0.5), (1, 0.5)]


def test_directed_edge_list_defaults_to_uniform_weights(tmp_path: Path) -> None:
    mixing = load_graph_text(tmp_path, "0 > 1\n1>2\n2 >3\n3> 0\n0 2\n").at(0)
    assert mixing.row(1) == [(0, 0.5), (1, 0.5)]
    assert mixing.get_out_neighbors(0) == [1, 2]
    assert [source for source, _ in mixing.get_in_neighbors(0)] == [2, 3]
    assert (
        "directed edges"
        in catch_load_error(tmp_path, "0 > 1\n1 > 2\n2 > 3\n3 > 0", weights="metropolis")[0]
    )


def test_explicit_edge_weights_determine_self_weights(tmp_path: Path) -> None:
    mixing = load_graph_text(tmp_path, "0 1 0.25\n1 > 2 1\n2 > 3 .5\n3 > 0 7.5e-1\n").at(0)
    assert mixing.row(0) == [(1, 0.25), (3, 0.75)]  # the self-weight is 0
    assert mixing.row(1) == [(0, 0.25), (1, 0.75)]
    assert mixing.row(2) == [(1, 1.0)]
    assert mixing.row(3) == [(2, 0.5), (3, 0.5)]
    assert (
        "--weights uniform"
        in catch_load_error(tmp_path, "0 1 0.5\n1 2 .5\n2 3 .5", weights="uniform")[0]
    )


def test_lazy_form_applies_to_edge_list_graph(tmp_path: Path) -> None:
    mixing = load_graph_text(tmp_path, "0 1", 2, form="lazy").at(0)
    assert mixing.row(0) == [(0, 0.75), (1, 0.25)]


def test_edge_list_may_be_empty_for_single_rank(tmp_path: Path) -> None:
    assert load_graph_text(tmp_path, "# nobody else\n", 1).at(0).row(0) == [(0, 1.0)]


@pytest.mark.parametrize(
    ("line", "message", "hint"),
    [
        ("0 4", "rank 4 is out of range", "from 0 to 3"),
        ("-1 2", "rank -1 is out of range", "from 0 to 3"),
        ("2", "invalid edge: '2'", FORMAT_HINT),
        ("a b", "invalid edge: 'a b'", FORMAT_HINT),
        ("0 2 0.1 0.2", "invalid edge: '0 2 0.1 0.2'", FORMAT_HINT),
        ("0 < 2", "invalid edge: '0 < 2'", FORMAT_HINT),
        ("0.5 2", "invalid edge: '0.5 2'", FORMAT_HINT),
        ("0 2 {1}", "invalid edge: '0 2 {1}'", FORMAT_HINT),
        ("0 ²", "invalid edge: '0 ²'", FORMAT_HINT),
        ("x" * 90, f"invalid edge: '{'x' * 40}...'", FORMAT_HINT),
        ("0 2 much", "invalid weight: 'much'", FORMAT_HINT),
        ("0 2 nan", "invalid weight: 'nan'", FORMAT_HINT),
        ("0 2 -0.5", "the weight -0.5 is negative", WEIGHT_HINT),
        ("0 2 0", "the weight 0 is out of range", WEIGHT_HINT),
        ("0 2 1e999", "the weight inf is out of range", WEIGHT_HINT),
        ("1 0", "duplicate edge from 1 to 0, first given on line 2", DUPLICATE_HINT),
        ("1 > 0", "duplicate edge from 1 to 0, first given on line 2", DUPLICATE_HINT),
        ("0 2 0.5", "some edges have weights", "for every edge or for none"),
    ],
)
def test_invalid_edge_line_is_reported_with_line_number(
    tmp_path: Path, line: str, message: str, hint: str
) -> None:
    text = f"# head\n0 1\n{line}\n1 2\n2 3\n"
    actual_message, actual_hint = catch_load_error(tmp_path, text)
    assert actual_message.startswith(f"g.txt, line 3: {message}")
    assert hint in str(actual_hint)


RING_EDGES = "0 1\n1 2\n2 3\n3 4\n4 0\n"
WEIGHTED_RING_EDGES = RING_EDGES.replace("\n", " 0.25\n")
WEIGHTED_CSV = WEIGHTED_RING_EDGES.replace(" ", ",")
DIRECTED_RING_EDGES = RING_EDGES.replace(" ", " > ")
WEIGHTED_DIRECTED_RING_EDGES = "0 > 1 0.5\n1 > 2 0.5\n2 > 3 0.5\n3 > 4 0.5\n4 > 0 0.5\n"


def format_ring_matrix(self_weight: str, after: str, before: str, delimiter: str = " ") -> str:
    """Format the mixing matrix of a five-rank ring."""
    row = [self_weight, after, "0", "0", before]
    return "".join(delimiter.join(row[-k:] + row[:-k]) + "\n" for k in range(5))


@pytest.mark.parametrize(
    ("text", "clean"),
    [
        (
            WEIGHTED_RING_EDGES.replace("0.25", "{'weight': 0.25, 'x': 'a'}").replace("4 0", "0 4"),
            WEIGHTED_RING_EDGES,
        ),
        ("# Directed graph: ring.txt\n" + RING_EDGES, DIRECTED_RING_EDGES),
        (RING_EDGES.replace(" ", ","), RING_EDGES),
        ("source,target,weight\n" + WEIGHTED_RING_EDGES.replace(" ", ","), WEIGHTED_RING_EDGES),
        ("Weight;To;From\n0,25;1;0\n0,25;2;1\n0,25;3;2\n0,25;4;3\n0,25;0;4\n", WEIGHTED_RING_EDGES),
        (
            "Source\tTarget\tType\tLabel\n"
            + RING_EDGES.replace(" ", "\t").replace("\n", "\tDirected\t\n"),
            DIRECTED_RING_EDGES,
        ),
        (WEIGHTED_RING_EDGES.replace(" ", ";").replace(".", ","), WEIGHTED_RING_EDGES),
        ("Ring,,\n,,\nsource,target,weight\n" + WEIGHTED_CSV + ",,\n", WEIGHTED_RING_EDGES),
        ("Author,Ann\n\nsource,target,weight\n" + WEIGHTED_CSV, WEIGHTED_RING_EDGES),
        ("A ring\n5 ranks\n" + WEIGHTED_CSV.replace("\n", "\n,,\n"), WEIGHTED_RING_EDGES),
        (
            "Ring, 5 ranks\n" + WEIGHTED_CSV.replace(",", ";").replace(".", ","),
            WEIGHTED_RING_EDGES,
        ),
        ("sep=,\n" + WEIGHTED_CSV.replace("0.25", '"0,25"'), WEIGHTED_RING_EDGES),
        (WEIGHTED_CSV.replace("\n", "  # a, b\n% c, d, e, f\n"), WEIGHTED_RING_EDGES),
        ('"# directed, a ring",\n' + RING_EDGES.replace(" ", ","), DIRECTED_RING_EDGES),
        ("Directed ring\n" + RING_EDGES.replace(" ", "\t"), DIRECTED_RING_EDGES),
        (RING_EDGES.replace(" ", ",") + "# not directed\n", RING_EDGES),
        (
            WEIGHTED_CSV.replace("0.25", "{'weight': 0.25, 'x': 'a'}").replace("4,0", "0,4"),
            WEIGHTED_RING_EDGES,
        ),
        (WEIGHTED_DIRECTED_RING_EDGES.replace(" 0.5", ",0.5"), WEIGHTED_DIRECTED_RING_EDGES),
        ("Weights\n" + format_ring_matrix("0.5", "0.25", "0.25", ","), WEIGHTED_RING_EDGES),
        (RING_EDGES + "1 0\n2 1\n3 2\n4 3\n0 4\n", RING_EDGES),
        ("0.0 1.0\n1.0 2.0\n2.0 3.0\n3.0 4.0\n4.0 0.0\n", RING_EDGES),
        (RING_EDGES.replace(" ", " -> "), DIRECTED_RING_EDGES),
        ("1 <- 0\n2 <- 1\n3 <- 2\n4 <- 3\n0 <- 4\n", DIRECTED_RING_EDGES),
        (RING_EDGES.replace(" ", "-"), RING_EDGES),
        ("% a ring\n" + WEIGHTED_RING_EDGES.replace("0.25", "1/4"), WEIGHTED_RING_EDGES),
        (WEIGHTED_RING_EDGES + "0 0 0.5\n1 1 0.5\n", WEIGHTED_RING_EDGES),
        (
            RING_EDGES.replace("\n", " 0.5\n") + "0 0 0.5\n1 1 0.5\n",
            WEIGHTED_DIRECTED_RING_EDGES,
        ),  # undirected rows would sum to 1.5
        (format_ring_matrix("0", "1", "1"), RING_EDGES),
        (format_ring_matrix("5e-1", "2.5e-1", "0.25"), WEIGHTED_RING_EDGES),
        (format_ring_matrix("0,5", "0,25", "0,25", ";"), WEIGHTED_RING_EDGES),
        (format_ring_matrix("0.5", "0", "0.5"), WEIGHTED_DIRECTED_RING_EDGES),
    ],
)
def test_third_party_edge_list_formats_parse_to_same_graph(
    text: str, clean: str, tmp_path: Path
) -> None:
    rows = [
        [load_graph_text(tmp_path, content, 5).at(0).row(rank) for rank in range(5)]
        for content in (text, clean, gzip.compress(text.encode()))
    ]
    assert rows[0] == rows[1] == rows[2]


def iter_networkx_exports(graph: nx.Graph, path: Path) -> Iterator[None]:
    """Write a graph to `path` in each networkx format, yielding after each."""
    yield nx.write_edgelist(graph, path)
    if not graph.is_directed():  # these formats do not record direction
        yield nx.write_edgelist(graph, path, data=False, delimiter=",")
        yield nx.to_pandas_edgelist(graph).to_csv(path)
        yield nx.to_pandas_adjacency(graph, sorted(graph)).to_csv(path)


@pytest.mark.parametrize("kind", [nx.Graph, nx.DiGraph])
def test_networkx_edge_list_exports_round_trip(kind: type[nx.Graph], tmp_path: Path) -> None:
    path, num_read = tmp_path / "g", 0
    for seed in range(30):
        random_graph = nx.gnp_random_graph(
            2 + seed % 6, 0.6, seed=seed, directed=kind is nx.DiGraph
        )
        if nx.is_strongly_connected(random_graph.to_directed()):
            edges = sorted(random_graph.edges, key=lambda edge: hash((edge, seed)))
            graph = kind()
            graph.add_edges_from(edges, weight=1.0)
            for _ in iter_networkx_exports(graph, path):
                mixing = make_graph(f"file:{path}", len(graph)).at(0)
                actual = {
                    (sender, rank) for rank in graph for sender, _ in mixing.get_in_neighbors(rank)
                }
                assert actual == set(graph.to_directed().edges), path.read_text()
                num_read += 1
    assert num_read > 10


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("0;1\n1,2\n2,3\n3,0\n", "line 1: invalid edge: '0;1'"),
        ("0,1\nsource,target\n1,2\n2,3\n3,0\n", "line 2: invalid edge"),
        ("0,1\n#REF!,2\n2,3\n3,0\n", "line 2: invalid edge"),
        ("0,1,#N/A\n1,2,#N/A\n2,3,#N/A\n", "line 1: invalid weight: '#N/A'"),
        ("head,tail\n0,1\n1,2\n2,3\n", "line 1: invalid edge"),
        ("Ring\n\nsource,target\n0,1\n,\n1,x\n", "line 6: invalid edge: '1,x'"),
        ("1 2\n2 3\n3 4\n4 1\n", "line 3: rank 4 is out of range"),
        (
            "0 0 0.9\n0 1 0.5\n1 2 .5\n2 3 .5\n",
            "line 1: the weights of rank 0, including its self-weight, sum to 1.4",
        ),
        ("0 1 0 0\n0 0 1 0\n0 0 0 1\n1 0 0 0\n", "line 1: the 0/1 matrix is asymmetric"),
        ("0 1 0 0\n1 0 1 0\n0 1 0 x\n0 0 1 0\n", "line 3: invalid matrix entry: 'x'"),
    ],
)
def test_ambiguous_or_inconsistent_graph_file_is_rejected(
    text: str, message: str, tmp_path: Path
) -> None:
    assert catch_load_error(tmp_path, text)[0].startswith(f"g.txt, {message}")


def test_short_edge_list_is_not_mistaken_for_matrix(tmp_path: Path) -> None:
    assert catch_load_error(tmp_path, "0 1\n1 7\n", num_ranks=2)[0] == (
        "g.txt, line 2: rank 7 is out of range for 2 ranks"
    )
    load_graph_text(tmp_path, "0 1 0.5\n1 2 0.5\n0 2 0.5\n", 3)
    thirds = load_graph_text(tmp_path, "0.5 0.25 0.25\n0.25 0.5 0.25\n0.25 0.25 0.5\n", 3)
    assert thirds.at(0).row(0) == [(0, 0.5), (1, 0.25), (2, 0.25)]


def test_edge_weights_summing_above_one_are_rejected(tmp_path: Path) -> None:
    message, _ = catch_load_error(tmp_path, "0 1 0.6\n2 3 .1\n1 2 0.6\n")
    assert message.startswith("g.txt, line 3: the incoming weights of rank 1 sum to 1.2")
    third = repr(1 / 3)
    load_graph_text(tmp_path, f"0 1 {third}\n0 2 {third}\n0 3 {third}\n")


def test_disconnected_edge_list_error_lists_components(tmp_path: Path) -> None:
    message, hint = catch_load_error(tmp_path, "0 1\n2 3\n")
    assert "'file:g.txt'" in message
    assert message.endswith("2 components: 0-1; 2-3")
    assert "add edges" in str(hint)
    assert catch_load_error(tmp_path, "0 2\n2 > 3\n3 > 1\n")[0].endswith("3 components: 0, 2; 1; 3")
    assert catch_load_error(tmp_path, "", num_ranks=9)[0].endswith(
        "9 components: 0; 1; 2; 3; 4; 5; and 3 more"
    )


def test_unreadable_edge_list_file_is_rejected(tmp_path: Path) -> None:
    assert catch_load_error(tmp_path, b"0 1\xff")[0] == "g.txt, line 1: invalid UTF-8"
    with pytest.raises(UserError) as caught:
        make_graph(f"file:{tmp_path / 'none.txt'}", 4)
    assert str(tmp_path / "none.txt") in caught.value.message
    with pytest.raises(UserError, match="directory"):
        make_graph(f"file:{tmp_path}", 4)


@st.composite
def edge_lists(draw: st.DrawFn) -> list[Edge]:
    weighted = draw(st.booleans())
    # Eleven weights of 1/11 or less cannot exceed 1 in any row.
    weights = st.floats(0, 1 / 11, exclude_min=True) if weighted else st.none()
    pairs = st.tuples(st.integers(0, 11), st.integers(0, 11)).filter(
        lambda pair: pair[0] != pair[1]
    )
    taken: set[tuple[int, int]] = set()
    edges = []
    for pair in draw(st.lists(pairs, max_size=40)):
        edge = Edge(*pair, draw(st.booleans()), draw(weights))
        if not taken & set(edge.links):
            taken |= set(edge.links)
            edges.append(edge)
    return edges


@settings(max_examples=60, deadline=None)
@given(edges=edge_lists(), comment=st.text(st.characters(exclude_categories=["Cc", "Cs"])))
def test_parse_rounds_round_trips_formatted_edges(edges: list[Edge], comment: str) -> None:
    text = format_edges(edges)
    assert parse_text(text, 12) == edges
    assert parse_text(text.replace("\n", f"  # {comment}\n\n"), 12) == edges


@given(text=st.text(st.sampled_from("0123 >#.e-\n\tx"), max_size=60))
def test_parse_rounds_parses_or_raises_user_error_on_any_text(text: str) -> None:
    try:
        edges = parse_text(text, 4)
    except UserError as caught:
        assert caught.message.startswith("g.txt, line ")  # noqa: PT017 - either is fine
    else:
        assert parse_text(format_edges(edges), 4) == edges
