import math

import pytest
import torch
from torch.distributions import Independent, Normal, kl_divergence

from mlscale.rl.walk import ppo
from mlscale.rl.walk.hyperparameters import PpoConfig


def test_gae_stops_at_episode_boundary():
    # One robot and three steps; the episode ends at the second step.
    advantages = ppo.compute_gae(
        torch.tensor([[1.0], [2.0], [3.0]]),
        torch.tensor([[False], [True], [False]]),
        torch.tensor([[0.5], [1.0], [1.5]]),
        torch.tensor([2.0]),
        gamma=0.9,
        gae_lambda=0.5,
    )
    third = 3 + 0.9 * 2 - 1.5
    second = 2 - 1.0
    first = (1 + 0.9 * 1.0 - 0.5) + 0.9 * 0.5 * second
    assert advantages[:, 0].tolist() == pytest.approx([first, second, third])


def test_bootstrap_time_outs_adds_discounted_value():
    rewards = ppo.bootstrap_time_outs(
        torch.tensor([1.0, 1.0]), torch.tensor([True, False]), torch.tensor([10.0, 10.0]), 0.99
    )
    assert rewards.tolist() == pytest.approx([10.9, 1.0])


def test_gaussian_log_prob_and_kl_match_torch_distributions():
    generator = torch.Generator().manual_seed(0)
    old_means, means, actions = torch.randn(3, 7, 12, generator=generator)
    old_log_std, log_std = 0.3 * torch.randn(2, 12, generator=generator)
    old = Independent(Normal(old_means, old_log_std.exp()), 1)
    new = Independent(Normal(means, log_std.exp()), 1)
    torch.testing.assert_close(
        ppo.gaussian_log_prob(means, log_std, actions), new.log_prob(actions)
    )
    torch.testing.assert_close(
        ppo.gaussian_kl(old_means, old_log_std, means, log_std), kl_divergence(old, new).mean()
    )


@pytest.mark.parametrize(
    ("lr", "kl", "expected"),
    [
        (1e-3, 0.021, 1e-3 / 1.5),
        (1e-3, 0.004, 1.5e-3),
        (1e-3, 0.01, 1e-3),
        (1e-3, 0.0, 1e-3),  # KL is zero at the first step, so it is ignored
        (1.2e-5, 0.5, 1e-5),
        (9e-3, 1e-4, 1e-2),
    ],
)
def test_adapt_lr_follows_kl_divergence_within_bounds(lr, kl, expected):
    assert ppo.adapt_lr(torch.tensor(lr), torch.tensor(kl), target=0.01).item() == pytest.approx(
        expected
    )


def test_ppo_loss_matches_reference_values():
    # One action, standard deviation 1; the ratios are exp(0.5) and exp(-0.5), clipped at 1.2, 0.8.
    means, log_std = torch.tensor([[0.0], [1.0]]), torch.zeros(1)
    actions = torch.tensor([[0.0], [0.0]])
    now = ppo.gaussian_log_prob(means, log_std, actions)
    batch = ppo.RolloutBatch(
        observations_BD=torch.zeros(2, 1),
        actions_BA=actions,
        log_probabilities_B=now - torch.tensor([0.5, -0.5]),
        means_BA=means,
        values_B=torch.tensor([1.0, 1.0]),
        advantages_B=torch.tensor([1.0, -1.0]),
        returns_B=torch.tensor([2.0, 1.0]),
    )
    gains = (min(math.exp(0.5), 1.2) + min(-math.exp(-0.5), -0.8)) / 2
    # The first value changed by 0.5 but is clipped to a change of 0.2, so its error is 0.8.
    errors = (0.8**2 + 0.1**2) / 2
    learn = PpoConfig(entropy=0.0, clip=0.2)
    assert ppo.compute_policy_loss(batch, means, log_std, learn).item() == pytest.approx(-gains)
    value_loss = ppo.compute_value_loss(batch, torch.tensor([1.5, 1.1]), learn)
    assert value_loss.item() == pytest.approx(errors)
