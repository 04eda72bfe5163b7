"""Tests for PQN's rollout replay, per-environment exploration rates and Hadamax encoder."""

import copy
import dataclasses
import json

import numpy as np
import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.dqn.atari.agent import make_agent_from_weights
from mlscale.rl.dqn.atari.components import make_pqn_components
from mlscale.rl.dqn.atari.hadamax import HadamardBlock
from mlscale.rl.dqn.atari.networks import make_atari_q_network
from mlscale.rl.dqn.atari.presets import make_parallel_preset
from mlscale.rl.dqn.hyperparameters import ExploreConfig, RolloutConfig
from mlscale.rl.dqn.replay.rollout_window import Rollout, RolloutWindow
from mlscale.rl.dqn.training.pqn_trainer import PqnTrainer

CONFIG = dataclasses.replace(
    make_parallel_preset(),
    game="freeway",  # every frame differs from the previous one
    lanes=2,
    network="compact_hadamax",
    number_format="float32",
    explore=ExploreConfig(
        only_steps=0, schedule="linear", linear_steps=8, epsilon_final=0.4, hold_steps=2
    ),
    rollout=RolloutConfig(
        steps=4, batch=4, epochs=1, lr=0.1, replay_ratio=2, replay_window=2, epsilon_spread=2
    ),
)


def test_rollout_window_samples_distinct_recent_trajectories_uniformly():
    def make_rollout(index):
        ids = np.tile(np.arange(2 * index, 2 * index + 2), (4, 1))
        return Rollout(ids, ids[1:], ids[1:], ids[1:])

    window, counts = RolloutWindow(3, np.random.default_rng(0)), np.zeros(12)
    for index in range(5):
        window.add(make_rollout(index))
    for _ in range(500):
        rollout = window.extend_with_samples(make_rollout(5), 2)
        ids = rollout.a_TL[0].tolist()
        assert (ids[:2], len(set(ids))) == ([10, 11], 6)
        assert all((array == ids).all() for array in rollout)
        counts[ids] += 1 / 500
    assert counts == pytest.approx([0] * 4 + [2 / 3] * 6 + [1] * 2, abs=0.07)


@pytest.mark.slow
def test_replayed_targets_are_lambda_returns_of_the_current_network(monkeypatch):
    components = make_pqn_components(CONFIG, "cpu")
    envs, rng, steps, sizes = components.envs, np.random.default_rng(0), [], []
    step, learn = envs.step, components.learner.learn

    def record_step(actions):
        before = envs.states.copy()
        result = step(actions)._replace(r_L=rng.normal(size=2), ended_L=rng.random(2) < 0.2)
        steps.append((before, actions.copy(), result.r_L, result.ended_L, envs.states.copy()))
        return result

    def compute_return(index, env):
        _, _, reward, ended, after = (array[env] for array in steps[index])
        value = components.network(torch.from_numpy(after).permute(2, 0, 1)[None]).max().item()
        future = value if index % 4 == 3 else 0.2 * value + 0.8 * compute_return(index + 1, env)
        return reward + (0 if ended else 0.997 * future)

    def check_samples(states, actions, targets, *schedule):
        expected = sorted(
            (steps[index][0][env].tobytes(), steps[index][1][env], compute_return(index, env))
            for index in range(len(steps))[-12:]
            for env in range(2)
        )
        keys = [state.permute(1, 2, 0).numpy().tobytes() for state in states]
        for actual, sample in zip(
            sorted(zip(keys, actions, targets, strict=True)), expected, strict=True
        ):
            assert actual[:2] == sample[:2]
            assert actual[2] == pytest.approx(sample[2], abs=1e-4)
        sizes.append(len(targets))
        return learn(states, actions, targets, *schedule)

    monkeypatch.setattr(envs, "estimate_background", lambda _: np.zeros((42, 42), np.float32))
    monkeypatch.setattr(envs, "step", record_step)
    monkeypatch.setattr(components.learner, "learn", check_samples)
    trainer = PqnTrainer(CONFIG, components)
    for _ in range(4):
        trainer.advance()
    assert sizes == [8, 16, 24, 24]


@pytest.mark.slow
def test_trainer_resumes_exactly_with_all_experimental_settings():
    first, resumed = (PqnTrainer(CONFIG, make_pqn_components(CONFIG, "cpu")) for _ in range(2))
    for _ in range(3):
        first.advance()
    tensors, state = first.state_dict()
    resumed.load_state_dict(copy.deepcopy(tensors), json.loads(json.dumps(state)))
    for trainer in (first, resumed) * 2:
        trainer.advance()
    assert resumed.state_dict()[1] == first.state_dict()[1]
    torch.testing.assert_close(resumed.state_dict()[0], first.state_dict()[0], rtol=0, atol=0)


@pytest.mark.nightly
def test_epsilon_spread_sets_the_fraction_of_exploratory_steps_per_environment():
    config = dataclasses.replace(CONFIG, agent="dqn", lanes=3)
    trainer = PqnTrainer(config, make_pqn_components(config, "cpu"))
    values = np.tile(np.arange(19.0), (3, 1))  # the explorer never chooses the greedy action, 18
    for trainer.step, expected in ((4, [0.7, 0.58, 0.532]), (8, [0.4, 0.16, 0.064])):
        explored = [trainer._act(values, values) != 18 for _ in range(3_000)]
        assert np.mean(explored, axis=0) == pytest.approx(expected, abs=0.03)


def test_hadamard_block_equals_its_formula_at_every_position():
    block, inputs = HadamardBlock(2, 5, 3, stride=2).double(), torch.randn(1, 2, 5, 7).double()
    for parameter in block.parameters():
        torch.nn.init.normal_(parameter)
    expected = torch.ones(1, 5, 2, 3).double()
    for row, column in np.ndindex(2, 3):
        patch = inputs[0, :, 2 * row : 2 * row + 3, 2 * column : 2 * column + 3]
        for conv, norm in zip(block.convs, block.norms, strict=True):
            x = (conv.weight * patch).sum((1, 2, 3)) + conv.bias
            x = (x - x.mean()) / (x.var(correction=0) + 1e-5).sqrt() * norm.weight + norm.bias
            expected[0, :, row, column] *= x * torch.special.ndtr(x)
    torch.testing.assert_close(block(inputs), expected)


def test_hadamax_agent_takes_the_greedy_actions_of_its_network():
    network, actions = make_atari_q_network("compact_hadamax", 18, seed=1), tuple(range(18))
    weights = {name: value.numpy() for name, value in network.state_dict().items()}
    task = Task(game="pong", action_ids=actions)
    agent = make_agent_from_weights(weights, "compact_hadamax", actions, task, epsilon=0)
    frames = torch.randint(256, (8, 4, 84, 84), dtype=torch.uint8)
    agent.reset(8)
    assert agent.act(frames.numpy()).tolist() == network(frames).argmax(1).tolist()


@pytest.mark.parametrize("name", ["replay_ratio", "epsilon_spread"])
def test_replay_learner_rejects_experimental_settings(name):
    with pytest.raises(UserError, match=name):
        dataclasses.replace(CONFIG, learner="replay", rollout=RolloutConfig(**{name: 1}))


def test_replay_window_must_cover_the_replay_ratio():
    with pytest.raises(UserError, match="replay_window"):
        RolloutConfig(replay_ratio=3, replay_window=2)
