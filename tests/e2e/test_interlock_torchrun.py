"""`mlscale interlock train` under torchrun: a stage in each process, on one machine or two."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from runner import TIMEOUT_S, child_pids, run_mlscale, start_python, wait_until
from safetensors.numpy import load_file

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("blank_figures")]
TRAIN = ("interlock", "train", "--preset", "tiny")


def start(cwd: Path, *launch: str, training: tuple[str, ...]) -> subprocess.Popen[str]:
    return start_python("-m", "torch.distributed.run", *launch, "-m", "mlscale", *training, cwd=cwd)


def here(cwd: Path, *arguments: str) -> None:
    done = run_mlscale(*arguments, cwd=cwd)
    assert done.returncode == 0, done.stderr


def assert_same(ours: Path, theirs: Path) -> None:
    first, second = (load_file(path / "model.safetensors") for path in (ours, theirs))
    assert first.keys() == second.keys()
    for name, values in first.items():
        assert values == pytest.approx(second[name], abs=1e-6), name


def test_two_machines_train_what_one_process_does(tmp_path: Path) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
    launch = (
        "--nnodes",
        "2",
        "--nproc-per-node",
        "2",
        "--rdzv-backend",
        "c10d",
        "--rdzv-id",
        "test",
        "--rdzv-endpoint",
        f"127.0.0.1:{port}",
        "--local-addr",
        "127.0.0.1",
    )
    settings = ("--strategy", "3-wise", "--finish", "end-to-end")
    nodes = [
        start(tmp_path, *launch, training=(*TRAIN, *settings, "--out", "two")) for _ in range(2)
    ]
    said = [node.communicate(timeout=TIMEOUT_S) for node in nodes]
    assert [node.returncode for node in nodes] == [0, 0], said
    assert sorted(bool(out) for out, _ in said) == [False, True]  # rank 0 alone speaks
    here(tmp_path, *TRAIN, *settings, "--engine", "one", "--out", "one")
    assert_same(tmp_path / "two", tmp_path / "one")


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_killed_stage_ends_the_run_which_resumes_without_torchrun(tmp_path: Path) -> None:
    folder, settings = tmp_path / "cut", (*TRAIN, "--epochs", "12")
    launch = start(
        tmp_path,
        "--standalone",
        "--nproc-per-node",
        "3",
        training=(*settings, "--out", str(folder)),
    )
    log = folder / "metrics.jsonl"
    wait_until(lambda: log.is_file() and log.read_text("utf-8"), launch)
    os.kill(child_pids(launch.pid)[2], signal.SIGKILL)  # torchrun starts the ranks in order
    _, said = launch.communicate(timeout=TIMEOUT_S)
    assert launch.returncode != 0
    # torchrun, which says who was killed, may end rank 0 before it has noticed.
    errors = [line for line in said.splitlines() if line.startswith("error: ")]
    assert len(errors) <= 1
    assert json.loads((folder / "result.json").read_text())["status"] != "complete"
    here(tmp_path, "runs", "resume", str(folder))
    here(tmp_path, *settings, "--stages", "3", "--engine", "one", "--out", "whole")
    assert_same(folder, tmp_path / "whole")
