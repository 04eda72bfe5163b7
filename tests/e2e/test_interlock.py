"""Stages of a pipeline through the real command: in processes as in one, and after failures."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from runner import TIMEOUT_S, child_pids, run_mlscale, start_mlscale, wait_until
from safetensors.numpy import load_file

from mlscale.interlock.training.observer import PipelineEvaluator

pytestmark = pytest.mark.slow
TINY = ("train", "--preset", "tiny")


def command(*arguments: str, **options) -> subprocess.CompletedProcess[str]:
    done = run_mlscale("interlock", *arguments, **options)
    assert done.returncode == 0, done.stderr
    return done


def assert_same(ours: Path, theirs: Path) -> None:
    first, second = (load_file(path / "model.safetensors") for path in (ours, theirs))
    assert first.keys() == second.keys()
    for name, values in first.items():
        assert values == pytest.approx(second[name], abs=1e-6), name


@pytest.mark.parametrize(
    "settings",
    [
        ("--strategy", "local", "--finish", "end-to-end"),
        ("--strategy", "3-wise", "--micro-batches", "4"),
    ],
)
def test_processes_learn_what_one_does(tmp_path: Path, settings: tuple[str, ...]) -> None:
    for engine in ("one", "processes"):
        command(*TINY, *settings, "--engine", engine, "--out", engine, cwd=tmp_path)
    assert_same(tmp_path / "one", tmp_path / "processes")
    engines = ("one", "processes")
    pages = [(tmp_path / engine / "report.html").read_text("utf-8") for engine in engines]
    assert ["Who computed what when" in page for page in pages] == [False, True]


@pytest.fixture(scope="module")
def backpropagation(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an end-to-end run in one process."""
    folder = tmp_path_factory.mktemp("backpropagation")
    plain = ("--strategy", "end-to-end", "--engine", "one")
    command(*TINY, "--micro-batches", "4", *plain, "--out", "plain", cwd=folder, fresh=True)
    return folder / "plain"


@pytest.mark.parametrize("strategy", ["gpipe", "1f1b"])
@pytest.mark.usefixtures("blank_figures")
def test_pipeline_schedule_matches_backpropagation(
    backpropagation: Path, tmp_path: Path, strategy: str
) -> None:
    command(*TINY, "--micro-batches", "4", "--strategy", strategy, "--out", strategy, cwd=tmp_path)
    assert_same(backpropagation, tmp_path / strategy)


@pytest.mark.usefixtures("blank_figures")
def test_stages_wait_for_slow_evaluation(
    tmp_path: Path, here, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Evaluation reads the stages' checkpoints, and only the last two are kept."""
    load = PipelineEvaluator.load

    def load_late(self: PipelineEvaluator, epoch: int) -> None:
        if epoch == 1:
            time.sleep(2)  # long enough for the stages to finish all epochs unless they wait
        load(self, epoch)

    monkeypatch.setattr(PipelineEvaluator, "load", load_late)
    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "fox.txt").write_text("the quick brown fox jumps over the dog\n" * 200)
    task = ("--task", "text-gpt", "--data-dir", "text", "--max-train", "4", "--batch", "4")
    done = here("interlock", *TINY, *task, "--epochs", "4", "--stages", "2", "--out", "run")
    assert done.returncode == 0, done.stderr
    assert len((tmp_path / "run" / "metrics.jsonl").read_text("utf-8").splitlines()) == 4


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an uninterrupted run in one process."""
    folder = tmp_path_factory.mktemp("uninterrupted")
    command(*TINY, "--epochs", "8", "--engine", "one", "--out", "whole", cwd=folder)
    return folder / "whole"


def started(cwd: Path, out: str) -> subprocess.Popen[str]:
    """Return a training under way, after its first epoch."""
    running = start_mlscale("interlock", *TINY, "--epochs", "8", "--out", out, cwd=cwd)
    log = cwd / out / "metrics.jsonl"
    wait_until(lambda: log.is_file() and log.read_text("utf-8"), running)
    return running


def stage_pids(pid: int) -> list[int]:
    """Return the stage processes of a command: the children of the engine's fork server."""
    (pids,) = filter(None, map(child_pids, child_pids(pid)))
    return pids


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.usefixtures("blank_figures")
def test_a_killed_stage_is_named_and_the_run_resumes(whole: Path, tmp_path: Path) -> None:
    running = started(tmp_path, "cut")
    os.kill(stage_pids(running.pid)[-1], signal.SIGKILL)
    _, errors = running.communicate(timeout=TIMEOUT_S)
    assert running.returncode == 1, errors
    said = [line for line in errors.splitlines() if line.startswith("error: ")]
    assert len(said) == 1
    assert "stage " in said[0]
    assert "SIGKILL" in said[0]
    resumed = run_mlscale("runs", "resume", "cut", cwd=tmp_path)
    assert resumed.returncode == 0, resumed.stderr
    assert_same(whole, tmp_path / "cut")


@pytest.mark.usefixtures("blank_figures")
def test_a_killed_command_resumes(whole: Path, tmp_path: Path) -> None:
    running = started(tmp_path, "cut")
    running.kill()
    running.communicate()
    command(*TINY, "--epochs", "8", "--out", "cut", cwd=tmp_path)
    assert_same(whole, tmp_path / "cut")


def test_plan_through_the_command(tmp_path: Path) -> None:
    done = command("plan", "--stages", "4", "--micro-batches", "1", "--json", cwd=tmp_path)
    rows = json.loads(done.stdout)["tables"]["strategies"]
    assert {row["strategy"]: round(row["period"], 2) for row in rows} == {
        "local": 3.3,
        "pairwise": 6.0,
        "3-wise": 9.0,
        "end-to-end": 12.0,
    }


def test_a_benchmark_answers_on_a_page(tmp_path: Path) -> None:
    done = command("bench", "--preset", "tiny", "--json", "--out", "bench", cwd=tmp_path)
    rows = json.loads(done.stdout)["tables"]["strategies"]
    assert [row["strategy"] for row in rows] == ["local", "end-to-end"]
    assert "worth leaving 1F1B" in (tmp_path / "bench" / "report.html").read_text("utf-8")
