import math

import pytest
import torch
from torch.distributions import Independent, Normal, kl_divergence

from mlscale.rl.walk import ppo
from mlscale.rl.walk.config import LearnConfig


def test_advantages_by_hand_end_with_an_episode():
    # One robot, three steps, the episode ending with the second.
    found = ppo.advantages(
        torch.tensor([[1.0], [2.0], [3.0]]),
        torch.tensor([[False], [True], [False]]),
        torch.tensor([[0.5], [1.0], [1.5]]),
        torch.tensor([2.0]),
        discount=0.9,
        trace=0.5,
    )
    third = 3 + 0.9 * 2 - 1.5
    second = 2 - 1.0
    first = (1 + 0.9 * 1.0 - 0.5) + 0.9 * 0.5 * second
    assert found[:, 0].tolist() == pytest.approx([first, second, third])


def test_a_time_limit_adds_the_value_of_what_would_have_come():
    rewards = ppo.with_time_limits(
        torch.tensor([1.0, 1.0]), torch.tensor([True, False]), torch.tensor([10.0, 10.0]), 0.99
    )
    assert rewards.tolist() == pytest.approx([10.9, 1.0])


def test_densities_and_divergences_are_those_of_torch():
    generator = torch.Generator().manual_seed(0)
    old_means, means, actions = torch.randn(3, 7, 12, generator=generator)
    old_log_std, log_std = 0.3 * torch.randn(2, 12, generator=generator)
    old = Independent(Normal(old_means, old_log_std.exp()), 1)
    new = Independent(Normal(means, log_std.exp()), 1)
    torch.testing.assert_close(ppo.log_probability(means, log_std, actions), new.log_prob(actions))
    torch.testing.assert_close(
        ppo.divergence(old_means, old_log_std, means, log_std), kl_divergence(old, new).mean()
    )


@pytest.mark.parametrize(
    ("lr", "kl", "expected"),
    [
        (1e-3, 0.021, 1e-3 / 1.5),
        (1e-3, 0.004, 1.5e-3),
        (1e-3, 0.01, 1e-3),
        (1e-3, 0.0, 1e-3),  # of the first step, which says nothing
        (1.2e-5, 0.5, 1e-5),
        (9e-3, 1e-4, 1e-2),
    ],
)
def test_the_learning_rate_follows_the_divergence(lr, kl, expected):
    assert ppo.next_lr(lr, kl, target=0.01) == pytest.approx(expected)


def test_the_loss_by_hand():
    # One action, standard deviation 1; the ratios are exp(0.5) and exp(-0.5), clipped at 1.2, 0.8.
    means, log_std = torch.tensor([[0.0], [1.0]]), torch.zeros(1)
    actions = torch.tensor([[0.0], [0.0]])
    now = ppo.log_probability(means, log_std, actions)
    batch = ppo.Batch(
        observations_BD=torch.zeros(2, 1),
        actions_BA=actions,
        log_probabilities_B=now - torch.tensor([0.5, -0.5]),
        means_BA=means,
        values_B=torch.tensor([1.0, 1.0]),
        advantages_B=torch.tensor([1.0, -1.0]),
        returns_B=torch.tensor([2.0, 1.0]),
    )
    gains = (min(math.exp(0.5), 1.2) + min(-math.exp(-0.5), -0.8)) / 2
    # The first value moved by 0.5 counts as moved by 0.2 alone: its error is 0.8, not 0.5.
    errors = (0.8**2 + 0.1**2) / 2
    loss = ppo.loss_of(
        batch, means, log_std, torch.tensor([1.5, 1.1]), LearnConfig(entropy=0.0, clip=0.2)
    )
    assert loss.item() == pytest.approx(errors - gains)
