"""Custom tasks in the simulation: equivalence with plain loops, buffers, resuming and errors."""

from __future__ import annotations

import functools
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import torch
from custom_tasks import task_reference
from decentral_cases import case_reference, token_cross_entropy, train, train_plain_loop
from fake_gpus import mock_gpus
from torch.nn import functional as F

from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import Capacity
from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint
from mlscale.core.runs.run import Run
from mlscale.decentral.training import setup
from mlscale.decentral.training.answer import answer_train
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.memory import make_replica_estimator
from mlscale.decentral.training.run import run as run_training
from mlscale.decentral.training.setup import build_training_setup
from mlscale.decentral.training.trainer import Trainer
from mlscale.supervised.tasks.registry import load_task

if TYPE_CHECKING:
    from pathlib import Path


def make_config(task: str, **changes: Any) -> TrainConfig:
    defaults = {"gpus": 3, "batch_size": 4, "epochs": 2, "graph": "ring", "engine": "simulate"}
    return TrainConfig(task=task, **(defaults | changes))


def test_all_reduce_matches_plain_loop_with_uneven_labels_and_unused_parameters(
    tmp_path: Path,
) -> None:
    config = make_config(
        case_reference("irregular"), algorithm="allreduce", weight_decay=0.1, max_grad_norm=0.3
    )
    sgd = functools.partial(torch.optim.SGD, momentum=0.9, weight_decay=0.1)
    records, weights = train(config, tmp_path)
    torch.testing.assert_close(weights, dict(train_plain_loop(config, sgd, token_cross_entropy)))
    assert records[-1]["local_accuracy"] == pytest.approx(records[-1]["accuracy"])


@pytest.mark.parametrize("algorithm", ["atc", "tracking", "qg-dsgdm"])
def test_gossip_does_not_decay_unused_parameters(algorithm: str, tmp_path: Path) -> None:
    config = make_config(
        case_reference("irregular"), algorithm=algorithm, weight_decay=0.5, epochs=1
    )
    initial, (_, weights) = load_task(config).make_model(0).state_dict(), train(config, tmp_path)
    for name in ("unused.weight", "frozen.weight"):
        torch.testing.assert_close(weights[name], initial[name])
    assert not torch.allclose(weights["rare.weight"], initial["rare.weight"])


def test_regression_reports_losses_and_user_metrics_without_accuracy() -> None:
    config = make_config(task_reference("regression"), gpus=4)
    run = Run("decentral.train", config)
    result = run_training(config, run)
    metrics, last = result.metrics, run.records[-1]
    assert not any("accuracy" in name for name in (*metrics, *last))
    assert metrics["test_loss"].unit == "task loss, mean model"
    assert metrics["mae"].unit == "on the test set, mean model"
    document = {"metrics": {}, "tables": {"epochs": [last]}, "protocol": result.protocol}
    assert f"and a test mae of {last['mae']:#.4g} after" in answer_train(document)
    assert metrics["mae"].value == last["mae"] <= last["test_loss"] ** 0.5
    assert last["local_test_loss_min"] < last["local_test_loss"] < last["local_test_loss_max"]


def test_mean_model_has_first_replicas_buffers_and_keeps_frozen_batch_norm(tmp_path: Path) -> None:
    config = make_config(case_reference("stateful"), epochs=1, lr=0.01)
    _, weights = train(config, tmp_path)
    saved, _ = load_checkpoint(tmp_path / "checkpoints", 1)
    assert weights["fixed.running_mean"].tolist() == [0.25] * 4
    assert torch.equal(weights["ema"], saved["buffers/ema"][0])
    assert not torch.equal(weights["ema"], saved["buffers/ema"][1])
    task = load_task(config)
    model = task.make_model(0).eval()
    model.load_state_dict(weights)
    hidden = model.first(model.fixed(task.get_batch(torch.arange(64).numpy()).inputs))
    torch.testing.assert_close(weights["norm.running_mean"], hidden.mean(dim=0))


@pytest.mark.parametrize(
    "options", [{"algorithm": "allreduce"}, {"algorithm": "diloco", "inner_steps": 1}]
)
def test_learned_buffer_follows_first_replica(options: dict[str, Any], tmp_path: Path) -> None:
    # The buffer depends only on a replica's batches, which are the same for all algorithms.
    saved = {}
    for name, changes in (("alone", {}), ("following", options)):
        config = make_config(case_reference("stateful"), epochs=1, lr=0.01, **changes)
        train(config, tmp_path / name)
        saved[name], _ = load_checkpoint(tmp_path / name / "checkpoints", 1)
    expected = saved["alone"]["buffers/ema"][0].expand(3, -1)
    assert torch.equal(saved["following"]["buffers/ema"], expected)
    assert not torch.equal(*saved["following"]["buffers/norm.running_mean"][:2])


