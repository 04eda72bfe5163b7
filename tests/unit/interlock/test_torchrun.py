"""Stages in processes of torchrun: settings that it decides, and where all begin."""

import dataclasses
from types import SimpleNamespace

import pytest
import torch

from mlscale.core.distributed.training import choose_rank_device
from mlscale.core.errors import UserError
from mlscale.core.torchrun import World
from mlscale.interlock.config import TrainConfig, make_tiny_config
from mlscale.interlock.training.learner import make_pipeline
from mlscale.interlock.training.torchrun import broadcast_pipeline, check_torchrun_config

WORLD = World(rank=3, size=4, local_rank=1, local_size=2)


def test_settings_that_torchrun_decides() -> None:
    check_torchrun_config(TrainConfig(stages=4), WORLD)
    with pytest.raises(UserError, match=r"--stages 5 .* 4"):
        check_torchrun_config(TrainConfig(stages=5), WORLD)
    with pytest.raises(UserError, match="--engine one"):
        check_torchrun_config(TrainConfig(stages=4, engine="one"), WORLD)


@pytest.mark.parametrize(("num_gpus", "expected"), [(0, "cpu"), (1, "cpu"), (2, "cuda:1")])
def test_each_stage_has_a_gpu_or_none_has(
    num_gpus: int, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: num_gpus > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_gpus)
    monkeypatch.setattr(torch.cuda, "set_device", lambda number: None)
    assert choose_rank_device("auto", WORLD) == expected


def test_all_cut_and_begin_where_rank_0_does() -> None:
    config = dataclasses.replace(make_tiny_config(), balance="time")
    first, sent = make_pipeline(config, (1, 2, 4)), []
    session = SimpleNamespace(
        broadcast=lambda value: sent.append(value) or sent[0], check_inputs=lambda digests: None
    )
    assert broadcast_pipeline((first, 3), config, session) == (first, 3)
    pipeline, epochs = broadcast_pipeline(None, config, session)
    assert (pipeline.split_points, epochs) == ((1, 2, 4), 3)
