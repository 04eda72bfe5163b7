"""Decentralized training under torchrun: option checks, device choice and resuming."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import torch
import torch.distributed as dist
from platforms import make_store

from mlscale.core.distributed.session import RankSession
from mlscale.core.errors import UserError
from mlscale.core.runs.checkpoints import load_checkpoint
from mlscale.core.runs.run import Run
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.engines import torchrun
from mlscale.decentral.training.engines.torchrun import check_torchrun_config
from mlscale.decentral.training.observer import EpochEvaluator
from mlscale.decentral.training.setup import build_training_setup
from mlscale.supervised.distributed.collectives import gather_reports

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

WORLD = TorchrunWorld(rank=1, size=4, local_rank=1, local_size=2)
SINGLE_RANK_WORLD = TorchrunWorld(rank=0, size=1, local_rank=0, local_size=1)


@pytest.mark.parametrize(
    ("config", "message", "hint"),
    [
        (TrainConfig(gpus=8), "--gpus 8", "omit --gpus"),
        (TrainConfig(gpus=4, engine="simulate"), "--engine simulate", "without torchrun"),
        (TrainConfig(gpus=4, on_failure="continue"), "--on-failure continue", "--out DIR"),
    ],
)
def test_decentral_rejects_options_that_conflict_with_torchrun(
    config: TrainConfig, message: str, hint: str
) -> None:
    with pytest.raises(UserError) as caught:
        check_torchrun_config(config, WORLD)
    assert message in caught.value.message
    assert hint in str(caught.value.hint)
    check_torchrun_config(TrainConfig(gpus=4), WORLD)


@pytest.fixture
def store() -> Iterator[Any]:
    """Initialize a single-rank process group, and yield its store."""
    hash_store = make_store()
    dist.init_process_group("gloo", store=hash_store, rank=0, world_size=1)
    yield hash_store
    dist.destroy_process_group()


def make_run(directory: Path, num_epochs: int, num_logged: int = 0) -> Run:
    """Return a run that has logged `num_logged` epochs."""
    directory.mkdir(exist_ok=True)
    config = TrainConfig(
        gpus=1, graph="complete", epochs=num_epochs, max_train_samples=32, schedule="constant"
    )
    run = Run("decentral.train", config, directory)
    run.records = [{"epoch": epoch + 1} for epoch in range(num_logged)]
    return run


def train_and_load_parameters(run: Run, store: Any) -> torch.Tensor:
    """Train and return the parameters of the last checkpoint."""
    setup = build_training_setup(run.config)  # type: ignore[arg-type]
    torchrun.train_torchrun_replica(
        setup,
        run,
        EpochEvaluator(setup, run, setup.task.make_model(0)),
        session=RankSession(store, SINGLE_RANK_WORLD, 60),
    )
    assert run.path is not None
    return load_checkpoint(run.path / "checkpoints" / "rank-0", setup.config.epochs)[0]["x"]


def test_torchrun_replica_resumes_exactly(tmp_path: Path, store: Any) -> None:
    uninterrupted = make_run(tmp_path / "reference", 3)
    expected_P = train_and_load_parameters(uninterrupted, store)
    train_and_load_parameters(make_run(tmp_path / "stopped", 2), store)
    resumed = make_run(tmp_path / "stopped", 3, num_logged=3)  # epoch 3 was logged but not saved
    assert torch.equal(train_and_load_parameters(resumed, store), expected_P)
    assert [record["epoch"] for record in resumed.records] == [1, 2, 3]
    assert resumed.records[2]["accuracy"] == uninterrupted.records[2]["accuracy"]


@pytest.mark.usefixtures("store")
def test_gather_reports_keeps_missing_values() -> None:
    report = {"loss": 1.5, "score": None}
    assert gather_reports(report, SINGLE_RANK_WORLD) == [report]
