"""`mlscale decentral bench` and `report` end to end, including resuming after a kill."""

import json
import signal
from collections.abc import Callable
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from runner import TIMEOUT_S, start_mlscale, wait_until

from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.slow

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
BENCH_ARGS = ["decentral", "bench", "--preset", "tiny"]
type Run = Callable[..., dict[str, Any]]


@pytest.fixture
def run_json_command(run_cli) -> Run:
    def run(*arguments: str) -> dict[str, Any]:
        completed = run_cli(*arguments, "--json")
        assert completed.returncode == 0, completed.stderr
        document: dict[str, Any] = json.loads(completed.stdout)
        jsonschema.validate(document, SCHEMA)
        return document

    return run


def get_accuracies(document: dict[str, Any]) -> dict[str, list[float]]:
    return {row["label"]: row["accuracy"]["values"] for row in document["tables"]["cells"]}


def test_tiny_bench_completes_and_report_reproduces_it(
    tmp_path: Path, run_json_command: Run
) -> None:
    document = run_json_command(*BENCH_ARGS, "--seeds", "2", "--epochs", "2", "--out", "run")
    assert document["status"] == "complete"
    assert list(get_accuracies(document)) == ["all-reduce", "complete", "ring", "ada"]
    # Averaging exactly after a local step equals one step with the mean gradient.
    actual = get_accuracies(document)
    assert actual["complete"] == pytest.approx(actual["all-reduce"], abs=0.01)
    assert {path.name for path in (tmp_path / "run").iterdir()} == {
        "run_manifest.json",
        "config.json",
        "metrics.jsonl",
        "result.json",
        "report.html",
        "figures",
        "models",
        "tables",
    }
    again = run_json_command("decentral", "report", "run", "--out", "again")
    assert again["tables"]["cells"] == document["tables"]["cells"]
    assert (tmp_path / "again" / "report.html").exists()


@pytest.mark.nightly
def test_killed_bench_resumes_to_same_result(tmp_path: Path, run_json_command: Run) -> None:
    arguments = [*BENCH_ARGS, "--seeds", "1", "--epochs", "12", "--workers", "2"]
    process = start_mlscale(*arguments, "--out", "killed", cwd=tmp_path)
    wait_until(lambda: len(read_records(tmp_path / "killed" / "metrics.jsonl")) >= 5, process)
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=TIMEOUT_S)
    resumed = run_json_command("runs", "resume", "killed")
    uninterrupted = run_json_command(*arguments, "--out", "reference")
    assert get_accuracies(resumed) == get_accuracies(uninterrupted)
    assert not (tmp_path / "killed" / "unfinished").exists()


@pytest.mark.nightly
def test_bench_replica_engines_give_same_accuracy(run_json_command: Run) -> None:
    arguments = [*BENCH_ARGS, "--graphs", "ring", "--n", "2", "--seeds", "1", "--epochs", "1"]
    actual = [
        get_accuracies(
            run_json_command(*arguments, "--replica-engine", replicas, "--out", replicas)
        )
        for replicas in ("simulate", "processes")
    ]
    assert actual[0].keys() == actual[1].keys()
    for label, values in actual[0].items():
        assert values == pytest.approx(actual[1][label], abs=0.01)
