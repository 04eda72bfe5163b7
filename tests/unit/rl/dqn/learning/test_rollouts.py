"""Lambda returns by hand, and RAdam beside torch's."""

import numpy as np
import pytest
import torch
from torch import nn

from mlscale.core.errors import WorkFailed
from mlscale.rl.dqn.config import RolloutConfig
from mlscale.rl.dqn.learning.gradients import FusedAdam
from mlscale.rl.dqn.learning.rollouts import RolloutLearner, lambda_returns, rectified


def test_lambda_returns_by_hand() -> None:
    rewards = np.array([[1.0], [0.0], [2.0]], np.float32)
    values = np.array([[10.0], [20.0], [30.0]], np.float32)
    none = np.zeros((3, 1), np.bool_)
    returns = lambda_returns(rewards, none, values, discount=0.5, trace=0.25)
    last = 2 + 0.5 * 30  # 17
    middle = 0 + 0.5 * (0.75 * 20 + 0.25 * last)  # 9.625
    first = 1 + 0.5 * (0.75 * 10 + 0.25 * middle)  # 5.953125
    assert returns[:, 0].tolist() == [first, middle, last]


def test_nothing_follows_an_end() -> None:
    rewards = np.array([[1.0, 1.0], [4.0, 4.0]], np.float32)
    values = np.full((2, 2), 8.0, np.float32)
    ended = np.array([[True, False], [False, False]])
    returns = lambda_returns(rewards, ended, values, discount=0.5, trace=1.0)
    assert returns.tolist() == [[1.0, 5.0], [8.0, 8.0]]


@pytest.mark.parametrize("trace", [0.0, 0.8, 1.0])
def test_lambda_returns_are_mixtures_of_n_step_returns(trace: float) -> None:
    rng = np.random.default_rng(0)
    steps, discount = 6, 0.9
    rewards, values = rng.normal(size=(2, steps, 1)).astype(np.float32)
    none = np.zeros((steps, 1), np.bool_)
    returns = lambda_returns(rewards, none, values, discount=discount, trace=trace)
    n_step = [
        sum(discount**k * rewards[k, 0] for k in range(n)) + discount**n * values[n - 1, 0]
        for n in range(1, steps + 1)
    ]
    weights = [(1 - trace) * trace ** (n - 1) for n in range(1, steps)] + [trace ** (steps - 1)]
    assert returns[0, 0] == pytest.approx(np.dot(weights, n_step), rel=1e-5)


def test_rectified_adam_is_torchs() -> None:
    torch.manual_seed(0)
    ours, theirs = nn.Linear(4, 3), nn.Linear(4, 3)
    theirs.load_state_dict(ours.state_dict())
    adam, radam = FusedAdam(ours, 1e-2), torch.optim.RAdam(theirs.parameters(), lr=1e-2)
    for step in range(1, 200):
        x = torch.randn(8, 4)
        for network in (ours, theirs):
            network.zero_grad()
            network(x).square().mean().backward()
        radam.step()
        adam.step([one.grad for one in ours.parameters()], 1e-2 * rectified(step))
        if step <= 5:  # torch takes plain steps there
            assert rectified(step) == 0
            ours.load_state_dict(theirs.state_dict())
    assert torch.allclose(ours.weight, theirs.weight, atol=1e-7)
    assert rectified(100_000) == pytest.approx(1, abs=1e-3)


def learner(**settings: float) -> RolloutLearner:
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 3))
    config = RolloutConfig(**{"batch": 32, "epochs": 4, "lr": 1e-2, **settings})
    return RolloutLearner(network, config, np.random.default_rng(0), "cpu")


def test_values_of_the_actions_taken_reach_their_targets() -> None:
    rng = np.random.default_rng(1)
    states = torch.from_numpy(rng.normal(size=(256, 2)).astype(np.float32))
    actions = rng.integers(0, 2, 256)
    targets = np.where(actions == 0, 1.0, -2.0).astype(np.float32)
    one = learner()
    losses = [one.learn(states, actions, targets, 0.0) for _ in range(30)]
    assert losses[-1] < 0.01 < losses[0]
    values = one.network(states).detach().mean(dim=0)
    assert values[0].item() == pytest.approx(1, abs=0.1)
    assert values[1].item() == pytest.approx(-2, abs=0.1)


def test_the_learning_rate_falls_over_the_training() -> None:
    states, actions = torch.ones(32, 2), np.zeros(32, np.int64)
    targets = np.ones(32, np.float32)
    moved = []
    for done in (0.0, 1.0):
        one = learner(lr_last=0.1)
        for _ in range(2):  # past the steps that only gather moments
            one.learn(states, actions, targets, 0.0)
        before = one.network[0].weight.detach().clone()
        one.learn(states, actions, targets, done)
        moved.append(float((one.network[0].weight.detach() - before).abs().max()))
    assert moved[1] == pytest.approx(0.1 * moved[0], rel=0.2)


def test_a_loss_that_is_no_number_stops_the_training() -> None:
    states, actions = torch.ones(32, 2), np.zeros(32, np.int64)
    with pytest.raises(WorkFailed, match=r"diverged.*nan"):
        learner().learn(states, actions, np.full(32, np.nan, np.float32), 0.0)
