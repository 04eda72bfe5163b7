"""Tests for the package's import graph."""

import graphlib
import subprocess
import sys

import grimp
import pytest


@pytest.mark.slow
def test_import_graph_has_no_cycles():
    """Function-level and type-only imports count too."""
    graph = grimp.build_graph("mlscale", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports) > 100


def test_qd_workers_start_without_torch():
    """The command starts its workers before it imports torch, and a NumPy task never needs it."""
    modules = ("run", "evaluation.local", "evaluation.ray", "tasks.custom", "tasks.gym")
    imports = ", ".join(f"mlscale.rl.qd.{module}" for module in modules)
    code = f"import sys, {imports}; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
