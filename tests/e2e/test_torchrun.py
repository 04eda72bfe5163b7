"""`mlscale decentral train` under torchrun, with one shared run on one or two nodes."""

import json
import os
import re
import signal
import socket
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from runner import TIMEOUT_S, child_pids, run_python, start_python, wait_until
from safetensors.numpy import load_file

from mlscale.core.runs.checkpoints import list_checkpoint_steps

pytestmark = pytest.mark.slow

TRAIN_ARGS = ["decentral", "train", "--max-train-samples", "256", "--batch-size", "16"]
MODULE_ARGS = ["-m", "mlscale", *TRAIN_ARGS]
TIMING_KEYS = ("seconds", "waited_s")


def make_torchrun_args(*arguments: str, processes: int = 2) -> list[str]:
    local = [] if "--nnodes" in arguments else ["--standalone"]
    return ["-m", "torch.distributed.run", *local, "--nproc-per-node", str(processes), *arguments]


def read_records_without_timing(directory: Path) -> list[dict[str, Any]]:
    lines = (directory / "metrics.jsonl").read_text().splitlines()
    return [
        {name: value for name, value in json.loads(line).items() if name not in TIMING_KEYS}
        for line in lines
    ]


def read_result(directory: Path) -> dict[str, Any]:
    document: dict[str, Any] = json.loads((directory / "result.json").read_text())
    return document


def test_torchrun_training_matches_local_processes(tmp_path: Path, run_cli) -> None:
    launched = run_python(
        *make_torchrun_args(*MODULE_ARGS, "--epochs", "2", "--out", "launched", "--json"),
        cwd=tmp_path,
    )
    assert launched.returncode == 0, launched.stderr
    assert json.loads(launched.stdout)["config"]["gpus"] == 2  # only rank 0 prints JSON
    local = run_cli(*TRAIN_ARGS, "--epochs", "2", "--gpus", "2", "--out", "local")
    assert local.returncode == 0, local.stderr
    assert read_records_without_timing(tmp_path / "launched") == read_records_without_timing(
        tmp_path / "local"
    )
    models = [load_file(tmp_path / name / "model.safetensors") for name in ("launched", "local")]
    for name, values in models[0].items():
        np.testing.assert_array_equal(values, models[1][name])


def find_free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        return port


@pytest.mark.nightly
def test_two_torchrun_nodes_write_one_run_directory(tmp_path: Path) -> None:
    rendezvous = [
        "--nnodes",
        "2",
        "--rdzv-backend",
        "c10d",
        "--rdzv-id",
        "test",
        "--rdzv-endpoint",
        f"127.0.0.1:{find_free_port()}",
        "--local-addr",
        "127.0.0.1",
    ]
    command = make_torchrun_args(
        *rendezvous, *MODULE_ARGS, "--epochs", "2", "--out", "shared", processes=1
    )
    agents = [start_python(*command, cwd=tmp_path) for _ in range(2)]
    outputs = [agent.communicate(timeout=TIMEOUT_S) for agent in agents]
    assert [agent.returncode for agent in agents] == [0, 0], outputs
    assert sorted(bool(out) for out, _ in outputs) == [False, True]
    assert [record["epoch"] for record in read_records_without_timing(tmp_path / "shared")] == [
        1,
        2,
    ]
    for rank in range(2):
        assert list_checkpoint_steps(tmp_path / "shared" / "checkpoints" / f"rank-{rank}") == [1, 2]


def test_torchrun_user_error_is_printed_once(tmp_path: Path) -> None:
    completed = run_python(*make_torchrun_args(*MODULE_ARGS, "--gpus", "8"), cwd=tmp_path)
    assert completed.returncode != 0
    assert completed.stderr.count("error: ") == 1
    assert "error: --gpus 8 does not match" in completed.stderr
    assert not (tmp_path / "runs" / "decentral.train").exists() or not any(
        (tmp_path / "runs" / "decentral.train").iterdir()
    )


@pytest.mark.nightly
def test_torchrun_divergence_is_printed_and_recorded(tmp_path: Path) -> None:
    completed = run_python(
        *make_torchrun_args(*MODULE_ARGS, "--lr", "1e30", "--out", "wild"), cwd=tmp_path
    )
    assert completed.returncode != 0
    assert "training diverged: the loss became" in completed.stderr
    assert read_result(tmp_path / "wild")["status"] == "failed"


@pytest.mark.nightly
def test_torchrun_run_resumes_locally_after_rank_is_killed(tmp_path: Path, run_cli) -> None:
    directory = tmp_path / "killed"
    training = [*MODULE_ARGS, "--epochs", "16", "--out", str(directory)]
    launch = start_python(*make_torchrun_args(*training, processes=3), cwd=tmp_path)
    wait_until(
        lambda: (
            (directory / "metrics.jsonl").exists()
            and len(read_records_without_timing(directory)) >= 2
        ),
        launch,
    )
    os.kill(child_pids(launch.pid)[2], signal.SIGKILL)  # torchrun starts the ranks in order
    _, stderr = launch.communicate(timeout=TIMEOUT_S)
    assert launch.returncode != 0
    # torchrun reports the killed rank itself, and may stop rank 0 before rank 0 reports it.
    assert "SIGKILL" in stderr
    assert read_result(directory)["status"] in ("failed", "interrupted", "unfinished")
    errors = [line for line in stderr.splitlines() if line.startswith("error: ")]
    assert len(errors) <= 1
    for line in errors:
        assert re.match(
            "error: ((rank 2|another rank) has exited; the checkpoint of epoch|interrupted; )", line
        )

    resumed = run_cli("runs", "resume", str(directory))
    assert resumed.returncode == 0, resumed.stderr
    assert "note: resuming from the checkpoint of epoch" in resumed.stderr
    uninterrupted = run_cli(*TRAIN_ARGS, "--epochs", "16", "--gpus", "3", "--out", "w")
    assert uninterrupted.returncode == 0, uninterrupted.stderr
    assert read_records_without_timing(directory) == read_records_without_timing(tmp_path / "w")
