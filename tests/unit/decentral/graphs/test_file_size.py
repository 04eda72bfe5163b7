"""The default world size of a graph file, and the replacement of its weights."""

from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import mlscale

WRITERS = {
    "edge list": lambda graph: nx.write_edgelist(graph, "g.txt"),
    "matrix": lambda graph: np.savetxt("g.txt", nx.to_numpy_array(graph)),
    "table": lambda graph: Path("g.txt").write_text(
        "source,target,weight\n"
        + "".join(f"{u},{v},{weight}\n" for u, v, weight in graph.edges(data="weight", default=1))
    ),
}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def analyze(**options):
    return mlscale.run("decentral.graphs", quiet=True, **{"graph": "file:g.txt"} | options)


@pytest.mark.parametrize("write", WRITERS.values(), ids=WRITERS)
@pytest.mark.parametrize("size", [6, 12])
def test_graphs_takes_the_size_from_the_file_and_replaces_invalid_weights(write, size):
    graph = nx.cycle_graph(size)
    gap = 1 - (1 + 2 * np.cos(2 * np.pi / size)) / 3
    write(graph)
    assert [(row["n"], row["gap"]) for row in analyze().tables["graphs"]] == [
        (size, pytest.approx(gap))
    ]
    nx.set_edge_attributes(graph, {edge: 2 + sum(edge) for edge in graph.edges}, "weight")
    write(graph)
    with pytest.raises(mlscale.UserError) as caught:
        analyze()
    assert "--weights metropolis" in caught.value.hint
    assert analyze(weights="metropolis").tables["graphs"][0]["gap"] == pytest.approx(gap)
    plan = mlscale.run("decentral.plan", graph="file:g.txt", params="1M", quiet=True)
    assert {row["n"] for rows in plan.tables.values() for row in rows if "n" in row} == {size}


def test_train_takes_the_size_from_the_file_unless_it_is_given():
    nx.write_edgelist(nx.cycle_graph(6), "g.txt")
    options = {"graph": "file:g.txt", "engine": "simulate", "epochs": 1, "quiet": True}
    assert mlscale.run("decentral.train", **options).protocol["replicas"] == 6
    with pytest.raises(mlscale.UserError) as caught:
        mlscale.run("decentral.train", gpus=8, **options)
    assert "the file has 6 ranks" in caught.value.hint


def test_graphs_explains_one_based_files_and_different_sizes():
    Path("g.txt").write_text("1 2\n2 3\n3 4\n4 1\n")
    with pytest.raises(mlscale.UserError) as caught:
        analyze()
    assert "seems to start at 1" in caught.value.hint
    nx.write_edgelist(nx.cycle_graph(6), "h.txt")
    with pytest.raises(mlscale.UserError, match=r"g\.txt has 4, file:h\.txt has 6"):
        analyze(graph="file:g.txt,file:h.txt")
