"""Checks of `--log-to` with the real clients. Run it only in a network namespace without routes."""

from __future__ import annotations

import importlib
import json
import os
import socket
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

import mlscale
from mlscale.core.runs.metrics_log import read_records

BLOCK_BYTES, HEADER_BYTES = 32768, 7
OPTIONS = "qd run --preset tiny --out run --json --log-to tensorboard,wandb,mlflow"
KILL_AFTER_THREE_RECORDS = """
import itertools, os, signal, time
from mlscale.cli.main import main
from mlscale.core.runs.run import Run
log, count = Run.log, itertools.count(1)
def log_then_die(self, record):
    log(self, record)
    if next(count) == 3:
        # A client can take longer to start than it may outlive the training process.
        for name in ("wandb", "mlflow"):
            while not os.path.exists(f"run/.trackers/{name}.json"):
                time.sleep(0.1)
        time.sleep(0.2)
        os.kill(os.getpid(), signal.SIGKILL)
Run.log = log_then_die
main()
"""


def read_wandb_records(file: Path) -> list[Any]:
    """Parse W&B's transaction log: its protobuf records in LevelDB's log format."""
    record_type = importlib.import_module("wandb.proto.wandb_internal_pb2").Record
    content, offset, payload, records = file.read_bytes(), HEADER_BYTES, b"", []
    while offset + HEADER_BYTES <= len(content):
        if (remaining := -offset % BLOCK_BYTES) < HEADER_BYTES:
            offset += remaining
        _, length, kind = struct.unpack_from("<IHB", content, offset)
        offset += HEADER_BYTES + length
        payload += content[offset - length : offset]
        if kind in (1, 4):  # A whole record, or its last fragment.
            records.append(record_type.FromString(payload))
            payload = b""
    return records


def to_values(items: Any) -> dict[str, Any]:
    return {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


def check_wandb(curve: list[tuple[int, float]], result: dict[str, Any], run_id: str) -> None:
    (file,) = Path("run/wandb").glob("offline-run-*/*.wandb")
    records = read_wandb_records(file)
    assert {record.run.run_id for record in records if record.HasField("run")} == {run_id}
    rows = [to_values(record.history.item) for record in records if record.HasField("history")]
    assert [(row["step"], row["coverage"]) for row in rows] == curve
    assert not any(record.HasField("stats") for record in records)
    summary = to_values(item for record in records for item in record.summary.update)
    assert summary["final/coverage"] == result["metrics"]["coverage"]["value"]
    config = to_values(item for record in records for item in record.config.update)
    assert config["evaluations"] == result["config"]["evaluations"]


def check_mlflow(curve: list[tuple[int, float]], result: dict[str, Any]) -> None:
    client = importlib.import_module("mlflow").MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("mlscale").experiment_id])
    history = client.get_metric_history(run.info.run_id, "coverage")
    assert sorted((metric.step, metric.value) for metric in history) == curve
    assert run.info.status == "FINISHED"
    assert run.data.metrics["final/coverage"] == result["metrics"]["coverage"]["value"]
    assert run.data.params["seed"] == "0"
    assert run.data.tags["resumed.evaluations"] == str(result["config"]["evaluations"])


def check_preset_mlflow_run() -> None:
    """The first command logs to the run of `MLFLOW_RUN_ID`, and the second to a child run."""
    from mlscale.core.trackers.base import TRACKER_STATE_DIR, Point, RunInfo
    from mlscale.core.trackers.mlflow import MlflowTracker

    client = importlib.import_module("mlflow").MlflowClient()
    experiment = client.create_experiment("preset")
    os.environ["MLFLOW_RUN_ID"] = parent = client.create_run(experiment).info.run_id
    for seed in (0, 1, 1):
        Path(f"seed{seed}", TRACKER_STATE_DIR).mkdir(parents=True, exist_ok=True)
        tracker = MlflowTracker(RunInfo(str(Path(f"seed{seed}").resolve()), "test", {"seed": seed}))
        tracker.log([Point(0, "", 1, {"loss": float(seed)})])
    runs = client.search_runs([experiment])
    losses = {run.data.tags.get("mlflow.parentRunId"): run.data.metrics["loss"] for run in runs}
    assert (len(runs), losses) == (2, {None: 0.0, parent: 1.0})


def check_restart() -> None:
    """The steps after a restart go to a second run."""
    from mlscale.core.config.base import SeededConfig
    from mlscale.core.runs.opening import open_run
    from mlscale.core.runs.results import Result
    from mlscale.core.trackers.tracking import TrackerListener

    os.environ |= {"MLFLOW_EXPERIMENT_NAME": "restart", "WANDB_RUN_ID": "chosen"}
    run = open_run("test", SeededConfig(), out=Path("restarted"))
    run.listeners += (listeners := [TrackerListener(name, run) for name in ("wandb", "mlflow")])
    for step in (1, 2):
        run.log({"step": step, "loss": 9.0})
    run.has_restarted = True
    run.rewind(0)
    run.log({"step": 1, "loss": 1.0})
    run.finish(Result(study="test"))
    for listener in listeners:
        listener.finish()
    client = importlib.import_module("mlflow").MlflowClient()
    newest, _ = client.search_runs([client.get_experiment_by_name("restart").experiment_id])
    history = client.get_metric_history(newest.info.run_id, "loss")
    assert [(metric.step, metric.value) for metric in history] == [(1, 1.0)]
    (file,) = Path("restarted/wandb").glob("offline-run-*-chosen-restart/*.wandb")
    records = read_wandb_records(file)
    rows = [to_values(record.history.item) for record in records if record.HasField("history")]
    assert [row["loss"] for row in rows] == [1.0]


def check_tensorboard(curve: list[tuple[int, float]]) -> None:
    module = importlib.import_module("tensorboard.backend.event_processing.event_accumulator")
    events = module.EventAccumulator("run/tensorboard", size_guidance={"scalars": 0}).Reload()
    assert [event.step for event in events.Scalars("coverage")] == [step for step, _ in curve]


def main() -> None:
    assert [name for _, name in socket.if_nameindex()] == ["lo"]
    from mlscale.cli.main import run_command

    # The first attempt is killed before any checkpoint, so the second repeats its records.
    budget = mlscale.run("qd.run", preset="tiny", out="plain", quiet=True).config["evaluations"]
    arguments = [*OPTIONS.split(), "--evaluations"]
    command = [sys.executable, "-c", KILL_AFTER_THREE_RECORDS, *arguments, str(budget + 1)]
    assert subprocess.run(command, check=False).returncode == -9
    assert len(read_records(Path("run/metrics.jsonl"))) == 3
    assert run_command([*arguments, str(budget)]) == 0

    result = json.loads(Path("run/result.json").read_text())
    assert result["metrics"] == json.loads(Path("plain/result.json").read_text())["metrics"]
    records = read_records(Path("run/metrics.jsonl"))
    curve = [(record["step"], record["coverage"]) for record in records]
    check_wandb(curve, result, json.loads(Path("run/.trackers/wandb.json").read_text())["id"])
    check_mlflow(curve, result)
    check_tensorboard(curve)
    check_restart()
    check_preset_mlflow_run()

    os.environ["MLFLOW_TRACKING_URI"] = "invalid://store"
    assert run_command(["qd", "run", "--preset", "tiny", "--log-to", "mlflow", "--json"]) == 0


if __name__ == "__main__":
    main()
