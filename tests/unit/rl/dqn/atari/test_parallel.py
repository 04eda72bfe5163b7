"""Tests for the PQN learner on Atari: determinism, resumption and frame preprocessing."""

import dataclasses
import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from matrix import nightly

from mlscale.core.errors import UserError
from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint
from mlscale.core.runs.opening import open_run
from mlscale.rl.dqn.atari.config import AtariTrainConfig, LatentMbeConfig
from mlscale.rl.dqn.atari.networks import SampleNorm, make_atari_q_network
from mlscale.rl.dqn.atari.presets import choose_default_preset, make_parallel_preset
from mlscale.rl.dqn.atari.train import run as train
from mlscale.rl.dqn.atari.trained import make_agent_from_runs
from mlscale.rl.dqn.learning.rollouts import PqnLearner


def make_config(agent: str = "dqn", **changes: Any) -> AtariTrainConfig:
    base = make_parallel_preset()
    settings: dict[str, Any] = {
        "agent": agent,
        "game": "breakout",
        "frames": 4_096,
        "num_envs": 4,
        "rollout": dataclasses.replace(base.rollout, batch_size=64),
        "explore": dataclasses.replace(base.explore, linear_steps=1_000),
        "mbe": LatentMbeConfig(window=60, fit_from_steps=100),
        "checkpoint_every_frames": 2_048,
    }
    return dataclasses.replace(base, **(settings | changes))


def train_and_load_checkpoint(
    path: Path, configuration: AtariTrainConfig
) -> tuple[Any, Any, list[Any]]:
    run = open_run("atari.train", configuration, out=path)
    train(configuration, run)
    run._close_log()
    tensors, state = load_checkpoint(path / "checkpoints", configuration.steps)
    return tensors, state, run.records


def assert_runs_equal(
    first: tuple[Any, Any, list[Any]], second: tuple[Any, Any, list[Any]]
) -> None:
    assert first[1:] == second[1:]
    assert first[0].keys() == second[0].keys()
    for name, tensor in first[0].items():
        assert np.array_equal(tensor.numpy(), second[0][name].numpy()), name


@pytest.mark.slow
@pytest.mark.parametrize("agent", [nightly("dqn"), "dqn_mbe"])
def test_pqn_resumed_run_equals_uninterrupted_run(agent: str, tmp_path: Path) -> None:
    unbroken = train_and_load_checkpoint(tmp_path / "unbroken", make_config(agent))
    assert list_checkpoint_steps(tmp_path / "unbroken" / "checkpoints") == [512, 1_024]
    shutil.copytree(tmp_path / "unbroken", tmp_path / "killed")
    shutil.rmtree(tmp_path / "killed" / "checkpoints" / "1024")
    assert_runs_equal(train_and_load_checkpoint(tmp_path / "killed", make_config(agent)), unbroken)
    assert len(unbroken[2]) > 2  # episodes


@pytest.mark.nightly
@pytest.mark.slow
def test_pqn_training_is_deterministic_given_seed(tmp_path: Path) -> None:
    first, again, other = (
        train_and_load_checkpoint(
            tmp_path / str(number), make_config("dqn_mbe", frames=2_048, seed=seed)
        )
        for number, seed in enumerate((3, 3, 4))
    )
    assert_runs_equal(first, again)
    assert not np.array_equal(first[0]["stacks"].numpy(), other[0]["stacks"].numpy())


def record_rates(monkeypatch):
    """Return a list that receives the rate of each update, without RAdam's rectification."""
    monkeypatch.setattr("mlscale.rl.dqn.learning.rollouts.compute_radam_rectification", lambda _: 1)
    rates, update = [], PqnLearner._update
    monkeypatch.setattr(
        PqnLearner, "_update", lambda *args: rates.append(float(args[-1])) or update(*args)
    )
    return rates


def make_cooldown_config(frames, cooldown_steps):
    rollout = dataclasses.replace(make_config().rollout, epochs=1, cooldown_steps=cooldown_steps)
    return make_config(frames=frames, rollout=dataclasses.replace(rollout, batch_size=128))


