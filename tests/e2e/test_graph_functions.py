"""Graph functions on several processes: in `decentral train`, `decentral bench` and `Gossip`."""

import json
import signal
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from decentral_cases import remove_times, train
from matrix import nightly
from platforms import needs_posix
from runner import TIMEOUT_S, run_python, start_mlscale, wait_until
from safetensors.torch import load_file

from mlscale.core.errors import UserError
from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.metrics_log import read_records
from mlscale.decentral.training.config import TrainConfig

pytestmark = [pytest.mark.slow, needs_posix("fork")]

EXAMPLE = Path(__file__).parents[2] / "examples" / "methods" / "adaptive_graph.py"
ADAPTIVE = ["decentral", "train", "--graph", "g.py:adaptive", "--gpus", "4", "--epochs", "8"]
MODEL_BYTES = 4 * 8
"""Of the model in graph_function_ranks.py, which has two tensors."""


@pytest.fixture
def example(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "g.py"
    path.write_text(EXAMPLE.read_text().replace("num_epochs: int = 30", "num_epochs=4"))
    return path


def read_run(path):
    return remove_times(read_records(path / "metrics.jsonl")), load_file(path / "model.safetensors")


def test_ada_as_a_function_equals_the_built_in_one_on_four_processes(example, tmp_path):
    config = TrainConfig(graph="ada", gpus=4, epochs=4, batch_size=64)
    expected, expected_weights = train(config, tmp_path / "built-in")
    records, weights = train(replace(config, graph="g.py:ada"), tmp_path / "function")
    torch.testing.assert_close(weights, expected_weights, rtol=0, atol=0)
    assert [record.pop("graph_name") for record in records] == [*["complete"] * 3, "lattice-2"]
    assert records == expected


@pytest.mark.parametrize("engine", [nightly("processes"), "simulate"])
def test_adaptive_example_matches_simulation_and_resumes_after_kill(
    engine, example, tmp_path, run_cli
):
    assert run_cli(*ADAPTIVE, "--engine", "simulate", "--out", "simulated").returncode == 0
    options = [*ADAPTIVE, "--engine", engine]
    assert run_cli(*options, "--out", "whole").returncode == 0
    expected, expected_weights = read_run(tmp_path / "whole")
    simulated, simulated_weights = read_run(tmp_path / "simulated")
    assert {record["graph_name"] for record in expected} == {"exp", "onepeer"}
    for key in ("graph_name", "neighbors", "sent_bytes_per_step"):
        assert [record[key] for record in expected] == [record[key] for record in simulated]
    torch.testing.assert_close(expected_weights, simulated_weights)

    # The kill must land in an epoch that the dispersion has given another graph than the first.
    epoch = next(record["epoch"] for record in expected if record["graph_name"] == "onepeer")
    steps = range((epoch - 1) * expected[0]["step"] + 1, expected[-1]["step"])
    ranks = ["all"] if engine == "simulate" else range(4)
    directories = [tmp_path / "run" / "checkpoints" / f"rank-{rank}-steps" for rank in ranks]
    (tmp_path / "often.json").write_text('{"checkpoint_every_s": 0}')
    process = start_mlscale(*options, "--config", "often.json", "--out", "run", cwd=tmp_path)
    wait_until(lambda: set(steps).intersection(*map(list_checkpoint_steps, directories)), process)
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=TIMEOUT_S)

    source = example.read_text()
    example.write_text(source.replace("MAX_GINI = ", "MAX_GINI = 2 * "))
    changed = run_cli("runs", "resume", "run", "--trust")
    assert changed.returncode == 2
    assert "g.py" in changed.stderr
    example.write_text(source)
    resumed = run_cli("runs", "resume", "run", "--trust")
    assert "resuming from the checkpoint" in resumed.stderr
    records, weights = read_run(tmp_path / "run")
    assert records == expected
    torch.testing.assert_close(weights, expected_weights, rtol=0, atol=0)


