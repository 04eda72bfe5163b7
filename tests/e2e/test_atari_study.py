"""End-to-end tests of `mlscale atari study`: interruption, resumption and evaluation."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest
from platforms import SIGKILL, needs_posix
from runner import TIMEOUT_S, run_mlscale, start_mlscale, wait_until

from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.nightly

STUDY_ARGS = [
    "atari",
    "study",
    "--preset",
    "tiny",
    "--games",
    "breakout",
    "--agents",
    "dqn",
    "--learner",
    "parallel",
    "--network",
    "compact",
    "--workers",
    "1",
    "--num-envs",
    "1",
]


def read_result(path: Path) -> dict[str, Any]:
    document: dict[str, Any] = json.loads((path / "result.json").read_text(encoding="utf-8"))
    return document


@pytest.fixture(scope="module")
def uninterrupted_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an uninterrupted study."""
    directory = tmp_path_factory.mktemp("study")
    completed = run_mlscale(*STUDY_ARGS, "--out", "uninterrupted", cwd=directory)
    assert completed.returncode == 0, completed.stderr
    return directory / "uninterrupted"


@needs_posix("signals")
@pytest.mark.parametrize("signal_number", [SIGKILL, signal.SIGINT])
def test_study_resumes_to_uninterrupted_result(
    signal_number: int, uninterrupted_dir: Path, tmp_path: Path
) -> None:
    stopped = tmp_path / "stopped"
    process = start_mlscale(*STUDY_ARGS, "--out", "stopped", cwd=tmp_path)
    # The second training run starts once the first has finished.
    wait_until(lambda: list_checkpoint_steps(stopped / "breakout-s1" / "checkpoints"), process)
    process.send_signal(signal_number)
    process.communicate(timeout=TIMEOUT_S)
    resumed = run_mlscale("runs", "resume", "stopped", cwd=tmp_path)
    assert resumed.returncode == 0, resumed.stderr
    assert "1 of 2 training runs are finished already" in resumed.stderr
    notes = " ".join(read_result(stopped / "breakout-s1")["notes"])
    assert "checkpoint at step " in notes
    for part in ("status", "metrics", "tables"):
        assert read_result(stopped)[part] == read_result(uninterrupted_dir)[part]
    assert read_records(stopped / "metrics.jsonl") == read_records(
        uninterrupted_dir / "metrics.jsonl"
    )
    for name in ("breakout-s0", "breakout-s1"):
        records = [
            read_records(path / name / "metrics.jsonl") for path in (stopped, uninterrupted_dir)
        ]
        assert records[0] == records[1] != []


def test_study_can_be_extended_and_evaluated(tmp_path: Path) -> None:
    arguments = [*STUDY_ARGS, "--seeds", "1", "--games", "berzerk", "--out", "study"]
    for frames in ("1k", "2k"):
        completed = run_mlscale(*arguments, "--frames", frames, cwd=tmp_path)
        assert completed.returncode == 0, completed.stderr
    assert read_result(tmp_path / "study")["protocol"]["frames"] == 2_000
    play = ["--ckpt", "study", "--episodes", "1", "--max-frames", "200", "--no-report"]
    played = run_mlscale("atari", "eval", *play, "--json", cwd=tmp_path)
    assert played.returncode == 0, played.stderr
    weights = json.loads(played.stdout)["protocol"]["weights"]
    assert {game: entry["run"] for game, entry in weights.items()} == {
        "breakout": "study/breakout-s0",
        "berzerk": "study/berzerk-s0",
    }
    assert weights["breakout"]["lr_restart_frames"] == [1_024]
    watched = run_mlscale("atari", "watch", "--ckpt", "study", cwd=tmp_path)
    assert watched.returncode == 2
    assert "breakout, berzerk" in watched.stderr
