"""Device selection, notes and the result of `decentral train`."""

import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.decentral.training import run as train
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.setup import build_training_setup


@pytest.fixture
def two_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(train, "resolve_device", lambda name: "cuda" if name != "cpu" else "cpu")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)


def catch_device_error(config: TrainConfig) -> tuple[str, str | None]:
    with pytest.raises(UserError) as raised:
        train.choose_device(config)
    return str(raised.value), raised.value.hint


@pytest.mark.usefixtures("two_gpus")
def test_choose_device_uses_gpus_only_if_each_replica_has_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert train.choose_device(TrainConfig(gpus=2)) == "cuda"
    assert train.choose_device(TrainConfig(gpus=8, device="cpu")) == "cpu"
    assert train.choose_device(TrainConfig(gpus=8, engine="simulate")) == "cuda"
    assert train.choose_device(TrainConfig(gpus=3)) == "cpu"
    message, hint = catch_device_error(TrainConfig(gpus=3, device="cuda"))
    assert "--gpus 3" in message
    assert hint == "use --gpus 2, or --device cpu for CPU processes"
    monkeypatch.setattr(train, "resolve_device", lambda name: name)
    message, _ = catch_device_error(TrainConfig(gpus=1, device="cuda:1"))
    assert "--device cuda:1" in message


@pytest.mark.usefixtures("two_gpus")
def test_choose_device_names_missing_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: False)
    assert train.choose_device(TrainConfig(gpus=2)) == "cpu"
    assert train.choose_device(TrainConfig(gpus=2, engine="simulate")) == "cuda"
    message, hint = catch_device_error(TrainConfig(gpus=2, device="cuda"))
    assert "NCCL" in message
    assert "--engine simulate" in hint


@pytest.mark.usefixtures("two_gpus")
def test_choose_device_rejects_on_failure_continue_on_gpus() -> None:
    message, hint = catch_device_error(TrainConfig(gpus=2, on_failure="continue"))
    assert "--on-failure continue" in message
    assert hint == "use --on-failure stop, or --device cpu for CPU processes"
    on_cpu = TrainConfig(gpus=2, on_failure="continue", device="cpu")
    assert train.choose_device(on_cpu) == "cpu"
    assert train.choose_device(TrainConfig(gpus=3, on_failure="continue")) == "cpu"  # too few GPUs


@pytest.mark.usefixtures("two_gpus")
@pytest.mark.parametrize(
    ("world", "expected"),
    [
        (None, "; --gpus 2 would use the available GPUs"),
        (
            TorchrunWorld(rank=0, size=3, local_rank=0, local_size=3),
            "; --nproc-per-node 2 would use",
        ),
        (
            TorchrunWorld(rank=0, size=3, local_rank=0, local_size=2),
            "; another machine has fewer GPUs",
        ),
    ],
)
def test_train_warns_about_unused_gpus(
    world: TorchrunWorld | None, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(train, "torchrun_world", lambda: world)
    assert train._describe_unused_gpus(TrainConfig(gpus=3)).startswith(expected)
    assert not train._describe_unused_gpus(TrainConfig(gpus=3, device="cpu"))


def test_train_warns_if_only_some_replicas_are_evaluated() -> None:
    assert not list(train._generate_notes(TrainConfig(gpus=4, judged=4, engine="simulate"), "cpu"))
    (note,) = train._generate_notes(TrainConfig(gpus=4, judged=3, engine="simulate"), "cpu")
    assert "3 evenly spaced replicas of 4" in note


def test_train_result_contains_last_epoch_metrics_and_protocol() -> None:
    config = TrainConfig(gpus=2, max_train_samples=40, batch_size=8, graph="ring")
    run = Run("decentral.train", config)
    run.records = [{"epoch": 1, "accuracy": 0.2}, {"epoch": 2, "accuracy": 0.4, "gini": 0.1}]
    result = train.build_result(build_training_setup(config), run, "failed")
    assert {name: metric.value for name, metric in result.metrics.items()} == {
        "accuracy": 0.4,
        "gini": 0.1,
    }
    assert result.status == "failed"
    assert result.protocol["graphs"] == [{"epoch": 1, "graph": "ring"}]
    assert result.protocol["steps_per_epoch"] == 2
    assert result.protocol["train_examples"] == 40
