"""Validation of pipeline options before training starts."""

import dataclasses
from typing import Any

import pytest
import torch
from fake_gpus import mock_gpus

from mlscale.core.errors import UserError
from mlscale.interlock.config import TrainConfig, make_tiny_config
from mlscale.interlock.training.devices import place_stages
from mlscale.interlock.training.setup import build_pipeline_setup


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"stages": 9}, "too few for 9 stages"),
        ({"stages": 1}, "--stages must be at least 2"),
        ({"strategy": "7-wise"}, "7-wise training requires at least 7 stages, got 4"),
        ({"strategy": "sideways"}, "unknown strategy 'sideways'"),
        ({"final_strategy": "5-wise"}, "5-wise training requires at least 5 stages"),
        ({"batch_size": 30, "micro_batches": 4}, "--batch-size 30 is not divisible"),
        ({"strategy": "1f1b"}, "1f1b requires at least as many micro-batches"),
        ({"strategy": "gpipe", "engine": "one"}, "gpipe does not support"),
        ({"split_points": (1, 2)}, "--split-points requires 3 values for 4 stages"),
        ({"split_points": (1, 2, 8)}, "--split-points 1,2,8 is invalid"),
        ({"task": "text-lstm"}, "cannot split ByteLSTM"),
        ({"batch_size": 500}, "fewer than the batch size"),
    ],
)
def test_pipeline_setup_rejects_invalid_options(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        build_pipeline_setup(dataclasses.replace(make_tiny_config(), **settings))


def test_pipeline_split_points_and_initial_weights_are_deterministic() -> None:
    first, second = (build_pipeline_setup(TrainConfig(max_train_samples=100)) for _ in range(2))
    assert first.split_points == second.split_points
    weights = [
        next(pipeline.build_network()[0].parameters()).sum().item() for pipeline in (first, second)
    ]
    assert weights[0] == weights[1]


@pytest.mark.parametrize(
    ("settings", "num_gpus", "devices", "uses_nccl"),
    [
        ({}, 4, "cuda:0 cuda:1 cuda:2 cuda:3", True),
        ({}, 2, "cuda:0 cuda:0 cuda:1 cuda:1", False),
        ({}, 1, "cuda:0 cuda:0 cuda:0 cuda:0", False),
        ({"strategy": "gpipe"}, 2, "cpu cpu cpu cpu", False),
        ({"device": "cuda"}, 2, "cuda:0 cuda:0 cuda:1 cuda:1", False),
        ({"device": "cuda:1"}, 4, "cuda:1 cuda:1 cuda:1 cuda:1", False),
        ({"engine": "one"}, 2, "cuda:0 cuda:0 cuda:0 cuda:0", False),
    ],
)
def test_place_stages_assigns_devices(settings, num_gpus, devices, uses_nccl, monkeypatch) -> None:
    mock_gpus(monkeypatch, num_gpus)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    placement = place_stages(TrainConfig(**settings))
    assert (placement.devices, placement.uses_nccl) == (tuple(devices.split()), uses_nccl)
    assert bool(placement.note) == (not uses_nccl and "engine" not in settings)


def test_place_stages_uses_host_memory_without_nccl(monkeypatch) -> None:
    mock_gpus(monkeypatch, 2)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: False)
    placement = place_stages(TrainConfig(stages=2))
    assert (placement.devices, placement.uses_nccl) == (("cuda:0", "cuda:1"), False)
    assert "NCCL" in placement.note
    assert place_stages(TrainConfig(stages=2, strategy="gpipe")).devices == ("cpu", "cpu")


def test_place_stages_uses_mps_only_on_request(monkeypatch) -> None:
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    mock_gpus(monkeypatch, 0)
    placement = place_stages(TrainConfig(stages=2))
    assert placement.devices == ("cpu", "cpu")
    assert "--device mps" in placement.note
    for settings in ({"engine": "one"}, {"device": "mps"}):
        assert place_stages(TrainConfig(stages=2, **settings)).devices == ("mps", "mps")


def test_place_stages_rejects_missing_gpus(monkeypatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(UserError, match="no CUDA device"):
        place_stages(TrainConfig(device="cuda"))
    mock_gpus(monkeypatch, 1)
    with pytest.raises(UserError, match="one CUDA device per stage"):
        place_stages(TrainConfig(device="cuda", strategy="gpipe"))
