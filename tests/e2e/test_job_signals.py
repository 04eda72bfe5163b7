"""Signals as schedulers and terminals send them: to every process of a job, or with a hangup."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from runner import TIMEOUT_S, child_pids, run_mlscale, start_mlscale, start_python, wait_until

from mlscale.core.runs.metrics_log import read_records

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]

LONG_SEARCH = ("qd", "run", "--preset", "tiny", "--evaluations", "20M", "--out", "run")
IN_TERMINAL = """
import fcntl, os, termios
from mlscale.cli.main import main
fcntl.ioctl(2, termios.TIOCSCTTY, 0)
main()
"""
SIMULATOR_ENV = """
import itertools, os, signal, subprocess, time
import gymnasium

class Simulated(gymnasium.Wrapper):
    def __init__(self):
        super().__init__(gymnasium.make("CartPole-v1"))
        self.server = subprocess.Popen(["cat"], stdin=-1, stdout=-1, bufsize=0)
        self.steps = itertools.count()

    def step(self, action):
        if next(self.steps) == 200:
            os.killpg(0, signal.SIGUSR1)
            time.sleep(0.1)
        self.server.stdin.write(b"x")
        assert self.server.stdout.read(1) == b"x"
        return super().step(action)
"""


def wait_for_records(run: Path, process: subprocess.Popen[str], count: int = 1) -> None:
    wait_until(lambda: len(read_records(run / "metrics.jsonl")) >= count, process)


def check_interrupted(run: Path, process: subprocess.Popen[str], checkpoints: str) -> str:
    _, stderr = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 130, stderr
    assert "Traceback" not in (stderr or ""), stderr
    assert json.loads((run / "result.json").read_text())["status"] == "interrupted"
    assert any(run.glob(f"checkpoints/{checkpoints}/state.json")), stderr
    return stderr


def list_process_tree(pid: int) -> list[int]:
    return [pid, *(member for child in child_pids(pid) for member in list_process_tree(child))]


def test_signals_to_all_ranks_and_loaders_checkpoint_and_resume_exactly(tmp_path: Path) -> None:
    train = [
        "decentral",
        "train",
        "--preset",
        "tiny",
        "--engine",
        "processes",
        "--gpus",
        "2",
        "--epochs",
        "8",
    ]
    train += ["--loader-workers", "1", "--max-train-samples", "512"]
    run = tmp_path / "run"
    for signum in (signal.SIGUSR1, signal.SIGTERM):
        num_records = len(read_records(run / "metrics.jsonl"))
        process = start_mlscale(*train, "--out", run, start_new_session=True)
        wait_for_records(run, process, num_records + 1)
        pids = list_process_tree(process.pid)
        assert len(pids) >= 5
        for pid in reversed(pids):
            os.kill(pid, signum)
        assert "saving a checkpoint" in check_interrupted(run, process, "rank-*/*")
    for out in (run, tmp_path / "whole"):
        completed = run_mlscale(*train, "--out", out)
        assert completed.returncode == 0, completed.stderr
    weights = (run / "model.safetensors").read_bytes()
    assert weights == (tmp_path / "whole" / "model.safetensors").read_bytes()


def test_group_signal_spares_subprocess_of_environment(tmp_path: Path) -> None:
    (tmp_path / "simulated.py").write_text(SIMULATOR_ENV)
    train = [
        "rl",
        "train",
        "--preset",
        "tiny",
        "--env",
        "simulated.py:Simulated",
        "--steps",
        "1M",
        "--out",
        "run",
    ]
    process = start_mlscale(
        *train, "--checkpoint-every-steps", "1M", cwd=tmp_path, start_new_session=True
    )
    check_interrupted(tmp_path / "run", process, "*")


def test_closing_terminal_saves_checkpoint(tmp_path: Path) -> None:
    controller, terminal = os.openpty()
    options = {"stdout": terminal, "stderr": terminal, "start_new_session": True}
    process = start_python("-c", IN_TERMINAL, *LONG_SEARCH, cwd=tmp_path, fresh=True, **options)
    os.close(terminal)
    wait_for_records(tmp_path / "run", process)
    os.close(controller)
    check_interrupted(tmp_path / "run", process, "*")