@pytest.mark.nightly
@pytest.mark.slow
def test_cooldown_added_to_finished_run_equals_one_run(tmp_path, monkeypatch):
    rates = record_rates(monkeypatch)
    short = make_cooldown_config(frames=1_000, cooldown_steps=0)  # rounded up to two rollouts
    run = open_run("atari.train", short, out=tmp_path / "extended")
    train(short, run)
    run._close_log()
    config = make_cooldown_config(frames=2_048, cooldown_steps=262)
    extended = train_and_load_checkpoint(tmp_path / "extended", config)

    rates.clear()
    assert_runs_equal(extended, train_and_load_checkpoint(tmp_path / "whole", config))
    factors = [1 - 0.9 * 128 / 250, 0.1, 0.1 * 256 / 262, 0.1 * 128 / 262]
    assert rates == pytest.approx([5e-4 * factor for factor in factors])


@pytest.mark.slow
@pytest.mark.parametrize("records_phases", [True, nightly(False)])
def test_extended_run_records_the_learning_rates_that_it_used(
    records_phases, tmp_path, monkeypatch
):
    rates = record_rates(monkeypatch)
    protocols = []
    for frames in (1_024, 2_048, 2_048):
        config = make_cooldown_config(frames, cooldown_steps=0)
        run = open_run("atari.train", config, out=tmp_path / "run")
        protocols.append(run.finish(train(config, run))["protocol"])
        if frames == 1_024 and not records_phases:
            file = tmp_path / "run" / "checkpoints" / "256" / "state.json"
            state = json.loads(file.read_text())
            del state["lr_phases"]
            file.write_text(json.dumps(state))
    assert "lr_schedule" not in protocols[0]
    assert protocols[1] == protocols[2]
    phases = protocols[1]["lr_schedule"]
    assert [(phase["start_frames"], phase["end_frames"]) for phase in phases] == [
        (0, 1_024),
        (1_024, 2_048),
    ]
    assert [phase[key] for phase in phases for key in ("start_lr", "end_lr")] == rates
    assert rates[2] > rates[1]
    assert make_agent_from_runs([tmp_path / "run"]).weights["breakout"]["lr_restart_frames"] == [
        1_024
    ]


def test_cooldown_must_be_shorter_than_budget():
    with pytest.raises(UserError, match="must exceed the 1,000 frames of the learning rate"):
        make_cooldown_config(frames=1_000, cooldown_steps=250)


def test_compact_network_gives_same_values_for_84_and_42_pixel_frames() -> None:
    network = make_atari_q_network("compact", 18, seed=1)
    network.background.fill_(30.0)  # type: ignore[operator, union-attr]
    small = torch.randint(0, 256, (3, 4, 42, 42), dtype=torch.uint8)
    large = small.repeat_interleave(2, dim=2).repeat_interleave(2, dim=3)
    assert torch.allclose(network(small), network(large), atol=1e-5)
    assert not torch.allclose(network(small), network(small.flip(3)), atol=1e-3)


def test_sample_norm_equals_layer_norm() -> None:
    norm, reference = SampleNorm([3, 4, 5]), torch.nn.LayerNorm([3, 4, 5])
    reference.load_state_dict({"weight": torch.randn(3, 4, 5), "bias": torch.randn(3, 4, 5)})
    norm.load_state_dict(reference.state_dict())
    inputs = torch.randn(2, 3, 4, 5).contiguous(memory_format=torch.channels_last)
    torch.testing.assert_close(norm(inputs), reference(inputs))


def test_compact_network_subtracts_background() -> None:
    network = make_atari_q_network("compact", 18, seed=1)
    background = torch.randint(0, 256, (42, 42), dtype=torch.uint8)
    network.background.copy_(background)  # type: ignore[operator, union-attr]
    preprocessed = network.preprocess(background.expand(1, 4, 42, 42), torch.float32)
    assert preprocessed.abs().max() < 1e-6


def test_pqn_rejects_rnd_agent_and_suggests_replay_learner(tmp_path: Path) -> None:
    run = open_run("atari.train", make_config("dqn_rnd"), out=tmp_path / "run")
    with pytest.raises(UserError, match="replay") as error:
        train(make_config("dqn_rnd"), run)
    assert error.value.hint is not None
    assert "--learner replay" in error.value.hint


@pytest.mark.parametrize(
    ("given", "preset"),
    [
        ({}, "parallel"),
        ({"num_envs": 8}, "parallel"),
        ({"learner": "replay"}, "atari100k"),
        ({"agent": "dqn_rnd"}, "atari100k"),
        ({"learn": {"n_step": 3}}, "atari100k"),  # also the settings of runs stored by 0.1
        ({"learn": {"n_step": 3}, "learner": "parallel"}, "parallel"),
    ],
)
def test_default_preset_matches_implied_learner(given: dict[str, Any], preset: str) -> None:
    assert choose_default_preset(given) == preset
