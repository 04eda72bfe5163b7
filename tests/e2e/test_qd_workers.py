"""Whole `qd run` commands with evaluation workers: signals, lost workers and Ray."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import runner
from matrix import nightly
from platforms import SIGKILL, needs_posix
from runner import TIMEOUT_S, run_mlscale, run_python, start_mlscale, wait_until

import mlscale

pytestmark = pytest.mark.slow

# From its tenth call, it waits for a simulator that never ends if $STALL is set.
OBJECTIVE_SOURCE = """
import os, subprocess
import numpy as np
from helper import SCALE

calls = []

def evaluate(genomes):
    calls.append(1)
    print("from the objective")
    if len(calls) >= 10 and os.environ.get("STALL"):
        simulator = subprocess.Popen(["sleep", "3600"])
        os.mkdir(f"stalled-{os.getpid()}-{simulator.pid}")
        simulator.wait()
    return SCALE * genomes.sum(axis=1) + np.random.rand(len(genomes)), genomes[:, :2]

def reads_late(genomes):
    open("late.txt").close()
"""
ARGS = ("qd", "run", "--genes", "4", "--batch-size", "16", "--evaluations", "160", "--cells", "4,4")
TASK = ("--task", "objective:evaluate")


def write_task(directory):
    (directory / "objective.py").write_text(OBJECTIVE_SOURCE)
    (directory / "helper.py").write_text("SCALE = float(open('scale.txt').read())")
    (directory / "scale.txt").write_text("3")


@pytest.fixture(scope="module")
def expected_archive(tmp_path_factory):
    directory = tmp_path_factory.mktemp("reference")
    write_task(directory)
    done = run_mlscale(*ARGS, *TASK, "--out", "run", "--json", cwd=directory)
    assert done.returncode == 0, done.stderr
    assert "from the objective" not in done.stdout
    return (directory / "run/archive.csv").read_text()


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except (FileNotFoundError, ProcessLookupError):
        return False


@needs_posix("signals")
@pytest.mark.parametrize(
    ("target", "signum", "exit_code"),
    [
        ("group", signal.SIGINT, 130),
        nightly("group", signal.SIGTERM, 130),
        ("main", SIGKILL, -SIGKILL),
        ("worker", SIGKILL, 1),
    ],
)
def test_stopped_run_leaves_no_process_and_resumes_with_other_workers(
    tmp_path, expected_archive, target, signum, exit_code
):
    write_task(tmp_path)
    args = (*ARGS, *TASK, "--out", "run", "--eval-workers")
    with start_mlscale(
        *args, 2, cwd=tmp_path, env={"STALL": "1"}, start_new_session=True
    ) as process:
        try:
            wait_until(lambda: any(tmp_path.glob("stalled-*")), process)
            worker = int(next(tmp_path.glob("stalled-*")).name.split("-")[1])
            os.kill({"group": -process.pid, "main": process.pid, "worker": worker}[target], signum)
            _, errors = process.communicate(timeout=TIMEOUT_S)
        finally:
            process.kill()
    assert process.returncode == exit_code, errors
    assert "Traceback" not in errors
    assert ("worker was killed by SIGKILL" in " ".join(errors.split())) == (target == "worker")
    pids = [pid for path in tmp_path.glob("stalled-*") for pid in path.name.split("-")[1:]]
    deadline_s = time.monotonic() + TIMEOUT_S
    while any(map(is_running, pids)):
        assert time.monotonic() < deadline_s
        time.sleep(0.01)
    assert (tmp_path / "run/archive.csv").exists() == (target != "main")
    done = run_mlscale(*args, 3 if target == "worker" else 0, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "run/archive.csv").read_text() == expected_archive


RAY_SCRIPT = """
import json, os, subprocess, sys

import ray
from ray.cluster_utils import Cluster

from mlscale.core.engine.ray_isolation import isolate_ray

with isolate_ray(ray):
    cluster = Cluster()
    try:
        cluster.add_node(
            num_cpus=2, include_dashboard=False, include_log_monitor=False, no_monitor=True
        )
        env = {**os.environ, "RAY_ADDRESS": cluster.address}
        for command in json.loads(sys.argv[1]):
            done = subprocess.run(command, env=env, capture_output=True, text=True)
            print(json.dumps([done.returncode, " ".join(done.stderr.split())]))
    finally:
        cluster.shutdown()
"""


def test_ray_workers_receive_the_task_files(tmp_path, expected_archive):
    pytest.importorskip("ray")
    if not shutil.which("unshare") or subprocess.call(["unshare", "-rmu", "true"]):
        pytest.skip("user namespaces are unavailable")
    disk, mount_point, log = tmp_path / "disk", tmp_path / "project", tmp_path / "guard.jsonl"
    disk.mkdir()
    mount_point.mkdir()
    write_task(disk)
    (disk / "late.txt").touch()
    # Only the driver has this host name and sees the files at the mount point.
    setup = f'hostname driver; mount --bind {disk} {mount_point}; cd {mount_point}; exec "$@"'
    driver = ["unshare", "-rmu", "sh", "-ec", setup, "sh", sys.executable, *runner.MLSCALE, *ARGS]
    driver += ["--engine=ray"]
    commands = [
        [*driver, *TASK, "--out=run", "--eval-workers=3"],  # The third does not fit on the cluster.
        [*driver, f"--task={mount_point}/objective.py:reads_late"],
    ]
    paths = (Path(__file__).parent / "network_guard", Path(mlscale.__file__).parents[1])
    env = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "NETWORK_GUARD_LOG": str(log)}
    done = run_python("-c", RAY_SCRIPT, json.dumps(commands), env=env, fresh=True)
    assert done.returncode == 0, done.stderr
    finished, failed = map(json.loads, done.stdout.splitlines()[-2:])
    assert finished[0] == 0, finished[1]
    assert (disk / "run/archive.csv").read_text() == expected_archive
    assert failed[0] == 2
    assert f"on {socket.gethostname()}: " in failed[1]
    assert "any file that it opens after its import" in failed[1]
    assert {json.loads(line)["event"] for line in log.read_text().splitlines()} == {"start"}
