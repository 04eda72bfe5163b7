"""Edge lists with a round column, and how `graphs` and `plan` describe schedules."""

import networkx as nx
import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import use_reporter
from mlscale.core.runs.run import Run
from mlscale.decentral.algorithms.compatibility import check_graph_compatible
from mlscale.decentral.graphs import run as graphs_command
from mlscale.decentral.graphs.config import GraphsConfig
from mlscale.decentral.graphs.file_size import infer_world_size
from mlscale.decentral.graphs.mixing import PeriodicGraph
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.plan import run as plan_command
from mlscale.decentral.plan.config import PlanConfig

MATCHINGS = "round,source,target\n0,0,1\n0,2,3\n1,0,2\n1,1,3\n"
PAIR = np.full((2, 2), 0.5)
MATCHING_MATRICES = [np.kron(np.eye(2), PAIR), np.kron(PAIR, np.eye(2))]


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def load(tmp_path):
    def load_text(text, num_ranks=4, **options):
        (tmp_path / "g.csv").write_text(text)
        return make_graph("file:g.csv", num_ranks, **options)

    return load_text


def list_matrices(graph):
    return [graph.at(step).to_dense() for step in range(graph.period)]


def write_networkx_schedule():
    graph = nx.MultiGraph()
    graph.add_edges_from([(0, 1), (2, 3)], round=0)
    graph.add_edges_from([(0, 2), (1, 3)], round=1)
    return "\n".join(nx.generate_edgelist(graph))


@pytest.mark.parametrize(
    "text",
    [
        MATCHINGS,
        "source target Step\n0 2 2\n0 1 1\n1 3 2\n2 3 1\n",
        "round;from;to;weight\n0;0;1;0,5\n0;2;3;0,5\n1;0;2;0,5\n1;1;3;0,5\n",
        ",round,u,v,weight\n0,0.0,0,1,1\n1,0.0,2,3,1\n2,1.0,0,2,1\n3,1.0,1,3,1\n",
        MATCHINGS + "0,1,0\n0,3,2\n1,2,0\n1,3,1\n",
        write_networkx_schedule(),
    ],
    ids=["csv", "one-based", "weights", "pandas", "both-directions", "networkx"],
)
def test_read_graph_returns_one_matrix_per_round(load, text):
    graph = load(text)
    np.testing.assert_array_equal(list_matrices(graph), MATCHING_MATRICES)
    assert graph.at(5) is graph.at(1)
    assert infer_world_size(["file:g.csv"]) == 4


def test_directed_schedule_equals_onepeer_and_is_not_guessed(load):
    lines = [f"{k},{rank},{(rank + 2**k) % 4}\n" for k in range(2) for rank in range(4)]
    text = "round,source,target\n" + "".join(lines)
    expected = list_matrices(make_graph("onepeer", 4))
    np.testing.assert_array_equal(list_matrices(load("# directed\n" + text)), expected)
    with pytest.raises(UserError, match="duplicate edge") as caught:
        load(text)
    assert "# directed" in caught.value.hint


def test_schedule_may_repeat_edges_and_have_idle_rounds(load):
    matrices = list_matrices(load(MATCHINGS + "2,0,1\n2,2,3\n3,0,0\n"))
    np.testing.assert_array_equal(matrices, [*MATCHING_MATRICES, MATCHING_MATRICES[0], np.eye(4)])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (MATCHINGS + "3,0,1\n", "line 6: round 3 follows round 1"),
        (MATCHINGS + ",0,3\n", "line 6: invalid round"),
        (MATCHINGS + "0.5,0,3\n", "line 6: invalid round: '0.5'"),
        (MATCHINGS + "1,2,0\n", "line 6: duplicate edge"),
        ("round,source,target\n0,0,1\n1,2,3\n", "not strongly connected over its 2 rounds"),
        ("round,u,v,w\n0,0,1,.6\n1,1,2,.6\n1,2,3,.6\n", "line 4: .* rank 2 sum to 1.2"),
        ("0 1 {'round': 0}\n1 2 {}\n", "line 2: some edges have a round"),
        (MATCHINGS.replace("round", "epoch"), "'epoch' column"),
    ],
)
def test_read_graph_rejects_invalid_schedules(load, text, message):
    with pytest.raises(UserError, match=message):
        load(text)