@pytest.mark.nightly
def test_ranks_with_different_graphs_stop_before_the_first_step(example, tmp_path):
    example.write_text(
        "import os\ndef graph(n): return [(0, 1, 0.1 + os.getpid() % 1000 / 10_000)]\n"
    )
    with pytest.raises(UserError, match="gives the ranks different graphs"):
        train(TrainConfig(graph="g.py:graph", gpus=2, epochs=1), tmp_path / "run")


@pytest.mark.nightly
def test_adaptive_example_under_torchrun_matches_simulation(example, tmp_path, run_cli):
    launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    launcher += ["--nproc-per-node", "4", "-m", "mlscale"]
    completed = run_python(*launcher, *ADAPTIVE, "--out", "run", cwd=tmp_path)
    assert completed.returncode == 0, completed.stderr
    assert run_cli(*ADAPTIVE, "--engine", "simulate", "--out", "simulated").returncode == 0
    (records, weights), (expected, expected_weights) = map(
        read_run, (tmp_path / "run", tmp_path / "simulated")
    )
    assert [row["graph_name"] for row in records] == [row["graph_name"] for row in expected]
    torch.testing.assert_close(weights, expected_weights)


@pytest.mark.nightly
def test_bench_trains_a_function_like_the_built_in_graph_and_notices_a_change(example, run_cli):
    options = ["decentral", "bench", "--graphs", "ada,g.py:ada", "--n", "4", "--seeds", "1"]
    options += ["--epochs", "4", "--out", "bench", "--json"]
    completed = run_cli(*options)
    assert completed.returncode == 0, completed.stderr
    rows = {row["graph"]: row for row in json.loads(completed.stdout)["tables"]["cells"]}
    for key in ("test_loss", "neighbors", "sent_bytes_per_step"):
        assert rows["g.py:ada"][key] == rows["ada"][key]
    example.write_text(example.read_text().replace("num_epochs=4", "num_epochs=9"))
    changed = run_cli(*options)
    assert changed.returncode == 2
    assert "g.py" in changed.stderr


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    script = Path(__file__).with_name("graph_function_ranks.py")
    completed = run_python(script, cwd=tmp_path_factory.mktemp("ranks"))
    assert completed.returncode == 0, completed.stderr
    return json.loads(completed.stdout)


def test_gossip_ranks_receive_the_dispersion_of_the_last_interval(ranks):
    steps, epochs, dispersions = zip(*ranks[0]["calls"], strict=True)
    assert steps[:7] == (0, 1, 2, 3, 4, 5, 6)
    assert epochs[:7] == (0, 0, 0, 1, 1, 1, 2)
    assert dispersions[:2] == (None, None)
    assert dispersions[2] == dispersions[3] != dispersions[4] == dispersions[5]
    for result in ranks:
        assert result["calls"] == ranks[0]["calls"]
        assert result["uneven"] == ranks[0]["uneven"]
        for key in ("first_dispersion", "sharded"):
            actual, expected = result[key]
            assert actual == pytest.approx(expected, rel=1e-4)


def test_gossip_sends_norms_only_if_the_function_takes_the_dispersion(ranks):
    for result in ranks:
        assert result["sent_bytes"] == 7 * 2 * MODEL_BYTES + 3 * 3 * 2 * 4
        assert result["plain_bytes"] == 4 * 2 * MODEL_BYTES


def test_gossip_warns_about_unused_columns_and_options(ranks):
    column, option = ranks[0]["warnings"]
    assert "'slot'" in column
    assert "dispersion_interval has no effect" in option


def test_resumed_and_overlapped_gossip_equal_the_plain_one(ranks):
    for result in ranks:
        assert result["resumed"] == [result["whole"]] * 3
        assert result["overlapped"] == result["whole"]
        assert result["file"][0] == result["file"][1]


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("changed", "other graphs for the 5 steps"),
        ("changed_file", "g.csv has changed"),
        ("other_files", "differs between the ranks"),
        ("diverging", "different graphs within the first 4 steps"),
        ("no_epochs", "length of an epoch is unknown"),
        ("no_interval", "no interval"),
    ],
)
def test_gossip_ranks_raise_the_same_error(ranks, case, message):
    for result in ranks:
        assert message in result[case]