def test_single_replica_keeps_batch_norm_statistics_of_plain_loop(tmp_path: Path) -> None:
    config = make_config(case_reference("stateful"), gpus=1, graph="complete", lr=0.01, epochs=1)
    sgd = functools.partial(torch.optim.SGD, momentum=0.9, weight_decay=1e-4)
    expected = train_plain_loop(config, sgd, F.mse_loss)
    torch.testing.assert_close(train(config, tmp_path)[1], dict(expected))


@pytest.mark.parametrize(
    "config",
    [
        make_config(task_reference("classification"), algorithm="tracking", use_task_lr=True),
        make_config(case_reference("normalized"), algorithm="sgp"),
        make_config(case_reference("stateful"), dtype="float16", lr=0.01),
        make_config("digits", max_train_samples=64),
    ],
    ids=["dropout", "optimizer", "float16", "augmentation"],
)
def test_training_resumes_exactly_within_an_epoch(
    config: TrainConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add_noise(x_B: torch.Tensor, *rngs: torch.Generator) -> torch.Tensor:
        parts = zip(x_B.chunk(len(rngs)), rngs, strict=True)
        return torch.cat([x + 0.01 * torch.rand(x.shape, generator=rng) for x, rng in parts])

    task, take_step = replace(load_task(config), augment=add_noise), Trainer.step
    monkeypatch.setattr(setup, "load_task", lambda config: task)
    expected_records, expected_weights = train(config, tmp_path / "reference")

    def crash_in_step_8(trainer: Trainer, *args: Any, **kwargs: Any) -> Any:
        if trainer.step_number == 7:
            raise InterruptedError
        return take_step(trainer, *args, **kwargs)

    step_dir = tmp_path / "run" / "checkpoints" / "rank-all-steps"
    with monkeypatch.context() as patch:
        patch.setattr(Trainer, "step", crash_in_step_8)
        with pytest.raises(InterruptedError):
            train(replace(config, checkpoint_every_s=0), tmp_path / "run")
    assert list_checkpoint_steps(step_dir) == [6, 7]
    torch.manual_seed(123)
    records, weights = train(config, tmp_path / "run")
    assert records == expected_records
    torch.testing.assert_close(weights, expected_weights, rtol=0, atol=0)
    assert not step_dir.exists()


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (
            make_config(task_reference("classification"), algorithm="decentlam"),
            "requires plain SGD, but Task.optimizer returns AdamW",
        ),
        (make_config("digits", algorithm="decentlam", optimizer="adam"), "requires plain SGD"),
        (make_config(case_reference("gini_metric")), r"Task.metrics\['cv'\] is reserved"),
        (make_config(case_reference("drifting")), "frozen parameter bias changed"),
    ],
)
def test_training_rejects_unsupported_tasks(config: TrainConfig, message: str) -> None:
    with pytest.raises(UserError, match=message):
        run_training(config, Run("decentral.train", config))


def test_memory_estimate_counts_weights_gradients_and_state() -> None:
    config = make_config("digits", algorithm="tracking", optimizer="adam", max_train_samples=64)
    setup = build_training_setup(config)
    estimate = make_replica_estimator(setup, "cpu", setup.task.make_model(0))
    needed = sum(item.num_copies * item.num_bytes for item in estimate(config))
    assert needed == (3 * (2 + 2 + 2) + 1) * 4_810 * 4


def test_memory_estimate_puts_the_mean_model_on_the_gpu_of_rank_0(monkeypatch) -> None:
    mock_gpus(monkeypatch, 3)
    config = make_config("digits", engine="processes", optimizer="adam", max_train_samples=64)
    setup = build_training_setup(config)
    allocations = make_replica_estimator(setup, "cuda", setup.task.make_model(0))(config)
    model_bytes = 4_810 * 4
    gpu = SimpleNamespace(total_memory=int(4.5 * model_bytes))  # a replica takes four copies
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    shortage = Capacity().find_shortage(allocations)
    assert (shortage.unit, shortage.needed) == ("GPU memory", 5 * model_bytes)
