"""Tests for the PQN learner: lambda returns, RAdam and the learning rate schedule."""

import numpy as np
import pytest
import torch
from torch import nn

from mlscale.core.errors import WorkFailed
from mlscale.rl.dqn.hyperparameters import RolloutConfig
from mlscale.rl.dqn.learning.gradients import FusedAdam
from mlscale.rl.dqn.learning.rollouts import (
    PqnLearner,
    compute_lambda_returns,
    compute_radam_rectification,
)


def test_lambda_returns_match_known_values() -> None:
    rewards = np.array([[1.0], [0.0], [2.0]], np.float32)
    values = np.array([[10.0], [20.0], [30.0]], np.float32)
    none = np.zeros((3, 1), np.bool_)
    returns = compute_lambda_returns(rewards, none, values, gamma=0.5, trace=0.25)
    last = 2 + 0.5 * 30  # 17
    middle = 0 + 0.5 * (0.75 * 20 + 0.25 * last)  # 9.625
    first = 1 + 0.5 * (0.75 * 10 + 0.25 * middle)  # 5.953125
    assert returns[:, 0].tolist() == [first, middle, last]


def test_lambda_returns_stop_at_episode_end() -> None:
    rewards = np.array([[1.0, 1.0], [4.0, 4.0]], np.float32)
    values = np.full((2, 2), 8.0, np.float32)
    ended = np.array([[True, False], [False, False]])
    returns = compute_lambda_returns(rewards, ended, values, gamma=0.5, trace=1.0)
    assert returns.tolist() == [[1.0, 5.0], [8.0, 8.0]]


@pytest.mark.parametrize("trace", [0.0, 0.8, 1.0])
def test_lambda_returns_are_mixtures_of_n_step_returns(trace: float) -> None:
    rng = np.random.default_rng(0)
    steps, gamma = 6, 0.9
    rewards, values = rng.normal(size=(2, steps, 1)).astype(np.float32)
    none = np.zeros((steps, 1), np.bool_)
    returns = compute_lambda_returns(rewards, none, values, gamma=gamma, trace=trace)
    n_step = [
        sum(gamma**k * rewards[k, 0] for k in range(n)) + gamma**n * values[n - 1, 0]
        for n in range(1, steps + 1)
    ]
    weights = [(1 - trace) * trace ** (n - 1) for n in range(1, steps)] + [trace ** (steps - 1)]
    assert returns[0, 0] == pytest.approx(np.dot(weights, n_step), rel=1e-5)


def test_rectified_adam_matches_torch_radam() -> None:
    torch.manual_seed(0)
    actual, expected = nn.Linear(4, 3), nn.Linear(4, 3)
    expected.load_state_dict(actual.state_dict())
    adam, radam = FusedAdam(actual, 1e-2), torch.optim.RAdam(expected.parameters(), lr=1e-2)
    for step in range(1, 200):
        x = torch.randn(8, 4)
        for network in (actual, expected):
            network.zero_grad()
            network(x).square().mean().backward()
        radam.step()
        adam.step(
            [param.grad for param in actual.parameters()], 1e-2 * compute_radam_rectification(step)
        )
        if step <= 5:  # PyTorch takes unrectified momentum steps here
            assert compute_radam_rectification(step) == 0
            actual.load_state_dict(expected.state_dict())
    assert torch.allclose(actual.weight, expected.weight, atol=1e-7)
    assert compute_radam_rectification(100_000) == pytest.approx(1, abs=1e-3)


def make_learner(**settings: float) -> PqnLearner:
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 3))
    config = RolloutConfig(**{"batch_size": 32, "epochs": 4, "lr": 1e-2, **settings})
    return PqnLearner(network, config, np.random.default_rng(0), "cpu")


def test_pqn_learner_fits_q_values_to_targets() -> None:
    rng = np.random.default_rng(1)
    states = torch.from_numpy(rng.normal(size=(256, 2)).astype(np.float32))
    actions = rng.integers(0, 2, 256)
    targets = np.where(actions == 0, 1.0, -2.0).astype(np.float32)
    pqn = make_learner()
    losses = [pqn.learn(states, actions, targets, 0.0) for _ in range(30)]
    assert losses[-1] < 0.01 < losses[0]
    values = pqn.network(states).detach().mean(dim=0)
    assert values[0].item() == pytest.approx(1, abs=0.1)
    assert values[1].item() == pytest.approx(-2, abs=0.1)


@pytest.mark.parametrize("max_replays", [64, 3])
def test_pqn_learner_matches_a_plain_loop(max_replays, monkeypatch) -> None:
    monkeypatch.setattr("mlscale.rl.dqn.learning.rollouts.MAX_REPLAYS", max_replays)
    pqn = make_learner(batch_size=4, epochs=2, max_grad_norm=None)
    network = make_learner().network
    adam = torch.optim.Adam(network.parameters())
    states, rng, num_updates = torch.empty(14, 2), np.random.default_rng(0), 0
    for _ in range(2):
        actions, targets, losses = torch.randint(3, (14,)), torch.randn(14), []
        loss = pqn.learn(states.normal_(), actions.numpy(), targets.numpy(), 0.0)
        for _ in range(2):
            for index in torch.from_numpy(rng.permutation(14)).split(4):
                num_updates += 1
                adam.param_groups[0]["lr"] = 1e-2 * compute_radam_rectification(num_updates)
                errors = network(states)[index, actions[index]] - targets[index]
                losses.append(0.5 * errors.square().mean())
                adam.zero_grad()
                losses[-1].backward()
                adam.step()
        assert loss == pytest.approx(torch.stack(losses).mean().item())
    torch.testing.assert_close(pqn.network.state_dict(), network.state_dict())


def test_pqn_learning_rate_decays_with_progress() -> None:
    states, actions = torch.ones(32, 2), np.zeros(32, np.int64)
    targets = np.ones(32, np.float32)
    moved = []
    for progress in (0.0, 1.0):
        pqn = make_learner(lr_last=0.1)
        for _ in range(2):  # get past RAdam's initial zero-size steps
            pqn.learn(states, actions, targets, 0.0)
        before = pqn.network[0].weight.detach().clone()
        pqn.learn(states, actions, targets, progress)
        moved.append(float((pqn.network[0].weight.detach() - before).abs().max()))
    assert moved[1] == pytest.approx(0.1 * moved[0], rel=0.2)


def test_pqn_learner_raises_on_nan_loss() -> None:
    states, actions = torch.ones(32, 2), np.zeros(32, np.int64)
    with pytest.raises(WorkFailed, match=r"diverged.*nan"):
        make_learner().learn(states, actions, np.full(32, np.nan, np.float32), 0.0)
