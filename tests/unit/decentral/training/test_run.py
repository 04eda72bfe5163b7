"""Device selection, notes and the result of `decentral train`."""

import pytest
import torch
from fake_gpus import mock_gpus

import mlscale
from mlscale.core.distributed.launch import MISSING_NCCL
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.decentral.training import run as train
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.devices import place_replicas
from mlscale.decentral.training.setup import build_training_setup


@pytest.fixture
def two_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_gpus(monkeypatch, 2)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)


SHORTAGE = "8 processes need a GPU each, but this machine has 2"
ROUNDS = {"algorithm": "local", "round_seconds": 1.0}


@pytest.mark.usefixtures("two_gpus")
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"gpus": 2}, ("processes", "cuda", "there are enough GPUs")),
        ({}, ("simulate", "cuda", SHORTAGE)),
        ({"device": "cuda"}, ("simulate", "cuda", SHORTAGE)),
        ({"device": "cpu"}, ("processes", "cpu", "")),
        ({"engine": "processes"}, ("processes", "cpu", "")),
        ({"engine": "processes", "gpus": 2}, ("processes", "cuda", "")),
        ({"engine": "simulate", "gpus": 2}, ("simulate", "cuda", "")),
        ({"engine": "simulate", "device": "cpu"}, ("simulate", "cpu", "")),
    ],
)
def test_place_replicas_prefers_a_gpu_each_and_then_one_gpu(settings, expected) -> None:
    assert place_replicas(TrainConfig(**settings)) == expected


@pytest.mark.usefixtures("two_gpus")
@pytest.mark.parametrize(
    ("settings", "option"),
    [({"on_failure": "continue"}, "--on-failure continue"), (ROUNDS, "--round-seconds")],
)
def test_place_replicas_uses_the_cpu_for_options_that_need_processes(settings, option) -> None:
    reason = f"{SHORTAGE}, and the simulation does not support {option}"
    assert place_replicas(TrainConfig(**settings)) == ("processes", "cpu", reason)


@pytest.mark.usefixtures("two_gpus")
@pytest.mark.parametrize(
    ("settings", "message", "hint"),
    [
        ({"engine": "processes", "device": "cuda"}, SHORTAGE, "use --gpus 2"),
        ({**ROUNDS, "device": "cuda"}, SHORTAGE, "use --gpus 2"),
        ({"engine": "processes", "device": "cuda:1", "gpus": 1}, "--device cuda:1", "VISIBLE"),
        ({"gpus": 2, "on_failure": "continue"}, "--on-failure continue", "--device cpu"),
    ],
)
def test_place_replicas_rejects_gpus_that_cannot_be_used(settings, message, hint) -> None:
    with pytest.raises(UserError, match=message) as caught:
        place_replicas(TrainConfig(**settings))
    assert hint in caught.value.hint


@pytest.mark.usefixtures("two_gpus")
def test_place_replicas_simulates_without_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: False)
    assert place_replicas(TrainConfig(gpus=2)) == ("simulate", "cuda", MISSING_NCCL)
    assert place_replicas(TrainConfig(gpus=2, engine="processes")).device == "cpu"
    with pytest.raises(UserError, match="NCCL") as caught:
        place_replicas(TrainConfig(gpus=2, engine="processes", device="cuda"))
    assert "--engine simulate" in caught.value.hint


@pytest.mark.parametrize("has_mps", [False, True])
def test_place_replicas_starts_cpu_processes_without_cuda(has_mps, monkeypatch) -> None:
    mock_gpus(monkeypatch, 0)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: has_mps)
    assert place_replicas(TrainConfig()) == ("processes", "cpu", "")
    assert place_replicas(TrainConfig(engine="simulate")).device == ("mps" if has_mps else "cpu")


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


def test_train_result_contains_final_metrics_and_protocol() -> None:
    config = TrainConfig(gpus=2, max_train_samples=40, batch_size=8, graph="ring")
    run = Run("decentral.train", config)
    run.records = [
        {"epoch": 1, "accuracy": 0.2, "sent_bytes_per_step": 6.0},
        {"epoch": 2, "accuracy": 0.4, "gini": 0.1, "sent_bytes_per_step": 0.0},
    ]
    result = train.build_result(build_training_setup(config), run, "failed")
    assert {name: metric.value for name, metric in result.metrics.items()} == {
        "accuracy": 0.4,
        "gini": 0.1,
        "sent_bytes_per_step": 3.0,
    }
    assert result.status == "failed"
    assert result.protocol["graphs"] == [{"epoch": 1, "graph": "ring"}]
    assert result.protocol["steps_per_epoch"] == 2
    assert result.protocol["train_examples"] == 40


def test_traffic_metric_covers_rounds_that_end_before_the_last_epoch(tmp_path):
    # Each epoch has two steps, so the only round ends in the second of three epochs.
    options = {"gpus": 2, "max_train_samples": 64, "epochs": 3, "engine": "simulate"}
    result = mlscale.run(
        "decentral.train", algorithm="diloco", inner_steps=4, out=tmp_path / "run", **options
    )
    model_bytes = sum(param.nbytes for param in mlscale.load_model(result.path).parameters())
    assert result.tables["epochs"][-1]["sent_bytes_per_step"] == 0
    # Between two replicas, an all-reduce sends the model's size.
    assert result.metrics["sent_bytes_per_step"].value == pytest.approx(model_bytes / 6)
