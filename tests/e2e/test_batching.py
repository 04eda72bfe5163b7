"""Adaptive batch sizes with several ranks, and through the `mlscale batch` commands."""

import json
from pathlib import Path

import pytest
from custom_tasks import task_reference
from matrix import nightly
from runner import run_mlscale, run_python, start_mlscale, wait_until

from mlscale.core.runs.checkpoints import list_checkpoint_steps

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).with_name("batching_ranks.py")


def test_batching_result_is_independent_of_world_size() -> None:
    results = {}
    for ranks in (1, 2, 3):
        process = run_python(SCRIPT, ranks)
        assert process.returncode == 0, process.stderr
        results[ranks] = json.loads(process.stdout)
        growing = [record["batch"] for record in results[ranks]["growing"]["records"]]
        assert growing[0] == 24
        assert growing[-1] > 24
    # Batch sizes round to whole micro-batches per rank, so only constant ones are comparable.
    single = results[1]["same"]
    for ranks in (2, 3):
        distributed = results[ranks]["same"]
        assert distributed["weights"] == pytest.approx(single["weights"], abs=1e-5)
        for name in ("batch", "cosine"):
            actual, expected = (
                [record[name] for record in run["records"]] for run in (distributed, single)
            )
            assert actual == pytest.approx(expected, abs=1e-4)


def run_batch_command(*arguments: str, **options) -> dict:
    process = run_mlscale("batch", *arguments, "--json", **options)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


@pytest.mark.nightly
def test_batch_commands_run_tiny_presets_and_write_reports(tmp_path: Path) -> None:
    trained = run_batch_command("train", "--preset", "tiny", "--out", "train", cwd=tmp_path)
    assert trained["protocol"]["samples"] == 800
    assert trained["metrics"]["mean_batch"]["value"] > 16
    probed = run_batch_command(
        "probe", "--preset", "tiny", "--branches", "2", "--out", "probe", cwd=tmp_path
    )
    assert [row["batch_size"] for row in probed["tables"]["branches"]] == [64, 128]
    studied = run_batch_command("study", "--preset", "tiny", "--out", "study", cwd=tmp_path)
    names = [row["method"] for row in studied["tables"]["methods"]]
    assert names == ["fixed 16", "fixed 64", "noise-scale", "seesaw"]
    for name, word in (
        ("train", "noise scale"),
        ("probe", "Branched training runs"),
        ("study", "--micro-batch-size"),
    ):
        assert word in (tmp_path / name / "report.html").read_text("utf-8")


@pytest.mark.parametrize("workers", [nightly("0"), "1"])
def test_batch_train_resumes_exactly_after_kill(workers: str, tmp_path: Path) -> None:
    """The task has dropout, random transforms and its own optimizer."""
    (tmp_path / "often.json").write_text('{"checkpoint_every_s": 0.05, "evaluations": 3}')
    arguments = ["train", "--task", task_reference("classification"), "--config", "often.json"]
    arguments += ["--epochs", "20", "--device", "cpu"]
    run_batch_command(*arguments, "--out", "expected", cwd=tmp_path)
    options, out = ["--loader-workers", workers, "--out", workers], tmp_path / workers
    with start_mlscale("batch", *arguments, *options, cwd=tmp_path) as process:
        wait_until(lambda: list_checkpoint_steps(out / "checkpoints"), process)
        process.kill()
    assert not (out / "model.safetensors").exists()
    resumed = run_batch_command(*arguments, *options, cwd=tmp_path)
    assert any("resuming" in note for note in resumed["notes"])
    for name in ("model.safetensors", "metrics.jsonl"):
        assert (out / name).read_bytes() == (tmp_path / "expected" / name).read_bytes()
