"""Tests for torchrun ranks other than 0, which write no files and print only their own errors."""

import signal
from pathlib import Path
from typing import Any

import pytest

from mlscale.cli import main
from mlscale.commands.registry import get_command
from mlscale.core.errors import WorkFailed
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.system import torchrun
from mlscale.core.system.torchrun import AlreadyReportedError

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def rank_1(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    variables = {"RANK": 1, "WORLD_SIZE": 2, "LOCAL_RANK": 1, "LOCAL_WORLD_SIZE": 2}
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.setattr(main, "NONZERO_RANK_ERROR_DELAY_S", 0.0)
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    monkeypatch.chdir(tmp_path)


def train(monkeypatch: pytest.MonkeyPatch, run: Any, *arguments: str) -> int:
    def load(reference: str) -> Any:
        assert reference == "mlscale.decentral.training.run:run"
        return run

    monkeypatch.setattr("mlscale.commands.execution.import_reference", load)
    return main.run_command(["decentral", "train", *arguments])


def test_worker_rank_writes_no_output(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture, tmp_path: Path
) -> None:
    def run(config: Any, run: Run) -> Result:
        assert config.gpus == 2  # The world size overrides the preset.
        assert run.path is None
        run.note("this note must not be printed")
        return Result(study=run.study)

    assert train(monkeypatch, run, "--preset", "tiny", "--out", "here") == 0
    assert tuple(capsys.readouterr()) == ("", "")
    assert not any(tmp_path.iterdir())


def test_explicit_gpus_flag_overrides_world_size(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(config: Any, run: Run) -> Result:
        assert config.gpus == 3
        return Result(study=run.study)

    assert train(monkeypatch, run, "--gpus", "3") == 0


def test_worker_rank_prints_its_own_error(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    def run(config: Any, run: Run) -> Result:
        raise WorkFailed("the disk is full", "free some space")

    assert train(monkeypatch, run) == 1
    expected = "error: rank 1: the disk is full\nhint: free some space\n"
    assert tuple(capsys.readouterr()) == ("", expected)


def test_worker_rank_omits_error_reported_by_another_rank(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    def run(config: Any, run: Run) -> Result:
        raise AlreadyReportedError("it lost rank 0")

    assert train(monkeypatch, run) == 1
    assert tuple(capsys.readouterr()) == ("", "")


def test_rank_0_and_non_distributed_commands_are_not_workers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert not get_command("atari.games").distributed
    monkeypatch.setenv("RANK", "0")
    assert torchrun.get_torchrun_rank() == 0
