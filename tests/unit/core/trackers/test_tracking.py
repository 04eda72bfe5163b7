"""The connection between a run and its trackers, with fake trackers."""

import dataclasses
import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest
from platforms import shell_quotes

import mlscale
from mlscale.commands.registry import get_all_commands
from mlscale.core.config.base import SeededConfig
from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.trackers import process, tracking
from mlscale.core.trackers.base import TRACKER_STATE_DIR, RunInfo, record_restart
from mlscale.core.trackers.options import TrackerNames, log_to_option
from mlscale.core.trackers.tracking import track_run


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Config(SeededConfig):
    log_to: TrackerNames = log_to_option()


class RecordingTracker:
    def __init__(self) -> None:
        self.calls: list[Any] = []

    def log(self, points: Any) -> None:
        self.calls += map(tuple, points)

    def finish(self, status: str, metrics: Any) -> None:
        self.calls.append((status, metrics))


@pytest.fixture
def tracker(monkeypatch: pytest.MonkeyPatch) -> RecordingTracker:
    tracker = RecordingTracker()
    monkeypatch.setitem(tracking.TRACKER_FACTORIES, "wandb", lambda info: tracker)
    return tracker


def open_tracked_run(path: Path, *names: Any) -> Run:
    return open_run("test", Config(log_to=names), out=path)


def test_training_commands_have_log_to_that_may_change() -> None:
    verbs = ("train", "run", "study", "bench", "finetune", "recipe")
    commands = [command for command in get_all_commands() if command.name.endswith(verbs)]
    assert len(commands) >= 19
    for command in commands:
        fields = {field.name: field for field in dataclasses.fields(command.config_type)}
        assert fields["log_to"].metadata["may_change"], command.name


def test_each_restart_begins_a_tracker_run_that_resuming_continues(tmp_path, monkeypatch) -> None:
    suffixes = []

    def start_tracker(info):
        Path(info.path, TRACKER_STATE_DIR).mkdir(exist_ok=True)
        suffixes.append(info.suffix)
        return RecordingTracker()

    monkeypatch.setitem(tracking.TRACKER_FACTORIES, "wandb", start_tracker)
    run = open_tracked_run(tmp_path, "wandb")
    for is_restarted in (True, True, False, True):  # the first has no tracker run to replace
        if is_restarted:
            record_restart(tmp_path)
        tracking.TrackerListener("wandb", run).logged([{"loss": 1.0}])
    run.finish(Result(study="test"))
    assert suffixes == ["", "-restart", "-restart", "-restart2"]


def test_track_run_gives_each_job_its_own_series(tmp_path: Path, tracker: RecordingTracker) -> None:
    run = open_tracked_run(tmp_path, "wandb")
    run.get_series = lambda record: record["job"]
    with track_run(run):
        run.log({"job": "a", "epoch": 5, "loss": 2.0, "accuracy": None})
        run.log({"job": "b", "loss": 3.0})
        run.log({"job": "a", "outcome": "trained", "score": 7})
        run.log({"job": "b", "loss": 1.0})
        run.finish(Result(study="test", metrics={"best": Metric(7.0, "", 1)}))
    assert tracker.calls == [
        (0, "a/", 5, {"epoch": 5.0, "loss": 2.0}),
        (1, "b/", 0, {"loss": 3.0}),
        (2, "a/", 5, {"score": 7.0}),
        (3, "b/", 1, {"loss": 1.0}),
        ("complete", {"best": 7.0}),
    ]


def test_track_run_sends_nothing_for_rejected_run(
    tmp_path: Path, tracker: RecordingTracker
) -> None:
    run = open_tracked_run(tmp_path, "wandb")
    with track_run(run):
        run.withdraw()
    assert tracker.calls == []


def test_failing_tracker_gives_one_note_and_others_continue(
    tmp_path: Path, tracker: RecordingTracker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(tracking.TRACKER_FACTORIES, "mlflow", lambda info: 1 / 0)
    run = open_tracked_run(tmp_path, "mlflow", "wandb")
    with track_run(run):
        for step in range(3):
            run.log({"step": step, "loss": 1.0})
        run.finish(Result(study="test"))
    (note,) = run.notes
    assert "mlflow failed (ZeroDivisionError" in note
    assert len(tracker.calls) == 4


@pytest.mark.parametrize("name", ["tensorboard", "wandb", "mlflow"])
def test_missing_extra_is_user_error_before_run_starts(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(UserError, match=f"--log-to {name} requires") as caught:
        mlscale.run("qd.run", log_to=name, out=tmp_path / "run")
    assert caught.value.hint == shell_quotes(f"pip install 'mlscale[{name}]'")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_hung_tracker_process_blocks_neither_logging_nor_exit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "hung.py").write_text("import time\ndef Tracker(info): time.sleep(600)\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(process, "FINISH_TIMEOUT_S", 0.5)
    hung = process.TrackerProcess("hung:Tracker", RunInfo(str(tmp_path), "test", {}))
    monkeypatch.setitem(tracking.TRACKER_FACTORIES, "wandb", lambda info: hung)
    run = open_tracked_run(tmp_path / "run", "wandb")
    with track_run(run):
        for step in range(3000):  # More than a pipe holds.
            run.log({"step": step, "loss": 1.0})
        run.finish(Result(study="test"))
    assert "did not finish within" in run.notes[0]
    with pytest.raises(ProcessLookupError):
        os.kill(hung._process.pid, 0)


@pytest.mark.parametrize(
    ("name", "variable", "chosen", "expected"),
    [
        ("mlflow", "MLFLOW_DISABLE_TELEMETRY", None, "true"),
        ("mlflow", "MLFLOW_DISABLE_TELEMETRY", "false", "false"),
        ("wandb", "WANDB_ERROR_REPORTING", None, "false"),
        ("wandb", "WANDB_ERROR_REPORTING", "true", "true"),
    ],
)
def test_tracker_client_is_imported_without_telemetry_unless_chosen(
    name, variable, chosen, expected, tmp_path, monkeypatch
):
    seen = tmp_path / "environment.json"
    (tmp_path / f"{name}.py").write_text(  # A stand-in, which fails after the import.
        "import json, os, pathlib\n"
        f"pathlib.Path({str(seen)!r}).write_text(json.dumps({{**os.environ}}))"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv(variable, raising=False)
    if chosen:
        monkeypatch.setenv(variable, chosen)
    run = open_tracked_run(tmp_path / "run", name)
    with track_run(run):
        run.finish(Result(study="test"))
    assert json.loads(seen.read_text())[variable] == expected
    assert os.environ.get(variable) == chosen
