"""End-to-end tests of `mlscale atari train`: resumption, extension and input validation."""

import json
import signal
from pathlib import Path

import pytest
from runner import TIMEOUT_S, run_mlscale, start_mlscale, wait_until

from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint
from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.slow

TRAIN_ARGS = ["atari", "train", "--preset", "tiny", "--game", "ALE/Breakout-v5"]
TRAIN_ARGS += ["--agent", "dqn_mbe", "--network", "compact"]


def assert_equal_runs(first: Path, second: Path, step: int) -> None:
    records = [read_records(path / "metrics.jsonl") for path in (first, second)]
    assert records[0] == records[1]
    assert records[0]
    (tensors, state), (second_tensors, second_state) = (
        load_checkpoint(path / "checkpoints", step) for path in (first, second)
    )
    assert state == second_state
    for name, tensor in tensors.items():
        assert tensor.equal(second_tensors[name]), name


@pytest.fixture(scope="module")
def uninterrupted_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an uninterrupted run."""
    directory = tmp_path_factory.mktemp("train")
    completed = run_mlscale(*TRAIN_ARGS, "--out", "uninterrupted", "--json", cwd=directory)
    assert completed.returncode == 0, completed.stderr
    assert json.loads(completed.stdout)["status"] == "complete"
    return directory / "uninterrupted"


@pytest.mark.nightly
def test_killed_run_resumes_to_same_weights(uninterrupted_dir: Path, tmp_path: Path) -> None:
    process = start_mlscale(*TRAIN_ARGS, "--out", "killed", cwd=tmp_path)
    wait_until(lambda: list_checkpoint_steps(tmp_path / "killed" / "checkpoints"), process)
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=TIMEOUT_S)
    resumed = run_mlscale("runs", "resume", "killed", cwd=tmp_path)
    assert resumed.returncode == 0, resumed.stderr
    assert "step 500" in resumed.stderr
    assert_equal_runs(tmp_path / "killed", uninterrupted_dir, 1_000)


@pytest.mark.nightly
def test_extended_run_equals_uninterrupted_run(uninterrupted_dir: Path, tmp_path: Path) -> None:
    for frames in ("2k", "4k"):
        completed = run_mlscale(*TRAIN_ARGS, "--frames", frames, "--out", "longer", cwd=tmp_path)
        assert completed.returncode == 0, completed.stderr
    assert_equal_runs(tmp_path / "longer", uninterrupted_dir, 1_000)


def test_atari_train_unknown_game_exits_with_suggestion(tmp_path: Path) -> None:
    completed = run_mlscale("atari", "train", "--game", "pongg", "--out", "run", cwd=tmp_path)
    assert completed.returncode == 2
    assert completed.stderr.startswith("error: unknown game 'pongg'\nhint: did you mean")
    assert not (tmp_path / "run").exists()


@pytest.mark.nightly
def test_atari_train_accepts_gymnasium_id_and_many_envs(tmp_path: Path) -> None:
    arguments = ["--game", "ALE/Breakout-v5", "--num-envs", "48", "--frames", "2k"]
    completed = run_mlscale("atari", "train", *arguments, "--out", "run", "--json", cwd=tmp_path)
    assert completed.returncode == 0, completed.stderr
    assert json.loads(completed.stdout)["protocol"]["game"] == "breakout"
