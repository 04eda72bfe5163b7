"""Tests for headers with a number sign, and for `--encoding` in the default world size."""

import numpy as np
import pytest

import mlscale
from mlscale.decentral.graphs.edge_list import read_graph

ROWS = np.array([[0, 0, 1], [0, 2, 3], [1, 0, 2], [1, 1, 3]])


def read_matrices(path, header, rows, **options):
    np.savetxt(path, rows, header=header, **{"comments": "", "fmt": "%g"} | options)
    return [matrix.to_dense().tolist() for matrix in read_graph(path, 4).rounds]


@pytest.mark.parametrize(
    ("header", "options"),
    [
        ("round,source,target", {"delimiter": ",", "comments": "# ", "fmt": "%.18e"}),
        ("round,source,target", {"comments": "# "}),
        ("round source target", {"comments": "# ", "fmt": "%.18e"}),
        ("pairs from 0 to 3\nround\tsource\ttarget\nseed 1", {"delimiter": "\t", "comments": "#"}),
        ("Round #,source,target", {"delimiter": ","}),
        ("Pairs;;\nRound #;Source #;Target #", {"delimiter": ";"}),
        ("Round # source target", {}),
        ("# source,target,weight\nround,source,target # pairs", {"delimiter": ","}),
    ],
)
def test_read_graph_finds_a_header_with_a_number_sign(header, options, tmp_path):
    path = tmp_path / "pairs.csv"
    expected = read_matrices(path, "round,source,target", ROWS, delimiter=",")
    assert len(expected) == 2
    assert read_matrices(path, header, ROWS, **options) == expected


@pytest.mark.parametrize("comment", ["# i to j", "# edges from 0 to 3", "# from epoch to epoch"])
def test_read_graph_does_not_take_a_comment_for_a_header(comment, tmp_path):
    rows = [[0, 1, 0.1], [1, 2, 0.2], [2, 3, 0.3]]
    path = tmp_path / "path.txt"
    assert read_matrices(path, comment, rows) == read_matrices(path, "", rows)


def test_encoding_applies_to_the_default_world_size_and_the_config_file(tmp_path):
    title = "f\N{LATIN SMALL LETTER U WITH DIAERESIS}r vier"
    graph = tmp_path / "path.csv"
    graph.write_text(f"{title},\nsource,target\n0,1\n1,2\n2,3\n", encoding="cp1252")
    config = tmp_path / "config.toml"
    config.write_text(f"# {title}\ngraph = 'file:{graph}'\n", encoding="cp1252")
    result = mlscale.run("decentral.graphs", config=config, encoding="cp1252", quiet=True)
    assert [row["n"] for row in result.tables["graphs"]] == [4]
