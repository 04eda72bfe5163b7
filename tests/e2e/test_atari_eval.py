"""End-to-end tests of `mlscale atari eval` with signals, a full disk and failing agents."""

import contextlib
import json
import signal
import subprocess
from pathlib import Path

import pytest
from matrix import nightly
from platforms import SIGKILL, needs_posix
from runner import TIMEOUT_S, run_mlscale, start_mlscale, wait_until

from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.slow

QUICK_EVAL_ARGS = [
    "--games",
    "pong,breakout",
    "--episodes",
    "4",
    "--max-frames",
    "1200",
    "--no-report",
]


def run_eval(*arguments: str, **options):
    return run_mlscale("atari", "eval", *arguments, **options)


def resume(path: Path):
    return run_mlscale("runs", "resume", path)


def read_episodes(path: Path) -> list[tuple]:
    records = read_records(path / "metrics.jsonl")
    keys = ("game", "seed", "episode", "score", "frames", "end")
    return sorted(tuple(record[key] for key in keys) for record in records)


def read_tables(path: Path) -> dict:
    return json.loads((path / "result.json").read_text())["tables"]


def start_and_wait_for_episodes(path: Path, cwd: Path, count: int) -> subprocess.Popen:
    process = start_mlscale(
        "atari", "eval", "--agent", "random", *QUICK_EVAL_ARGS, "--out", path, cwd=cwd
    )
    wait_until(lambda: len(read_records(path / "metrics.jsonl")) >= count, process)
    return process


@pytest.fixture(scope="module")
def uninterrupted_run(tmp_path_factory) -> Path:
    workdir = tmp_path_factory.mktemp("uninterrupted")
    completed = run_eval(
        "--agent", "random", *QUICK_EVAL_ARGS, "--out", "run", cwd=workdir, fresh=True
    )
    assert completed.returncode == 0, completed.stderr
    return workdir / "run"


@pytest.mark.nightly
def test_eval_scores_depend_on_seed(uninterrupted_run, tmp_path):
    other = run_eval(
        "--agent", "random", *QUICK_EVAL_ARGS, "--seed", "9", "--out", "other", cwd=tmp_path
    )
    assert other.returncode == 0
    scores = [episode[3:5] for episode in read_episodes(tmp_path / "other")]
    assert scores != [episode[3:5] for episode in read_episodes(uninterrupted_run)]


@needs_posix("signals")
@pytest.mark.parametrize("kill", [nightly(SIGKILL), signal.SIGINT, nightly(signal.SIGTERM)])
def test_eval_resumes_after_signal_to_identical_result(kill, uninterrupted_run, tmp_path):
    path = tmp_path / "run"
    process = start_and_wait_for_episodes(path, tmp_path, count=2)
    process.send_signal(kill)
    stdout, stderr = process.communicate(timeout=TIMEOUT_S)
    before = read_episodes(path)
    assert 2 <= len(before) < 8
    assert stdout == ""
    if kill != SIGKILL:
        assert process.returncode == 130
        assert f"mlscale runs resume {path}" in stderr
        assert json.loads((path / "result.json").read_text())["status"] == "interrupted"
    completed = resume(path)
    assert completed.returncode == 0, completed.stderr
    assert f"{len(before)} episodes that are already complete" in completed.stderr
    assert read_episodes(path) == read_episodes(uninterrupted_run)
    assert read_tables(path) == read_tables(uninterrupted_run)


def test_eval_resume_reruns_only_episode_with_truncated_record(uninterrupted_run, tmp_path):
    path = tmp_path / "run"
    process = start_and_wait_for_episodes(path, tmp_path, count=2)
    process.kill()
    process.communicate(timeout=TIMEOUT_S)
    metrics = path / "metrics.jsonl"
    metrics.write_bytes(metrics.read_bytes()[:-10])
    completed = resume(path)
    assert completed.returncode == 0
    assert "metrics.jsonl" in completed.stderr
    assert read_episodes(path) == read_episodes(uninterrupted_run)


