"""`decentral train` with a graph function or a schedule file, simulated."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from decentral_cases import train

from mlscale.core.errors import UserError
from mlscale.core.runs.migration.resuming import EarlierRules
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.user_code.trust import check_config_file_trust, check_run_trust
from mlscale.decentral.bench.report import select_graphs_to_plot
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.report import build_graph_sections
from mlscale.decentral.training.setup import build_training_setup

EXAMPLE = Path(__file__).parents[4] / "examples" / "methods" / "adaptive_graph.py"
CONFIG = TrainConfig(engine="simulate", gpus=8, epochs=4, batch_size=32)
RECORDING_FUNCTION = """
def graph(n, epoch, dispersion):
    print(epoch, *dispersion or [None])
    return "onepeer"
"""


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_ada_as_a_function_equals_the_built_in_one(tmp_path):
    Path("g.py").write_text(EXAMPLE.read_text().replace("num_epochs: int = 30", "num_epochs=4"))
    expected, expected_weights = train(replace(CONFIG, graph="ada"), tmp_path / "built-in")
    config = replace(CONFIG, graph="g.py:ada")
    records, weights = train(config, tmp_path / "function")
    torch.testing.assert_close(weights, expected_weights, rtol=0, atol=0)

    run = Run("decentral.train", config, tmp_path)
    run.records = records
    (section,) = build_graph_sections(config, run, Result(study=run.study))
    assert "graphs of g.py:ada at the start of training" in section.blocks[0].caption

    names = [record.pop("graph_name") for record in records]
    assert names == ["complete", "lattice-6", "lattice-4", "lattice-2"]
    assert records == expected


def test_function_receives_the_logged_dispersion_which_counts_as_traffic(tmp_path, capsys):
    Path("g.py").write_text(RECORDING_FUNCTION)
    expected, expected_weights = train(replace(CONFIG, graph="onepeer"), tmp_path / "built-in")
    records, weights = train(replace(CONFIG, graph="g.py:graph"), tmp_path / "function")
    torch.testing.assert_close(weights, expected_weights, rtol=0, atol=0)
    keys = ("epoch", "gini", "cv", "iod", "qcd")
    logged = [" ".join(str(record[key]) for key in keys) for record in records[:-1]]
    assert capsys.readouterr().err.splitlines() == ["0 None", *logged]
    gathered_bytes = 7 * len(weights) * 4  # a float32 norm per tensor, to each other replica
    for record, built_in in zip(records, expected, strict=True):
        extra_bytes = record["sent_bytes_per_step"] - built_in["sent_bytes_per_step"]
        assert extra_bytes * records[0]["step"] == pytest.approx(gathered_bytes)


def test_dispersion_is_rejected_if_ranks_may_be_lost():
    config = TrainConfig(graph=f"{EXAMPLE}:adaptive", on_failure="continue")
    with pytest.raises(UserError, match="--on-failure continue"):
        build_training_setup(config)


def test_function_is_not_imported_without_need():
    Path("g.py").write_text("open('imported', 'w').close()")
    config = replace(CONFIG, graph="g.py:graph")
    assert select_graphs_to_plot([config], {}) == {}  # `decentral report` reads any run
    (warning,) = build_training_setup(replace(config, algorithm="allreduce")).warnings
    assert "--graph has no effect" in warning
    assert not Path("imported").exists()


@pytest.mark.parametrize("field", ["graph", "graphs"])
def test_stored_graph_function_requires_trust(field, tmp_path):
    def make_settings(value):
        return {field: ["ring", value] if field == "graphs" else value}

    check_run_trust(tmp_path, make_settings("file:edges"))
    with pytest.raises(UserError, match="--trust"):
        check_run_trust(tmp_path, make_settings("g.py:graph"))
    with pytest.raises(UserError, match="untrusted"):
        check_config_file_trust(Path("got/c.json"), make_settings("got/g.py:graph"), typed=[])


def test_earlier_run_on_a_merged_schedule_cannot_resume(tmp_path):
    (tmp_path / "config.json").write_text('{"graph": "file:g.csv", "model": null}')
    Path("g.csv").write_text("# one round\nsource,target\n0,1\n")
    assert "graph rounds" not in EarlierRules("decentral.train", tmp_path).names
    Path("g.csv").write_text("round,source,target\n0,0,1\n")
    with pytest.raises(UserError, match="graph rounds"):
        EarlierRules("decentral.train", tmp_path)
