"""End-to-end tests for `quant recipe`, including resuming after a kill."""

import json
import signal
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from runner import TIMEOUT_S, run_mlscale, start_mlscale, wait_until

from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.metrics_log import read_records

pytestmark = pytest.mark.slow

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())
RECIPE_ARGS = ["quant", "recipe", "--preset", "tiny", "--device", "cpu"]


def run_json(*arguments: str, cwd: Path) -> dict[str, Any]:
    process = run_mlscale(*arguments, "--json", cwd=cwd)
    assert process.returncode == 0, process.stderr
    document: dict[str, Any] = json.loads(process.stdout)
    jsonschema.validate(document, SCHEMA)
    return document


def test_recipe_tiny_preset_trains_quantizes_and_reports(tmp_path: Path) -> None:
    document = run_json(*RECIPE_ARGS, "--out", "run", cwd=tmp_path)
    assert document["status"] == "complete"
    rows = document["tables"]["conditions"]
    assert len(rows) == 5
    assert all(row["seeds"] == [0, 1] for row in rows)
    assert all(row["w4_kl"]["mean"] > row["w8a8_kl"]["mean"] for row in rows)
    assert all(row["loss"]["mean"] < 5.55 for row in rows)  # below log(256): better than uniform
    assert document["tables"]["verdict"]["W8A8"].startswith("Too small to show degradation")
    assert {path.name for path in (tmp_path / "run").iterdir()} == {
        "run_manifest.json",
        "config.json",
        "metrics.jsonl",
        "result.json",
        "report.html",
        "figures",
        "tables",
    }


@pytest.mark.nightly
def test_killed_recipe_sweep_resumes_to_same_result(tmp_path: Path) -> None:
    arguments = [
        *RECIPE_ARGS,
        "--dropouts",
        "0,0.1",
        "--dtypes",
        "bfloat16",
        "--weight-decays",
        "0.1",
        "--seeds",
        "1",
        "--steps",
        "200",
        "--workers",
        "1",
    ]
    process = start_mlscale(*arguments, "--out", "killed", cwd=tmp_path)
    directory, metrics = tmp_path / "killed", tmp_path / "killed" / "metrics.jsonl"
    wait_until(lambda: len(read_records(metrics)) >= 60, process)  # during the second training run
    process.send_signal(signal.SIGKILL)
    process.communicate(timeout=TIMEOUT_S)
    job_dirs = [path for path in (directory / "unfinished").iterdir() if path.name != "tokens"]
    assert [bool(list_checkpoint_steps(path)) for path in job_dirs] == [True]
    resumed = run_json("runs", "resume", "killed", cwd=tmp_path)
    uninterrupted = run_json(*arguments, "--out", "whole", cwd=tmp_path)
    assert resumed["tables"] == uninterrupted["tables"]
    assert resumed["metrics"] == uninterrupted["metrics"]
    assert not (directory / "unfinished").exists()
    assert sorted(map(repr, read_records(metrics))) == sorted(
        map(repr, read_records(tmp_path / "whole" / "metrics.jsonl"))
    )


@pytest.mark.nightly
def test_recipe_keep_models_saves_transformers_directories(tmp_path: Path) -> None:
    arguments = [
        *RECIPE_ARGS,
        "--dropouts",
        "0",
        "--dtypes",
        "float32",
        "--weight-decays",
        "0.1",
        "--max-grad-norms",
        "1",
        "--seeds",
        "1",
        "--steps",
        "4",
        "--keep-models",
    ]
    run_json(*arguments, "--out", "run", cwd=tmp_path)
    names = {path.name for path in (tmp_path / "run" / "models").iterdir()}
    (model,) = names - {"validation.npy"}
    assert {"config.json", "model.safetensors"} <= {
        path.name for path in (tmp_path / "run" / "models" / model).iterdir()
    }
