"""`mlscale decentral bench` and `report` as a user runs them, whole and killed."""

import json
import signal
from collections.abc import Callable
from importlib import resources
from pathlib import Path
from typing import Any, TypeAlias

import jsonschema
import pytest
from runner import TIMEOUT_S, start_mlscale, wait_until

from mlscale.core.metrics_log import read_records

pytestmark = pytest.mark.slow

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
BENCH = ["decentral", "bench", "--preset", "tiny"]
Run: TypeAlias = Callable[..., dict[str, Any]]


@pytest.fixture
def run(here) -> Run:
    def run(*arguments: str) -> dict[str, Any]:
        done = here(*arguments, "--json")
        assert done.returncode == 0, done.stderr
        document: dict[str, Any] = json.loads(done.stdout)
        jsonschema.validate(document, SCHEMA)
        return document

    return run


def accuracies(document: dict[str, Any]) -> dict[str, list[float]]:
    return {row["label"]: row["accuracy"]["values"] for row in document["tables"]["cells"]}


def test_tiny_runs_and_is_reported_again(tmp_path: Path, run: Run) -> None:
    document = run(*BENCH, "--out", "run")
    assert document["status"] == "complete"
    assert list(accuracies(document)) == ["all-reduce", "complete", "ring", "ada"]
    # The exact mean of one step each is one step with the mean gradient.
    found = accuracies(document)
    assert found["complete"] == pytest.approx(found["all-reduce"], abs=0.01)
    assert {path.name for path in (tmp_path / "run").iterdir()} == {
        "run_manifest.json",
        "config.json",
        "metrics.jsonl",
        "result.json",
        "report.html",
        "figures",
        "tables",
    }
    again = run("decentral", "report", "run", "--out", "again")
    assert again["tables"]["cells"] == document["tables"]["cells"]
    assert (tmp_path / "again" / "report.html").exists()


@pytest.mark.usefixtures("blank_figures")
def test_a_killed_benchmark_resumes_to_the_result_of_an_unbroken_one(
    tmp_path: Path, run: Run
) -> None:
    arguments = [*BENCH, "--seeds", "1", "--epochs", "12", "--workers", "2"]
    process = start_mlscale(*arguments, "--out", "killed", cwd=tmp_path)
    wait_until(lambda: len(read_records(tmp_path / "killed" / "metrics.jsonl")) >= 5, process)
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=TIMEOUT_S)
    resumed = run("runs", "resume", "killed")
    whole = run(*arguments, "--out", "whole")
    assert accuracies(resumed) == accuracies(whole)
    assert not (tmp_path / "killed" / "unfinished").exists()


@pytest.mark.usefixtures("blank_figures")
def test_replicas_in_processes_learn_what_simulated_ones_do(run: Run) -> None:
    arguments = [*BENCH, "--graphs", "ring", "--n", "2", "--seeds", "1", "--epochs", "2"]
    found = [
        accuracies(run(*arguments, "--replicas", replicas, "--out", replicas))
        for replicas in ("simulate", "processes")
    ]
    assert found[0].keys() == found[1].keys()
    for label, values in found[0].items():
        assert values == pytest.approx(found[1][label], abs=0.01)
