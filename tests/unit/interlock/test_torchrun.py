"""Pipeline training under torchrun: option checks, device choice and shared split points."""

import contextlib
import dataclasses
from types import SimpleNamespace

import pytest
import torch
from fake_gpus import mock_gpus

from mlscale.core.errors import UserError
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.interlock.config import TrainConfig, make_tiny_config
from mlscale.interlock.training.setup import build_pipeline_setup
from mlscale.interlock.training.torchrun import (
    broadcast_pipeline,
    check_stage_device,
    check_torchrun_config,
    join_stage_process_group,
)
from mlscale.supervised.distributed import training

WORLD = TorchrunWorld(rank=3, size=4, local_rank=1, local_size=2)


def test_interlock_rejects_options_that_conflict_with_torchrun() -> None:
    check_torchrun_config(TrainConfig(stages=4), WORLD)
    with pytest.raises(UserError, match=r"--stages 5 .* 4"):
        check_torchrun_config(TrainConfig(stages=5), WORLD)
    with pytest.raises(UserError, match="--engine one"):
        check_torchrun_config(TrainConfig(stages=4, engine="one"), WORLD)
    with pytest.raises(UserError, match="another rank trains on the CPU"):
        check_stage_device(TrainConfig(device="cuda"), "cpu")


@pytest.mark.parametrize(("num_gpus", "expected"), [(0, "cpu"), (1, "cpu"), (2, "cuda:1")])
def test_stage_uses_gpu_only_if_every_local_rank_has_one(
    num_gpus: int, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mock_gpus(monkeypatch, num_gpus)
    monkeypatch.setattr(torch.cuda, "set_device", lambda number: None)
    monkeypatch.setattr(training, "join_world", lambda *_, choose_device, **__: choose_device())
    assert join_stage_process_group(TrainConfig(stages=4), WORLD) == expected


def test_all_stages_use_split_points_and_start_step_of_rank_0() -> None:
    config = dataclasses.replace(make_tiny_config(), balance="time")
    first, sent = build_pipeline_setup(config, (1, 2, 4)), []
    session = SimpleNamespace(
        broadcast=lambda value: sent.append(value) or sent[0],
        all_gather=lambda value: [value],
        check_inputs=lambda digests: None,
        heartbeat=contextlib.nullcontext,
    )
    assert broadcast_pipeline((first, 3), config, session) == (first, 3)
    pipeline, steps = broadcast_pipeline(None, config, session)
    assert (pipeline.split_points, steps) == ((1, 2, 4), 3)
