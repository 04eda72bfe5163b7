"""PQN's groups of environments, which a GPU uses, leave a rollout unchanged."""

import dataclasses
import functools

import pytest
import torch
from matrix import nightly

from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.dqn.atari import components
from mlscale.rl.dqn.atari.config import LatentMbeConfig
from mlscale.rl.dqn.atari.presets import make_autofire_preset
from mlscale.rl.dqn.atari.screens import SyncAtariVectorEnv
from mlscale.rl.dqn.training.pqn_trainer import PqnTrainer


def make_grouped_env(num_groups, /, game, protocol, *args, **options):
    short = dataclasses.replace(EVAL_PROTOCOLS["saber"], max_frames=70)
    return SyncAtariVectorEnv(game, short, *args, **options | {"num_groups": num_groups})


@pytest.mark.slow
@pytest.mark.parametrize("agent", [nightly("dqn"), "dqn_mbe"])
def test_pqn_in_two_groups_matches_pqn_in_one(agent, monkeypatch):
    preset = make_autofire_preset()
    config = dataclasses.replace(
        preset,
        agent=agent,
        game="breakout",
        dtype="float32",
        num_envs=3,
        rollout=dataclasses.replace(preset.rollout, steps=12, subtract_background=False),
        explore=dataclasses.replace(preset.explore, linear_steps=1, epsilon_final=0.3),
        mbe=LatentMbeConfig(window=20, fit_from_steps=1),
    )
    outcomes = []
    for num_groups in (1, 2):
        make_env = functools.partial(make_grouped_env, num_groups)
        monkeypatch.setattr(components, "SyncAtariVectorEnv", make_env)
        trainer = PqnTrainer(config, components.make_pqn_components(config, "cpu"))
        ends = [episode.step for _ in range(2) for episode in trainer.advance()]
        outcomes.append((ends, *trainer.state_dict()))
    (ends, tensors, state), (grouped_ends, grouped_tensors, grouped_state) = outcomes
    assert len(ends) >= 3
    assert grouped_ends == ends
    for key in ("screens", "held", "act_rng", "autofire"):
        assert grouped_state[key] == state[key]
    assert grouped_state["loss"] == pytest.approx(state["loss"], rel=1e-3)
    torch.testing.assert_close(grouped_tensors, tensors, rtol=0.01, atol=0.01)
