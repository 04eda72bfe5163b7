"""The mean model, averaging of checkpoints, and per-epoch records."""

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load
from torch import nn

from mlscale.core.checkpoints import save_checkpoint
from mlscale.core.runs import Run, open_run
from mlscale.core.seeding import make_rng
from mlscale.core.tasks.base import Task
from mlscale.core.tasks.registry import make_task
from mlscale.decentral.exchange.flat import ParameterLayout
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.observer import (
    EpochEvaluator,
    MeanModel,
    ReplicaEpochReport,
    load_mean_parameters,
)
from mlscale.decentral.training.run import run as train
from mlscale.decentral.training.setup import build_training_setup


class BatchNormModel(nn.Module):
    """A model with batch norm and tied weights."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm = nn.Linear(64, 10), nn.BatchNorm1d(10)
        self.last, self.again = nn.Linear(10, 10), nn.Linear(10, 10)
        self.again.weight = self.last.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.again(self.last(self.norm(self.first(x.flatten(1)))))
        return output


@pytest.fixture(scope="module")
def task() -> Task:
    digits = make_task("digits", max_train=300)
    return Task(
        name="normed",
        train=digits.train,
        test=digits.test,
        num_classes=10,
        source=digits.source,
        build=BatchNormModel,
        vmap_safe=False,
    )


def test_mean_model_recomputes_batch_norm_statistics_from_training_data(
    task: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "mlscale.decentral.training.observer.BATCH_NORM_CALIBRATION_BATCH_SIZE", 100
    )
    mean_model = MeanModel(task, seed=1)
    layout = ParameterLayout.from_model(task.make_model(1))
    mean_P = np.random.default_rng(0).normal(size=layout.num_parameters).astype(np.float32)
    mean_model.evaluate(mean_P)
    state = load(mean_model.to_safetensors())
    x_N, _ = task.train.take(make_rng(1, "statistics").permutation(300))
    with torch.no_grad():
        hidden = x_N.flatten(1) @ state["first.weight"].T + state["first.bias"]
    batches = hidden.split(100)
    expected = torch.stack([batch.mean(dim=0) for batch in batches]).mean(dim=0)
    assert torch.allclose(state["norm.running_mean"], expected, atol=1e-4)
    expected = torch.stack([batch.var(dim=0) for batch in batches]).mean(dim=0)
    assert torch.allclose(state["norm.running_var"], expected, rtol=1e-4)


def test_mean_model_export_stores_tied_weights_once(task: Task) -> None:
    mean_model = MeanModel(task, seed=1)
    layout = mean_model.layout
    mean_P = np.arange(layout.num_parameters, dtype=np.float32) / 100
    mean_model.load_parameters(mean_P)
    state = load(mean_model.to_safetensors())
    assert "again.weight" not in state
    flat_P = torch.cat([state[name].flatten() for name in layout.names])
    assert torch.equal(flat_P, torch.from_numpy(mean_P))
    model = BatchNormModel()
    missing = model.load_state_dict(state, strict=False)
    assert missing.missing_keys == ["again.weight"]
    assert torch.equal(model.again.weight, state["last.weight"])


def test_mean_model_restores_batch_norm_momentum(task: Task) -> None:
    mean_model = MeanModel(task, seed=1)
    mean_model.load_parameters(np.zeros(mean_model.layout.num_parameters, np.float32))
    assert [norm.momentum for norm in mean_model._norms] == [0.1]


def test_load_mean_parameters_uses_only_newest_checkpoints(tmp_path: Path) -> None:
    for rank, (step, value) in enumerate([(3, 1.0), (3, 4.0), (2, 100.0)]):
        save_checkpoint(tmp_path / f"rank-{rank}", step, {"x": torch.full((5,), value)}, {})
    assert load_mean_parameters(tmp_path).tolist() == [2.5] * 5


def test_load_mean_parameters_averages_simulated_replicas(tmp_path: Path) -> None:
    save_checkpoint(tmp_path, 7, {"x": torch.arange(6.0).reshape(3, 2)}, {})
    assert load_mean_parameters(tmp_path).tolist() == [2.0, 3.0]


def test_run_resumed_after_last_epoch_exports_trained_model(tmp_path: Path) -> None:
    config = TrainConfig(gpus=2, epochs=1, max_train=64, engine="simulate")

    def trained() -> bytes:
        run = open_run("decentral.train", config, out=tmp_path / "run")
        run.finish(train(config, run))
        return (tmp_path / "run" / "model.safetensors").read_bytes()

    first = trained()
    (tmp_path / "run" / "model.safetensors").unlink()
    assert trained() == first
    assert np.isfinite(load_mean_parameters(tmp_path / "run" / "checkpoints")).all()


@pytest.mark.parametrize(
    ("graph", "gpus", "degree"), [("base-3", 6, 1.5), ("ring", 4, 2), ("complete", 4, 3)]
)
def test_epoch_evaluator_record_matches_manual_computation(
    graph: str, gpus: int, degree: float
) -> None:
    config = TrainConfig(gpus=gpus, graph=graph, max_train=240, batch=8)
    run = Run("decentral.train", config)
    setup = build_training_setup(config)
    observer, steps = EpochEvaluator(setup, run), setup.steps_per_epoch
    num_parameters = observer.mean_model.layout.num_parameters
    x_NP = np.zeros((gpus, num_parameters), np.float32)
    x_NP[0, 0] = gpus  # the mean is 1
    reports = [
        ReplicaEpochReport(
            rank, float(rank), rank / 10 if rank else None, 50.0, 2.0 * rank, 1.0 + rank
        )
        for rank in range(gpus)
    ]
    record = observer.log_epoch(0, reports, x_NP, np.ones((gpus, 2), np.float32))
    assert (record["epoch"], record["step"], record["lr"]) == (1, steps, setup.get_lr(steps - 1))
    assert record["local_accuracy"] == pytest.approx(gpus / 20)  # rank 0 was not evaluated
    assert (record["local_accuracy_min"], record["local_accuracy_max"]) == (0.1, (gpus - 1) / 10)
    assert record["sent_bytes_per_step"] == pytest.approx(50 / steps)
    assert (record["waited_s"], record["seconds"]) == (gpus - 1, gpus)
    assert record["neighbours"] == degree
    assert record["disagreement"] == pytest.approx(((gpus - 1) ** 2 + (gpus - 1)) / gpus)
    assert record["gini"] == 0
    assert record["train_loss"] == pytest.approx((gpus - 1) / 2)
    assert run.records == [record]