def test_read_graph_names_unused_columns(load):
    notes = []
    with use_reporter(type("Reporter", (), {"note": staticmethod(notes.append)})):
        load(MATCHINGS)
        assert load(MATCHINGS.replace("round", "slot")).period == 1
    (note,) = notes
    assert "unused columns in g.csv: 'slot'" in note


@pytest.mark.parametrize(
    ("text", "algorithm", "message"),
    [
        (MATCHINGS, "d2", "time-varying"),
        (MATCHINGS, "choco", "time-varying"),
        ("round,u,v,type\n0,0,1,u\n0,2,3,u\n1,1,2,directed\n1,2,0,directed\n", "atc", "at step 1"),
        ("round,u,v,w\n0,0,1,1\n0,2,3,1\n1,1,2,1\n2,0,1,.5\n2,2,3,.5\n", "atc", None),
        ("# directed\nround,u,v,w\n0,0,1,1\n1,1,2,.5\n1,2,3,.5\n1,3,0,.5\n", "sgp", "rank 1"),
    ],
)
def test_algorithms_check_every_round_of_a_file(load, text, algorithm, message):
    graph = load(text)
    if message is None:
        assert check_graph_compatible(algorithm, graph) == []
    else:
        with pytest.raises(UserError, match=message):
            check_graph_compatible(algorithm, graph)


def test_schedule_that_only_swaps_averages_back_is_rejected(load):
    # Ranks 0 and 1 average, as do 2 and 3. The pairs then trade places without mixing.
    graph = load("round,u,v,w\n0,0,1,.5\n0,2,3,.5\n1,0,2,1\n1,1,3,1\n")
    with pytest.raises(UserError, match="never reaches consensus"):
        check_graph_compatible("atc", graph)


@pytest.mark.parametrize("name", ["ring", "star"])
def test_long_period_has_the_gap_of_its_rounds_and_is_not_exact(name):
    static = make_graph(name, 5)
    expected = graphs_command.compute_graph_properties(static)
    actual = graphs_command.compute_graph_properties(PeriodicGraph(name, static.rounds * 900))
    assert actual.exact_after is None
    assert actual.gap == pytest.approx(expected.gap)
    assert actual.disagreement == pytest.approx(expected.disagreement)


def describe(command, config):
    run = Run("decentral.graphs", config)
    return command.run(config, run).tables, run.notes


def test_graphs_describes_file_and_function_like_the_built_in_schedule(tmp_path):
    (tmp_path / "g.csv").write_text(MATCHINGS)
    (tmp_path / "g.py").write_text(
        "def pairs(n, step, epoch): return [(i, i ^ (1 + step % 2)) for i in range(n)]\n"
        "def late(n, step): return 'ring' if step < 900 else 'complete'\n"
    )
    config = GraphsConfig(n=(4,), graph=("base-2", "file:g.csv", "g.py:pairs", "g.py:late"))
    tables, notes = describe(graphs_command, config)
    built_in, *custom, late = ({**row, "graph": ""} for row in tables["graphs"])
    assert (built_in["period"], built_in["degree"], built_in["exact_after"]) == (2, 1, 2)
    assert custom == [pytest.approx(built_in)] * 2
    assert (late["period"], late["exact_after"]) == (None, 901)
    assert "period of 2 rounds" in notes[0]
    assert "period of 2 rounds in its first 1,000 steps, with epoch=0" in notes[1]
    assert "no period" in notes[2]


def test_plan_averages_traffic_and_latency_over_the_rounds(tmp_path):
    (tmp_path / "g.csv").write_text(MATCHINGS + "2,0,0\n3,0,0\n")
    (tmp_path / "g.py").write_text("def full(n): return 'complete'\n")
    config = PlanConfig(n=(4,), graph=("onepeer", "complete", "file:g.csv", "g.py:full"))
    rows = {row.pop("graph"): row for row in describe(plan_command, config)[0]["plan"]}
    for key in ("sends", "bytes", "ms"):
        assert rows["file:g.csv"][key] == pytest.approx(rows["onepeer"][key] / 2)
    assert rows["g.py:full"] == rows["complete"]
    assert rows["g.py:full by doubling"] == rows["complete by doubling"]
