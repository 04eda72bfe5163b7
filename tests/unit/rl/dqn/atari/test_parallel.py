"""Learning from many emulators at once: seeds, resuming, and the network's view of the screen."""

import dataclasses
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from mlscale.core.checkpoints import checkpoint_steps, load_checkpoint
from mlscale.core.errors import UserError
from mlscale.core.runs import open_run
from mlscale.rl.dqn.atari.config import AtariTrainConfig, LatentMbeConfig
from mlscale.rl.dqn.atari.networks import make_network
from mlscale.rl.dqn.atari.presets import parallel, usual_preset
from mlscale.rl.dqn.atari.train import run as train


def config(agent: str = "dqn", **changes: Any) -> AtariTrainConfig:
    base = parallel()
    settings: dict[str, Any] = {
        "agent": agent,
        "game": "breakout",
        "frames": 4_096,
        "lanes": 4,
        "rollout": dataclasses.replace(base.rollout, batch=64),
        "explore": dataclasses.replace(base.explore, linear_steps=1_000),
        "mbe": LatentMbeConfig(window=60, fit_from_steps=100),
        "checkpoint_every_frames": 2_048,
    }
    return dataclasses.replace(base, **(settings | changes))


def trained(path: Path, configuration: AtariTrainConfig) -> tuple[Any, Any, list[Any]]:
    run = open_run("atari.train", configuration, out=path)
    train(configuration, run)
    run._close_log()
    tensors, state = load_checkpoint(path / "checkpoints", configuration.steps)
    return tensors, state, run.records


def assert_same(one: tuple[Any, Any, list[Any]], other: tuple[Any, Any, list[Any]]) -> None:
    assert one[1:] == other[1:]
    assert one[0].keys() == other[0].keys()
    for name, tensor in one[0].items():
        assert np.array_equal(tensor.numpy(), other[0][name].numpy()), name


@pytest.mark.parametrize("agent", [pytest.param("dqn", marks=pytest.mark.slow), "dqn_mbe"])
def test_a_resumed_training_equals_an_unbroken_one(agent: str, tmp_path: Path) -> None:
    unbroken = trained(tmp_path / "unbroken", config(agent))
    assert checkpoint_steps(tmp_path / "unbroken" / "checkpoints") == [512, 1_024]
    shutil.copytree(tmp_path / "unbroken", tmp_path / "killed")
    shutil.rmtree(tmp_path / "killed" / "checkpoints" / "1024")
    assert_same(trained(tmp_path / "killed", config(agent)), unbroken)
    assert len(unbroken[2]) > 2  # episodes


@pytest.mark.slow
def test_seeds_decide_everything(tmp_path: Path) -> None:
    first, again, other = (
        trained(tmp_path / str(number), config("dqn_mbe", frames=2_048, seed=seed))
        for number, seed in enumerate((3, 3, 4))
    )
    assert_same(first, again)
    assert not np.array_equal(first[0]["stacks"].numpy(), other[0]["stacks"].numpy())


def test_a_compact_network_sees_large_and_small_frames_alike() -> None:
    network = make_network("compact", 18, seed=1)
    network.background.fill_(30.0)  # type: ignore[operator, union-attr]
    small = torch.randint(0, 256, (3, 4, 42, 42), dtype=torch.uint8)
    large = small.repeat_interleave(2, dim=2).repeat_interleave(2, dim=3)
    assert torch.allclose(network(small), network(large), atol=1e-5)
    assert not torch.allclose(network(small), network(small.flip(3)), atol=1e-3)


def test_the_still_picture_is_not_seen() -> None:
    network = make_network("compact", 18, seed=1)
    still = torch.randint(0, 256, (42, 42), dtype=torch.uint8)
    network.background.copy_(still)  # type: ignore[operator, union-attr]
    shown = network.scaled(still.expand(1, 4, 42, 42), torch.float32)
    assert shown.abs().max() < 1e-6


def test_the_agent_that_needs_a_replay_says_so(tmp_path: Path) -> None:
    run = open_run("atari.train", config("dqn_rnd"), out=tmp_path / "run")
    with pytest.raises(UserError, match="replay") as error:
        train(config("dqn_rnd"), run)
    assert error.value.hint is not None
    assert "--learner replay" in error.value.hint


@pytest.mark.parametrize(
    ("given", "preset"),
    [
        ({}, "parallel"),
        ({"lanes": 8}, "parallel"),
        ({"learner": "replay"}, "atari100k"),
        ({"agent": "dqn_rnd"}, "atari100k"),
        ({"learn": {"n_step": 3}}, "atari100k"),  # also the settings of runs stored by 0.1
        ({"learn": {"n_step": 3}, "learner": "parallel"}, "parallel"),
    ],
)
def test_settings_begin_from_those_of_their_learner(given: dict[str, Any], preset: str) -> None:
    assert usual_preset(given) == preset
