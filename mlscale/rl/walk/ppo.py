"""Proximal policy optimization, as formulas.

Sources: Schulman et al. 2017 for the clipped objective, Schulman et al. 2016 for the advantages,
Rudin et al. 2021 for the learning rate that follows the KL divergence. Letters: T steps; N robots;
B samples; A actions.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.walk.config import LearnConfig

MIN_LR, MAX_LR = 1e-5, 1e-2
LR_FACTOR = 1.5


def with_time_limits(
    rewards_N: Tensor, out_of_time_N: Tensor, values_N: Tensor, discount: float
) -> Tensor:
    """Return rewards to which a time limit adds what would have come after it.

    Args:
        rewards_N: Of a step.
        out_of_time_N: Whether an episode ended by its time alone.
        values_N: Of the states before the step, in place of those after it, which are gone.
        discount: Per step.
    """
    return rewards_N + discount * values_N * out_of_time_N


def advantages(
    rewards_TN: Tensor,
    ended_TN: Tensor,
    values_TN: Tensor,
    last_values_N: Tensor,
    *,
    discount: float,
    trace: float,
) -> Tensor:
    """Return generalized advantage estimates, (T, N).

    A_t = d_t + discount trace A_t+1 with d_t = r_t + discount V_t+1 - V_t; both V_t+1 and A_t+1
    count nothing where the episode ended.

    Args:
        rewards_TN: r_t.
        ended_TN: Whether the episode ended with the step.
        values_TN: V_t.
        last_values_N: Of the states after the last step.
        discount: Per step.
        trace: Lambda.
    """
    found_TN = rewards_TN.new_empty(rewards_TN.shape)
    advantage_N, next_N = last_values_N.new_zeros(last_values_N.shape), last_values_N
    for t in reversed(range(len(rewards_TN))):
        goes_on_N = (~ended_TN[t]).to(rewards_TN.dtype)
        error_N = rewards_TN[t] + discount * goes_on_N * next_N - values_TN[t]
        advantage_N = error_N + discount * trace * goes_on_N * advantage_N
        found_TN[t], next_N = advantage_N, values_TN[t]
    return found_TN


def log_probability(means_BA: Tensor, log_std_A: Tensor, actions_BA: Tensor) -> Tensor:
    """Return the log density (B,) of actions under a normal distribution."""
    deviations_BA = (actions_BA - means_BA) * (-log_std_A).exp()
    normaliser = log_std_A.sum() + 0.5 * len(log_std_A) * math.log(2 * math.pi)
    return -0.5 * deviations_BA.square().sum(dim=1) - normaliser


def divergence(
    old_means_BA: Tensor, old_log_std_A: Tensor, means_BA: Tensor, log_std_A: Tensor
) -> Tensor:
    """Return the mean KL divergence of new normal distributions from old ones."""
    variance_A, old_variance_A = (2 * log_std_A).exp(), (2 * old_log_std_A).exp()
    moved_BA = (old_means_BA - means_BA).square()
    each_BA = log_std_A - old_log_std_A + (old_variance_A + moved_BA) / (2 * variance_A) - 0.5
    return each_BA.sum(dim=1).mean()


def next_lr(lr: float, kl: float, target: float) -> float:
    """Return a lower learning rate after more than twice the KL divergence aimed at, and a higher
    one after less than half of it.
    """  # noqa: D205
    if kl > 2 * target:
        return max(MIN_LR, lr / LR_FACTOR)
    if 0 < kl < target / 2:
        return min(MAX_LR, lr * LR_FACTOR)
    return lr


class Batch(NamedTuple):
    """Samples to learn from, and what the networks said of them then."""

    observations_BD: Tensor
    actions_BA: Tensor
    log_probabilities_B: Tensor
    means_BA: Tensor
    values_B: Tensor
    advantages_B: Tensor
    """With a mean of 0 and a deviation of 1."""
    returns_B: Tensor

    def part(self, chosen: Tensor) -> Batch:
        """Return some of the samples."""
        return Batch(*(one[chosen] for one in self))


def loss_of(
    batch: Batch, means_BA: Tensor, log_std_A: Tensor, values_B: Tensor, learn: LearnConfig
) -> Tensor:
    """Return the clipped loss of the policy, plus that of the critic, less the entropy's worth."""
    import torch

    ratio_B = (
        log_probability(means_BA, log_std_A, batch.actions_BA) - batch.log_probabilities_B
    ).exp()
    clipped_B = ratio_B.clamp(1 - learn.clip, 1 + learn.clip)
    gains_B = torch.min(ratio_B * batch.advantages_B, clipped_B * batch.advantages_B)
    near_B = batch.values_B + (values_B - batch.values_B).clamp(-learn.clip, learn.clip)
    errors_B = torch.max((values_B - batch.returns_B).square(), (near_B - batch.returns_B).square())
    return errors_B.mean() - gains_B.mean() - learn.entropy * log_std_A.sum()
