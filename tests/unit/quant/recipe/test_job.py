"""Tests for the training job: log records, resuming, divergence and the saved model."""

import dataclasses
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.engine.job_files import write_job_files
from mlscale.core.engine.jobs import Progress
from mlscale.core.errors import DivergenceError
from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.run import Run
from mlscale.quant.recipe import job
from mlscale.quant.recipe.conditions import RecipeCondition
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.quantities import ACTIVATION_SITES, METRIC_SPECS, TRAINING_METRICS
from mlscale.quant.recipe.results import FINAL_RECORD_METRICS
from mlscale.quant.recipe.run import make_jobs
from mlscale.quant.recipe.text import load_tokens, write_tokens
from mlscale.quant.recipe.trainer import RecipeTrainer, StepMetrics

CONTROL = {
    "weight_decay": 0.1,
    "max_grad_norm": 1.0,
    "dropout": 0.0,
    "dtype": "bfloat16",
    "seed": 0,
}


def make_payload(
    config: RecipeConfig, directory: Path | None = None, **changed: Any
) -> dict[str, Any]:
    (first, *_) = make_jobs(config, directory=None, save_models=False, vocab_size=256)
    checkpoint_dir = None if directory is None else str(directory)
    return {**first.payload, "device": "cpu", "folder": checkpoint_dir, **changed}


def run_job(payload: dict[str, Any], finished: list[Any] | None = None) -> list[dict[str, Any]]:
    items = job.train_job(payload, finished or [])
    return [dict(item) for item in items if item is not None and not isinstance(item, Progress)]


def test_train_job_records_identify_run_and_end_with_all_metrics(config: RecipeConfig) -> None:
    records = run_job(make_payload(config))
    assert all(record.items() >= CONTROL.items() for record in records)
    assert [record.get("step") for record in records] == [1, 2, 3, 4, 5, 6, None]
    assert records[-1]["outcome"] == "trained"
    expected = {name for name in METRIC_SPECS if name not in TRAINING_METRICS}
    assert expected | {f"crest/{site}" for site in ACTIVATION_SITES.values()} <= records[-1].keys()
    assert set(FINAL_RECORD_METRICS) == records[-1].keys() - CONTROL.keys() - {"outcome"}
    numbers = [value for value in records[-1].values() if isinstance(value, float)]
    assert all(map(math.isfinite, numbers))
    assert records[-1]["loss"] < records[0]["train_loss"]


def test_train_job_record_summarizes_steps_since_previous_record(
    config: RecipeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = iter([StepMetrics(float(k), None if k == 2 else 0.5 * k) for k in range(7)])

    monkeypatch.setattr(RecipeTrainer, "pop_metrics", lambda *_, **__: [next(steps)])
    monkeypatch.setattr(RecipeConfig, "record_steps", property(lambda _: 3))
    config = dataclasses.replace(config, steps=7)
    first, second, third, _ = run_job(make_payload(config))
    assert (first["step"], second["step"], third["step"]) == (3, 6, 7)
    assert (first["train_loss"], second["train_loss"], third["train_loss"]) == (1.0, 4.0, 6.0)
    assert (first["grad_norm"], first["largest_grad_norm"]) == (0.25, 0.5)
    assert (first["skipped"], first["large"], first["steps"]) == (1, 0, 3)
    assert (second["skipped"], second["large"], third["steps"]) == (0, 3, 1)


def test_train_job_resumes_to_identical_records(config: RecipeConfig, tmp_path: Path) -> None:
    uninterrupted = run_job(make_payload(config))
    directory = tmp_path / "kept"
    interrupted = job.train_job(make_payload(config, directory), [])
    delivered: list[Any] = []
    for item in interrupted:
        if isinstance(item, dict):
            delivered.append(item)
        if len(delivered) == 4:
            break
    interrupted.close()
    assert list_checkpoint_steps(directory) == [3, 4]
    assert delivered + run_job(make_payload(config, directory), delivered) == uninterrupted
    # Records that were lost in transit are yielded again, but no others.
    assert list_checkpoint_steps(directory) == [4, 5]
    assert run_job(make_payload(config, directory), delivered[:2]) == uninterrupted[2:]


def test_train_job_records_divergence_as_outcome(
    config: RecipeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pop_metrics(trainer: RecipeTrainer, *, wait: bool) -> list[StepMetrics]:
        if trainer.step == 3:
            raise DivergenceError("the loss is nan")
        return [StepMetrics(5.0, 1.5)]

    monkeypatch.setattr(RecipeTrainer, "pop_metrics", pop_metrics)
    records = run_job(make_payload(config))
    assert [record.get("step") for record in records] == [1, 2, None]
    assert records[-1] == {**CONTROL, "outcome": "diverged", "why": "the loss is nan at step 3"}


def test_train_job_treats_nan_validation_loss_as_divergence(
    config: RecipeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = RecipeTrainer.build_float32_model

    def broken(trainer: RecipeTrainer) -> Any:
        model = before(trainer)
        for parameter in model.parameters():
            parameter.data.fill_(math.nan)
        return model

    monkeypatch.setattr(RecipeTrainer, "build_float32_model", broken)
    last = run_job(make_payload(config))[-1]
    assert (last["outcome"], last["why"]) == ("diverged", "the validation loss is nan at step 6")


def test_train_job_reads_pretokenized_corpus(config: RecipeConfig, tmp_path: Path) -> None:
    tokens, _, _ = load_tokens(config)
    write_tokens(tmp_path / "tokens", tokens)
    without_text = dataclasses.replace(config, data_dir=tmp_path / "gone")
    records = run_job(make_payload(without_text, tokens=str(tmp_path / "tokens")))
    assert records == run_job(make_payload(config))


def test_saved_recipe_model_reproduces_recorded_losses(
    config: RecipeConfig, tmp_path: Path
) -> None:
    import torch
    from transformers import AutoModelForCausalLM

    from mlscale.quant.recipe.evaluate import evaluate_quantization

    *_, files, outcome = job.train_job(make_payload(config, model_dir="model"), [])
    write_job_files(Run("quant.recipe", config, tmp_path), files)
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "model", local_files_only=True)
    tokens, _, _ = load_tokens(config)
    windows = torch.from_numpy(tokens.get_validation_windows(8, 16))
    metrics = evaluate_quantization(model.eval(), model, "float32", windows)
    for name in ("loss", "loss_w8a8", "loss_w4"):
        assert metrics[name] == pytest.approx(outcome[name], rel=1e-6)
    assert [path.name for path in tmp_path.iterdir() if "model" in path.name] == ["model"]


def test_make_jobs_creates_one_job_per_condition_and_seed(config: RecipeConfig) -> None:
    jobs = make_jobs(config, directory=Path("f"), save_models=False, vocab_size=256)
    assert len({item.key for item in jobs}) == len(jobs) == 13 * 2
    assert len({item.payload["folder"] for item in jobs}) == len(jobs)
    assert jobs[0].key == f"{RecipeCondition(0.1, 1.0, 0.0, 'bfloat16').label}, seed 0"
    assert all(item.payload["config"] == jobs[0].payload["config"] for item in jobs)
    assert np.unique([item.payload["names"]["seed"] for item in jobs]).tolist() == [0, 1]
