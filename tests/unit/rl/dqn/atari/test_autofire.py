"""Tests for autofire, in training and in evaluation."""

import dataclasses

import numpy as np
import pytest
import torch
from ale_py import Action

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.dqn.atari.agent import make_epsilon_greedy_agent
from mlscale.rl.dqn.atari.autofire import Autofire
from mlscale.rl.dqn.atari.components import make_pqn_components
from mlscale.rl.dqn.atari.presets import make_autofire_preset
from mlscale.rl.dqn.atari.trained import make_agent_from_runs
from mlscale.rl.dqn.hyperparameters import RolloutConfig
from mlscale.rl.dqn.training.pqn_trainer import PqnTrainer

FULL_ACTION_IDS = tuple(range(18))
ATLANTIS_ACTION_IDS = (0, 1, 11, 12)  # NOOP, FIRE, RIGHTFIRE, LEFTFIRE
FRAMES = np.zeros((2, 4, 84, 84), np.uint8)


def test_a_held_action_keeps_its_direction_and_alternates_fire():
    autofire = Autofire(FULL_ACTION_IDS, 18)
    names = [Action(action).name for action in FULL_ACTION_IDS]
    released = [name.removesuffix("FIRE") or "NOOP" for name in names]
    for expected in (names, released, names, released):
        assert [names[index] for index in autofire.apply(np.arange(18))] == expected


def test_fire_is_released_between_directions_and_not_delayed_after_a_pause():
    autofire = Autofire(FULL_ACTION_IDS, 1)
    chosen = [10, 11, 2, 12, 3, 1]
    assert [autofire.apply(np.array([action]))[0] for action in chosen] == [10, 3, 2, 12, 3, 1]


def test_a_direction_that_exists_only_with_fire_is_released_to_noop():
    autofire = Autofire(ATLANTIS_ACTION_IDS, 1)
    assert [autofire.apply(np.array([2]))[0] for _ in range(3)] == [2, 0, 2]


def test_the_agent_starts_each_episode_with_a_released_button():
    def prefer_fire(frames):
        return torch.eye(18)[1].expand(len(frames), -1)

    task = Task(game="krull", action_ids=FULL_ACTION_IDS)
    agent = make_epsilon_greedy_agent(prefer_fire, FULL_ACTION_IDS, task, epsilon=0, autofire=True)
    agent.reset(2)
    assert agent.act(FRAMES).tolist() == [1, 1]
    agent.begin(1, seed=0)
    assert agent.act(FRAMES).tolist() == [0, 1]


@pytest.mark.parametrize("autofire", [False, True])
def test_a_trained_agent_keeps_the_setting_of_its_run(train_run, autofire):
    rollout = RolloutConfig(autofire=autofire, eval_epsilon=1.0)
    path = train_run(learner="parallel", rollout=rollout)
    agent = make_agent_from_runs([path]).factory(Task(game="pong", action_ids=FULL_ACTION_IDS))
    agent.reset(2)
    fires = np.array(["FIRE" in Action(int(agent.act(FRAMES)[0])).name for _ in range(40)])
    assert fires.any()
    assert (fires[1:] & fires[:-1]).any() != autofire


def test_the_replay_learner_rejects_autofire():
    with pytest.raises(UserError, match="autofire needs --learner parallel"):
        dataclasses.replace(make_autofire_preset(), learner="replay")


@pytest.mark.slow
def test_training_never_holds_fire_even_across_a_checkpoint(monkeypatch):
    preset = make_autofire_preset()
    rollout = dataclasses.replace(preset.rollout, steps=3, subtract_background=False)
    config = dataclasses.replace(preset, agent="dqn", num_envs=1, rollout=rollout)
    sent = []

    def make_trainer():
        components = make_pqn_components(config, "cpu")
        (emulator,) = components.envs._shards[0]._shard._emulators
        step = emulator.step
        monkeypatch.setattr(emulator, "step", lambda *args: sent.append(args[0]) or step(*args))
        trainer = PqnTrainer(config, components)
        monkeypatch.setattr(trainer, "_choose_exploratory_actions", lambda *_: np.array([1]))
        return trainer

    first, resumed = make_trainer(), make_trainer()
    first.advance()
    resumed.load_state_dict(*first.state_dict())
    resumed.advance()
    assert sent == [1, 0, 1, 0, 1, 0]
