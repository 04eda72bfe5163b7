"""One training as a job: its records, going on after a kill, divergence, the model it leaves."""

import dataclasses
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.checkpoints import checkpoint_steps
from mlscale.core.engine.jobs import Progress
from mlscale.quant.recipe import job
from mlscale.quant.recipe.conditions import Condition
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.quantities import QUANTITIES, SITES, TRAINING
from mlscale.quant.recipe.results import MEASURED
from mlscale.quant.recipe.run import make_jobs
from mlscale.quant.recipe.text import load_tokens, write_tokens
from mlscale.quant.recipe.trainer import Diverged, Step, Trainer

CONTROL = {"weight_decay": 0.1, "clip": 1.0, "dropout": 0.0, "number_format": "bfloat16", "seed": 0}


def payload(config: RecipeConfig, folder: Path | None = None, **changed: Any) -> dict[str, Any]:
    (first, *_) = make_jobs(config, folder=None, models=None, num_words=256, devices=["cpu"])
    own = None if folder is None else str(folder)
    return {**first.payload, "folder": own, **changed}


def run_job(payload: dict[str, Any], finished: list[Any] | None = None) -> list[dict[str, Any]]:
    told = job.train_job(payload, finished or [])
    return [dict(one) for one in told if one is not None and not isinstance(one, Progress)]


def test_records_name_their_training_and_the_last_has_every_measure(config: RecipeConfig) -> None:
    records = run_job(payload(config))
    assert all(record.items() >= CONTROL.items() for record in records)
    assert [record.get("step") for record in records] == [1, 2, 3, 4, 5, 6, None]
    assert records[-1]["outcome"] == "trained"
    expected = {name for name in QUANTITIES if name not in TRAINING}
    assert expected | {f"crest/{site}" for site in SITES.values()} <= records[-1].keys()
    assert set(MEASURED) == records[-1].keys() - CONTROL.keys() - {"outcome"}
    numbers = [value for value in records[-1].values() if isinstance(value, float)]
    assert all(map(math.isfinite, numbers))
    assert records[-1]["loss"] < records[0]["train_loss"]


def test_a_record_covers_the_steps_since_the_one_before(
    config: RecipeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = iter([Step(float(k), None if k == 2 else 0.5 * k) for k in range(7)])

    def advance(trainer: Trainer) -> Step:
        trainer.step += 1
        return next(steps)

    monkeypatch.setattr(Trainer, "advance", advance)
    monkeypatch.setattr(RecipeConfig, "record_steps", property(lambda _: 3))
    config = dataclasses.replace(config, steps=7)
    first, second, third, _ = run_job(payload(config))
    assert (first["step"], second["step"], third["step"]) == (3, 6, 7)
    assert (first["train_loss"], second["train_loss"], third["train_loss"]) == (1.0, 4.0, 6.0)
    assert (first["grad_norm"], first["largest_grad_norm"]) == (0.25, 0.5)
    assert (first["skipped"], first["large"], first["steps"]) == (1, 0, 3)
    assert (second["skipped"], second["large"], third["steps"]) == (0, 3, 1)


def test_a_job_that_was_killed_goes_on_to_the_same_end(
    config: RecipeConfig, tmp_path: Path
) -> None:
    whole = run_job(payload(config))
    folder = tmp_path / "kept"
    begun = job.train_job(payload(config, folder), [])
    told: list[Any] = []
    for one in begun:
        if isinstance(one, dict):
            told.append(one)
        if len(told) == 4:
            break
    begun.close()
    assert checkpoint_steps(folder) == [3, 4]
    assert told + run_job(payload(config, folder), told) == whole
    # Killed while its last records were on their way: they are told again, and no others.
    assert checkpoint_steps(folder) == [4, 5]
    assert run_job(payload(config, folder), told[:2]) == whole[2:]


def test_divergence_is_an_outcome(config: RecipeConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    def advance(trainer: Trainer) -> Step:
        trainer.step += 1
        if trainer.step == 3:
            raise Diverged("the loss is nan")
        return Step(5.0, 1.5)

    monkeypatch.setattr(Trainer, "advance", advance)
    records = run_job(payload(config))
    assert [record.get("step") for record in records] == [1, 2, None]
    assert records[-1] == {**CONTROL, "outcome": "diverged", "why": "the loss is nan at step 3"}


def test_a_last_step_that_breaks_the_model_is_divergence_too(
    config: RecipeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = Trainer.exact_model

    def broken(trainer: Trainer) -> Any:
        model = before(trainer)
        for parameter in model.parameters():
            parameter.data.fill_(math.nan)
        return model

    monkeypatch.setattr(Trainer, "exact_model", broken)
    last = run_job(payload(config))[-1]
    assert (last["outcome"], last["why"]) == ("diverged", "the validation loss is nan at step 6")


def test_tokens_come_from_the_folder_where_there_is_one(
    config: RecipeConfig, tmp_path: Path
) -> None:
    tokens, _, _ = load_tokens(config)
    write_tokens(tmp_path / "tokens", tokens)
    gone = dataclasses.replace(config, data_dir=tmp_path / "gone")
    found = run_job(payload(gone, tokens=str(tmp_path / "tokens")))
    assert found == run_job(payload(config))


def test_a_kept_model_is_the_one_that_was_measured(config: RecipeConfig, tmp_path: Path) -> None:
    import torch
    from transformers import AutoModelForCausalLM

    from mlscale.quant.recipe.evaluate import quantised_losses

    records = run_job(payload(config, model=str(tmp_path / "model")))
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "model", local_files_only=True)
    tokens, _, _ = load_tokens(config)
    windows = torch.from_numpy(tokens.windows(8, 16))
    found = quantised_losses(model.eval(), model, "float32", windows)
    for name in ("loss", "loss_w8a8", "loss_w4"):
        assert found[name] == pytest.approx(records[-1][name], rel=1e-6)
    assert [path.name for path in tmp_path.iterdir() if "model" in path.name] == ["model"]


def test_conditions_see_the_same_batches(config: RecipeConfig) -> None:
    jobs = make_jobs(config, folder=Path("f"), models=None, num_words=256, devices=["cpu"])
    assert len({one.key for one in jobs}) == len(jobs) == 13 * 2
    assert len({one.payload["folder"] for one in jobs}) == len(jobs)
    assert jobs[0].key == f"{Condition(0.1, 1.0, 0.0, 'bfloat16').label}, seed 0"
    assert all(one.payload["config"] == jobs[0].payload["config"] for one in jobs)
    assert np.unique([one.payload["names"]["seed"] for one in jobs]).tolist() == [0, 1]