def test_eval_resume_rejects_corrupt_log_without_modifying_it(uninterrupted_run, tmp_path):
    path = tmp_path / "run"
    path.mkdir()
    for name in ("config.json", "result.json"):
        (path / name).write_bytes((uninterrupted_run / name).read_bytes())
    corrupt = b'{"game": "pong", "seed": 0\n' + (uninterrupted_run / "metrics.jsonl").read_bytes()
    (path / "metrics.jsonl").write_bytes(corrupt)
    completed = resume(path)
    assert completed.returncode == 2
    assert "line 1" in completed.stderr
    assert "Traceback" not in completed.stderr
    assert (path / "metrics.jsonl").read_bytes() == corrupt


def test_eval_with_more_episodes_extends_existing_run_regardless_of_num_envs(
    uninterrupted_run, tmp_path
):
    arguments = ["--agent", "random", *QUICK_EVAL_ARGS, "--num-envs", "2", "--out", "run"]
    first = run_eval(*arguments, "--episodes", "2", cwd=tmp_path)
    assert first.returncode == 0
    assert len(read_episodes(tmp_path / "run")) == 4
    more = run_eval(*arguments, cwd=tmp_path)
    assert more.returncode == 0, more.stderr
    assert read_episodes(tmp_path / "run") == read_episodes(uninterrupted_run)


SHORT_EVAL_ARGS = [
    *QUICK_EVAL_ARGS,
    "--max-frames",
    "600",
]  # the agents below fail after 400 frames
FAILING_AGENTS_SOURCE = """
import os, time
import numpy as np

class NoopAgent:
    def __init__(self, task): self.task = task; self.steps = 0
    def reset(self, num_envs): self.num_envs = num_envs
    def act(self, observations):
        self.steps += 1
        if self.task.game == "breakout" and self.steps > 100: self.fail()
        return np.zeros(self.num_envs, dtype=int)

class RaisingAgent(NoopAgent):
    def fail(self): raise KeyError("left")

class HangingAgent(NoopAgent):
    def fail(self): time.sleep(3600)

class ExitingAgent(NoopAgent):
    def fail(self): os._exit(7)

class OutOfRangeAgent(NoopAgent):
    def act(self, observations):
        if self.task.game == "breakout": return np.full(self.num_envs, 18)
        return super().act(observations)
"""


@pytest.mark.parametrize(
    ("agent", "message"),
    [
        ("RaisingAgent", "breakout/0: agent 'bad:RaisingAgent' raised KeyError: 'left'"),
        nightly("HangingAgent", "5 s"),
        nightly("ExitingAgent", "breakout/0"),
        ("OutOfRangeAgent", "agent 'bad:OutOfRangeAgent' returned action 18; expected 0 to 17"),
    ],
)
def test_eval_completes_other_games_when_agent_fails_on_one(agent, message, tmp_path):
    (tmp_path / "bad.py").write_text(FAILING_AGENTS_SOURCE)
    limit_s = 5 if agent == "HangingAgent" else 600
    (tmp_path / "brief.json").write_text(json.dumps({"timeout": limit_s}))
    arguments = [
        "--agent",
        f"bad:{agent}",
        *SHORT_EVAL_ARGS,
        "--config",
        "brief.json",
        "--out",
        "run",
    ]
    completed = run_eval(*arguments, cwd=tmp_path)
    assert completed.returncode == 1, completed.stderr
    assert message in completed.stderr
    assert "Traceback" not in completed.stderr
    assert [episode[0] for episode in read_episodes(tmp_path / "run")] == ["pong"] * 4
    result = json.loads((tmp_path / "run" / "result.json").read_text())
    assert result["status"] == "failed"
    if agent == "OutOfRangeAgent":
        assert not result["tables"]
    else:
        assert [row["game"] for row in result["tables"]["agents"][0]["games"]] == ["pong"]


def test_eval_debug_flag_prints_agent_traceback(tmp_path):
    (tmp_path / "bad.py").write_text(FAILING_AGENTS_SOURCE)
    one_episode = ["--games", "breakout", "--episodes", "1", "--max-frames", "600", "--no-report"]
    completed = run_eval("--agent", "bad:RaisingAgent", *one_episode, "--debug", cwd=tmp_path)
    assert completed.returncode == 1
    assert "bad.py" in completed.stderr
    assert 'raise KeyError("left")' in completed.stderr


