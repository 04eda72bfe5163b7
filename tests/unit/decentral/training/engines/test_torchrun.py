"""Training under torchrun: settings that it decides, and how the end of a rank is explained."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import pytest
import torch
import torch.distributed as dist

from mlscale.core.checkpoints import load_checkpoint
from mlscale.core.distributed import Session, collectives
from mlscale.core.distributed.training import choose_rank_device
from mlscale.core.errors import UserError
from mlscale.core.runs import Run
from mlscale.core.torchrun import World
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.engines import torchrun
from mlscale.decentral.training.engines.torchrun import check_torchrun_config
from mlscale.decentral.training.observer import EpochEvaluator, ReplicaEpochReport
from mlscale.decentral.training.replica import FinishedEpoch
from mlscale.decentral.training.setup import build_training_setup

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

WORLD = World(rank=1, size=4, local_rank=1, local_size=2)
ALONE = World(rank=0, size=1, local_rank=0, local_size=1)


@pytest.mark.parametrize(
    ("config", "message", "hint"),
    [
        (
            TrainConfig(gpus=8),
            "--gpus 8 is not the 4 processes that torchrun has started",
            "leave --gpus out: each process is a replica",
        ),
        (
            TrainConfig(gpus=4, engine="simulate"),
            "a simulation is one process",
            "leave torchrun or --engine simulate out",
        ),
        (
            TrainConfig(gpus=4, on_failure="continue"),
            "torchrun ends all processes when one is gone, so none can continue",
            "leave --on-failure out, and give --out DIR for a restart to resume from",
        ),
    ],
)
def test_settings_that_torchrun_decides(config: TrainConfig, message: str, hint: str) -> None:
    with pytest.raises(UserError) as caught:
        check_torchrun_config(config, WORLD)
    assert (caught.value.message, caught.value.hint) == (message, hint)
    check_torchrun_config(TrainConfig(gpus=4), WORLD)


def test_fewer_gpus_than_processes_are_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    assert choose_rank_device("auto", WORLD) == "cpu"
    with pytest.raises(UserError, match="2 processes on a machine of 1 GPUs"):
        choose_rank_device("cuda", WORLD)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "set_device", lambda number: None)
    assert choose_rank_device("auto", WORLD) == "cuda:1"


@pytest.fixture
def store() -> Iterator[Any]:
    """Make a group of this process alone; return what its ranks share."""
    made = dist.HashStore()
    dist.init_process_group("gloo", store=made, rank=0, world_size=1)
    yield made
    dist.destroy_process_group()


def run_in(folder: Path, num_epochs: int, num_logged: int = 0) -> Run:
    """Return a run that has logged some epochs."""
    folder.mkdir(exist_ok=True)
    config = TrainConfig(
        gpus=1, graph="complete", epochs=num_epochs, max_train=32, schedule="constant"
    )
    run = Run("decentral.train", config, folder)
    run.records = [{"epoch": epoch + 1} for epoch in range(num_logged)]
    return run


def trained(run: Run, store: Any) -> torch.Tensor:
    """Train and return the parameters of the last checkpoint."""
    setup = build_training_setup(run.config)  # type: ignore[arg-type]
    torchrun.train_torchrun_replica(
        setup, run, EpochEvaluator(setup, run), session=Session(store, ALONE, 60)
    )
    assert run.path is not None
    return load_checkpoint(run.path / "checkpoints" / "rank-0", setup.config.epochs)[0]["x"]


def test_a_resumed_training_ends_as_an_unbroken_one(tmp_path: Path, store: Any) -> None:
    whole = run_in(tmp_path / "whole", 3)
    expected_P = trained(whole, store)
    trained(run_in(tmp_path / "stopped", 2), store)
    resumed = run_in(tmp_path / "stopped", 3, num_logged=3)  # the third was logged and not kept
    assert torch.equal(trained(resumed, store), expected_P)
    assert [record["epoch"] for record in resumed.records] == [1, 2, 3]
    assert resumed.records[2]["accuracy"] == whole.records[2]["accuracy"]


def test_a_replica_that_was_not_judged_has_no_accuracy(monkeypatch: pytest.MonkeyPatch) -> None:
    def gathered(values: torch.Tensor, world: World) -> list[torch.Tensor]:
        other = values.clone()
        if len(values) == 6:
            other[2] = math.nan
        return [values, other]

    taken: list[Any] = []
    observer: Any = type("Observed", (), {"take": lambda self, *given: taken.extend(given)})()
    monkeypatch.setattr(torchrun, "gather_tensors", gathered)
    monkeypatch.setattr(collectives, "gather_tensors", gathered)
    report = ReplicaEpochReport(0, 1.5, 0.5, 8.0, 0.25, 2.0)
    finished = FinishedEpoch(3, report, torch.ones(2))
    torchrun._gather_and_log_epoch(finished, torch.zeros(4), observer, World(0, 2, 0, 2))
    epoch, reports, x_NP, norms_NK = taken
    assert (epoch, x_NP.shape, norms_NK.shape) == (3, (2, 4), (2, 2))
    assert reports == [report, ReplicaEpochReport(1, 1.5, None, 8.0, 0.25, 2.0)]
