"""The mean model, averaging of checkpoints, and per-epoch records."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from mlscale.core.runs.checkpoints import save_checkpoint
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.core.seeding import make_rng
from mlscale.decentral.training import mean_model
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.epochs import ReplicaEpochReport
from mlscale.decentral.training.mean_model import CheckpointStates
from mlscale.decentral.training.observer import EpochEvaluator
from mlscale.decentral.training.run import run as train
from mlscale.decentral.training.setup import build_training_setup


def save_states(directory: Path, x_NP: torch.Tensor) -> CheckpointStates:
    directories = [
        save_checkpoint(directory / f"rank-{rank}", 1, {"x": x_P}, {})
        for rank, x_P in enumerate(x_NP)
    ]
    return CheckpointStates(directories, len(x_NP))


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


def test_mean_model_averages_in_chunks_and_recomputes_batch_norm_statistics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mean_model, "BATCH_NORM_CALIBRATION_BATCH_SIZE", 100)
    monkeypatch.setattr(mean_model, "CHUNK_ELEMENTS", 600)
    monkeypatch.setattr(mean_model, "MIN_CHUNK_WIDTH", 1)
    config = TrainConfig(gpus=2, max_train_samples=300, seed=1)
    setup, model = build_training_setup(config), BatchNormModel()
    observer = EpochEvaluator(setup, Run("decentral.train", config), model)
    x_NP = torch.randn(2, observer.mean_model.layout.num_parameters)
    distance = observer.run_with_progress(0, observer.mean_model.load(save_states(tmp_path, x_NP)))
    assert distance == pytest.approx(float((x_NP[0] - x_NP[1]).square().sum() / 4))
    torch.testing.assert_close(nn.utils.parameters_to_vector(model.parameters()), x_NP.mean(dim=0))
    list(observer.mean_model.recompute_statistics())
    x_N, _ = setup.task.train.take(make_rng(1, "statistics").permutation(300))
    batches = model.first(x_N.flatten(1)).split(100)
    expected = torch.stack([batch.mean(dim=0) for batch in batches]).mean(dim=0)
    assert torch.allclose(model.norm.running_mean, expected, atol=1e-4)
    expected = torch.stack([batch.var(dim=0) for batch in batches]).mean(dim=0)
    assert torch.allclose(model.norm.running_var, expected, rtol=1e-4)
    assert model.norm.momentum == 0.1


def test_final_model_uses_only_replicas_that_finished(tmp_path: Path) -> None:
    config = TrainConfig(gpus=3, epochs=3, max_train_samples=64)
    for rank, (epoch, value) in enumerate([(3, 1.0), (3, 4.0), (2, 100.0)]):
        directory = tmp_path / "checkpoints" / f"rank-{rank}"
        save_checkpoint(directory, epoch, {"x": torch.full((5,), value)}, {})
    run = Run("decentral.train", config, tmp_path)
    model = EpochEvaluator(build_training_setup(config), run, nn.Linear(4, 1)).get_final_model()
    assert nn.utils.parameters_to_vector(model.parameters()).tolist() == [2.5] * 5


def test_run_resumed_after_last_epoch_exports_trained_model(tmp_path: Path) -> None:
    config = TrainConfig(gpus=2, epochs=1, max_train_samples=64, engine="simulate")

    def trained() -> bytes:
        run = open_run("decentral.train", config, out=tmp_path / "run")
        run.finish(train(config, run))
        return (tmp_path / "run" / "model.safetensors").read_bytes()

    first = trained()
    (tmp_path / "run" / "model.safetensors").unlink()
    assert trained() == first


@pytest.mark.parametrize(
    ("graph", "gpus", "degree"), [("base-3", 6, 1.5), ("ring", 4, 2), ("complete", 4, 3)]
)
def test_epoch_evaluator_record_matches_manual_computation(
    graph: str, gpus: int, degree: float, tmp_path: Path
) -> None:
    config = TrainConfig(gpus=gpus, graph=graph, max_train_samples=240, batch_size=8)
    run = Run("decentral.train", config)
    setup = build_training_setup(config)
    observer, steps = EpochEvaluator(setup, run, setup.task.make_model(0)), setup.steps_per_epoch
    num_parameters = observer.mean_model.layout.num_parameters
    x_NP = torch.zeros(gpus, num_parameters)
    x_NP[0, 0] = gpus  # the mean is 1
    reports = [
        ReplicaEpochReport(
            rank, float(rank), rank / 10 if rank else None, 50.0, 2.0 * rank, 1.0 + rank
        )
        for rank in range(gpus)
    ]
    record = observer.log_epoch(
        0, reports, save_states(tmp_path, x_NP), np.ones((gpus, 2), np.float32)
    )
    assert (record["epoch"], record["step"], record["lr"]) == (1, steps, setup.get_lr(steps - 1))
    assert record["local_accuracy"] == pytest.approx(gpus / 20)  # rank 0 was not evaluated
    assert (record["local_accuracy_min"], record["local_accuracy_max"]) == (0.1, (gpus - 1) / 10)
    assert record["sent_bytes_per_step"] == pytest.approx(50 / steps)
    assert (record["waited_s"], record["seconds"]) == (gpus - 1, gpus)
    assert record["neighbors"] == degree
    assert record["disagreement"] == pytest.approx(((gpus - 1) ** 2 + (gpus - 1)) / gpus)
    assert record["gini"] == 0
    assert record["train_loss"] == pytest.approx((gpus - 1) / 2)
    assert run.records == [record]