@pytest.fixture
def full_disk(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", str(disk)],
        capture_output=True,
        check=False,
    )
    if mounted.returncode:
        pytest.skip("mounting a tmpfs needs root")
    yield disk
    subprocess.run(["umount", str(disk)], check=True)


def fill_disk(path: Path) -> None:
    with path.open("wb", buffering=0) as filler, contextlib.suppress(OSError):
        while True:
            filler.write(b"0" * 512)


def test_eval_keeps_episodes_and_resumes_after_full_disk(full_disk, uninterrupted_run, tmp_path):
    path = full_disk / "run"
    process = start_and_wait_for_episodes(path, tmp_path, count=1)
    fill_disk(full_disk / "filler")
    _, stderr = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 1
    assert f"error: cannot write {path}" in stderr
    assert "No space left on device" in stderr
    assert "Traceback" not in stderr
    recorded = read_episodes(path)
    assert recorded
    assert set(recorded) <= set(read_episodes(uninterrupted_run))
    (full_disk / "filler").unlink()
    completed = resume(path)
    assert completed.returncode == 0, completed.stderr
    assert read_episodes(path) == read_episodes(uninterrupted_run)


def test_eval_scores_published_agent_without_running_episodes(tmp_path):
    completed = run_eval("--agent", "agent57", "--no-report", "--json", cwd=tmp_path)
    assert completed.returncode == 0
    document = json.loads(completed.stdout)
    assert "no episodes were run" in completed.stderr
    assert document["metrics"]["records_broken"]["value"] == 18
    assert document["protocol"]["name"] == "published"


def test_eval_suggests_training_command_for_game_without_weights(tmp_path):
    completed = run_eval("--agent", "dqn", "--games", "tutankham", "--metric", "hwr", cwd=tmp_path)
    assert completed.returncode == 2
    assert "mlscale atari train --agent dqn --game GAME" in completed.stderr
    assert not (tmp_path / "runs").exists() or not list((tmp_path / "runs").glob("*/*"))


@pytest.mark.nightly
def test_eval_on_ray_matches_local_scores(uninterrupted_run, tmp_path):
    pytest.importorskip("ray")
    log = tmp_path / "guard.jsonl"
    env = {
        "PYTHONPATH": str(Path(__file__).parent / "network_guard"),
        "NETWORK_GUARD_LOG": str(log),
        "RAY_ADDRESS": "local",
    }
    arguments = ["--agent", "random", *QUICK_EVAL_ARGS, "--engine", "ray", "--out", "run"]
    completed = run_eval(*arguments, cwd=tmp_path, env=env, fresh=True)
    assert completed.returncode == 0, completed.stderr
    assert read_episodes(tmp_path / "run") == read_episodes(uninterrupted_run)
    assert {json.loads(line)["event"] for line in log.read_text().splitlines()} == {"start"}


DECLARING_AGENT = """
import os
import numpy as np

class Agent:
    observation = os.environ["AGENT_OBSERVATION"]

    def reset(self, num_envs):
        pass

    def act(self, observations):
        assert observations.shape[1:] == (2, 128)
        return observations[:, -1, 0] % 4

def make(task):
    return Agent()
"""


def test_agent_instance_declares_observation_in_workers_and_watch(tmp_path, monkeypatch):
    (tmp_path / "declaring.py").write_text(DECLARING_AGENT)
    monkeypatch.setenv("AGENT_OBSERVATION", "ram:2x128")
    common = ["--agent", "declaring:make", "--max-frames", "80", "--json"]
    arguments = [*common, "--games", "pong", "--episodes", "1", "--no-report", "--out", "run"]
    for completed in (
        run_eval(*arguments, cwd=tmp_path),
        run_mlscale("atari", "watch", *common, "--game", "pong", "--format", "gif", cwd=tmp_path),
    ):
        assert completed.returncode == 0, completed.stderr
        assert json.loads(completed.stdout)["protocol"]["observation"] == "ram:2x128"

    monkeypatch.setenv("AGENT_OBSERVATION", "rgb")
    completed = run_eval(*arguments, "--seeds", "2", cwd=tmp_path)
    assert completed.returncode == 2
    assert "started with the observation ram:2x128" in completed.stderr
    assert len(read_episodes(tmp_path / "run")) == 1
