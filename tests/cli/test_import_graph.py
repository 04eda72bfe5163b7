"""Tests for the package's import graph."""

import graphlib

import grimp
import pytest


@pytest.mark.slow
def test_import_graph_has_no_cycles():
    """Function-level and type-only imports count too."""
    graph = grimp.build_graph("mlscale", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports) > 100
