"""`mlscale interlock` end to end: multi-process against single-process training, and failures."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from matrix import nightly
from runner import TIMEOUT_S, child_pids, run_mlscale, start_mlscale, wait_until
from safetensors.numpy import load_file

from mlscale.interlock.training.observer import PipelineEvaluator

pytestmark = pytest.mark.slow
TINY_TRAIN_ARGS = ("train", "--preset", "tiny", "--max-train-samples", "128")


def run_interlock(*arguments: str, **options) -> subprocess.CompletedProcess[str]:
    completed = run_mlscale("interlock", *arguments, **options)
    assert completed.returncode == 0, completed.stderr
    return completed


def assert_same_weights(first_run: Path, second_run: Path) -> None:
    first, second = (load_file(path / "model.safetensors") for path in (first_run, second_run))
    assert first.keys() == second.keys()
    for name, values in first.items():
        assert values == pytest.approx(second[name], abs=1e-6), name


@pytest.mark.parametrize(
    "settings",
    [
        ("--strategy", "local", "--final-strategy", "end-to-end"),
        nightly(("--strategy", "3-wise", "--micro-batches", "4")),
    ],
)
def test_multi_process_pipeline_matches_single_process(
    tmp_path: Path, settings: tuple[str, ...]
) -> None:
    for engine in ("one", "processes"):
        run_interlock(
            *TINY_TRAIN_ARGS, *settings, "--engine", engine, "--out", engine, cwd=tmp_path
        )
    assert_same_weights(tmp_path / "one", tmp_path / "processes")
    engines = ("one", "processes")
    pages = [(tmp_path / engine / "report.html").read_text("utf-8") for engine in engines]
    assert ["Pipeline timeline" in page for page in pages] == [False, True]


@pytest.fixture(scope="module")
def backpropagation(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an end-to-end run in one process."""
    directory = tmp_path_factory.mktemp("backpropagation")
    plain = ("--strategy", "end-to-end", "--engine", "one")
    run_interlock(
        *TINY_TRAIN_ARGS,
        "--micro-batches",
        "4",
        *plain,
        "--out",
        "plain",
        cwd=directory,
    )
    return directory / "plain"


@pytest.mark.parametrize("strategy", ["gpipe", nightly("1f1b")])
def test_pipeline_schedule_matches_backpropagation(
    backpropagation: Path, tmp_path: Path, strategy: str
) -> None:
    run_interlock(
        *TINY_TRAIN_ARGS,
        "--micro-batches",
        "4",
        "--strategy",
        strategy,
        "--out",
        strategy,
        cwd=tmp_path,
    )
    assert_same_weights(backpropagation, tmp_path / strategy)


@pytest.mark.nightly
def test_pipeline_stages_wait_for_slow_evaluation(
    tmp_path: Path, run_cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The parent may read the stages' checkpoints, and only the last two are kept."""
    log_epoch = PipelineEvaluator.log_epoch

    def log_slowly(self: PipelineEvaluator, epoch: int, reports) -> None:
        if epoch == 0:
            time.sleep(2)  # long enough for the stages to finish all epochs unless they wait
        self.load_checkpoints(epoch + 1)
        log_epoch(self, epoch, reports)

    monkeypatch.setattr(PipelineEvaluator, "log_epoch", log_slowly)
    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "fox.txt").write_text("".join(f"fox {k}\n" for k in range(1_000)))
    task = (
        "--task",
        "text-gpt",
        "--data-dir",
        "text",
        "--max-train-samples",
        "4",
        "--batch-size",
        "4",
    )
    completed = run_cli(
        "interlock", *TINY_TRAIN_ARGS, *task, "--epochs", "4", "--stages", "2", "--out", "run"
    )
    assert completed.returncode == 0, completed.stderr
    assert len((tmp_path / "run" / "metrics.jsonl").read_text("utf-8").splitlines()) == 4


@pytest.fixture(scope="module")
def reference_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an uninterrupted run in one process."""
    directory = tmp_path_factory.mktemp("uninterrupted")
    run_interlock(
        *TINY_TRAIN_ARGS, "--epochs", "8", "--engine", "one", "--out", "reference", cwd=directory
    )
    return directory / "reference"


def start_training(cwd: Path, out: str) -> subprocess.Popen[str]:
    """Start a training process, and return it once its first epoch is logged."""
    running = start_mlscale("interlock", *TINY_TRAIN_ARGS, "--epochs", "8", "--out", out, cwd=cwd)
    log = cwd / out / "metrics.jsonl"
    wait_until(lambda: log.is_file() and log.read_text("utf-8"), running)
    return running


def stage_pids(pid: int) -> list[int]:
    """Return the stage processes of a command: the children of the engine's fork server."""
    (pids,) = filter(None, map(child_pids, child_pids(pid)))
    return pids


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_pipeline_reports_killed_stage_and_resumes(reference_run: Path, tmp_path: Path) -> None:
    running = start_training(tmp_path, "killed")
    os.kill(stage_pids(running.pid)[-1], signal.SIGKILL)
    _, errors = running.communicate(timeout=TIMEOUT_S)
    assert running.returncode == 1, errors
    error_lines = [line for line in errors.splitlines() if line.startswith("error: ")]
    assert len(error_lines) == 1
    assert "stage " in error_lines[0]
    assert "SIGKILL" in error_lines[0]
    resumed = run_mlscale("runs", "resume", "killed", cwd=tmp_path)
    assert resumed.returncode == 0, resumed.stderr
    assert_same_weights(reference_run, tmp_path / "killed")


@pytest.mark.nightly
def test_killed_interlock_command_resumes(reference_run: Path, tmp_path: Path) -> None:
    running = start_training(tmp_path, "killed")
    running.kill()
    running.communicate()
    run_interlock(*TINY_TRAIN_ARGS, "--epochs", "8", "--out", "killed", cwd=tmp_path)
    assert_same_weights(reference_run, tmp_path / "killed")


def test_interlock_plan_reports_time_per_batch(tmp_path: Path) -> None:
    completed = run_interlock(
        "plan", "--stages", "4", "--micro-batches", "1", "--json", cwd=tmp_path
    )
    rows = json.loads(completed.stdout)["tables"]["strategies"]
    assert {row["strategy"]: round(row["period"], 2) for row in rows} == {
        "local": 3.3,
        "pairwise": 6.0,
        "3-wise": 9.0,
        "end-to-end": 12.0,
    }


@pytest.mark.nightly
def test_interlock_bench_writes_report_with_1f1b_comparison(tmp_path: Path) -> None:
    completed = run_interlock(
        "bench",
        "--preset",
        "tiny",
        "--max-train-samples",
        "64",
        "--json",
        "--out",
        "bench",
        cwd=tmp_path,
    )
    rows = json.loads(completed.stdout)["tables"]["strategies"]
    assert [row["strategy"] for row in rows] == ["local", "end-to-end"]
    assert "1F1B" in (tmp_path / "bench" / "report.html").read_text("utf-8")
