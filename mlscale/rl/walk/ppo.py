"""Proximal policy optimization (PPO): advantages, loss and adaptive learning rate.

Sources: Schulman et al. 2017 (clipped objective), Schulman et al. 2016 (GAE), Rudin et al. 2021
(KL-adaptive learning rate). Shape suffixes: T steps; N robots; B samples; A actions.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor

from mlscale.rl.walk.hyperparameters import PpoConfig

MIN_LR, MAX_LR = 1e-5, 1e-2
ADAPTIVE_LR_FACTOR = 1.5


def bootstrap_time_outs(
    rewards_N: Tensor, timed_out_N: Tensor, values_N: Tensor, gamma: float
) -> Tensor:
    """Add the discounted value estimate to the rewards of episodes truncated by the time limit.

    There, r_t becomes r_t + gamma * V(s_t). `values_N` are the values of the states before the
    step, not V(s_{t+1}), because the states after it have already been reset.
    """
    return rewards_N + gamma * values_N * timed_out_N


def compute_gae(
    rewards_TN: Tensor,
    done_TN: Tensor,
    values_TN: Tensor,
    last_values_N: Tensor,
    *,
    gamma: float,
    gae_lambda: float,
) -> Tensor:
    """Compute (T, N) generalized advantage estimates (GAE).

    A_t = d_t + gamma * lambda * A_{t+1}, with d_t = r_t + gamma * V_{t+1} - V_t. Both V_{t+1} and
    A_{t+1} are zero if the episode ended at step t. `last_values_N` are the values of the states
    after the last step.
    """
    advantages_TN = rewards_TN.new_empty(rewards_TN.shape)
    advantage_N = last_values_N.new_zeros(last_values_N.shape)
    next_values_N = last_values_N
    for t in reversed(range(len(rewards_TN))):
        not_done_N = (~done_TN[t]).to(rewards_TN.dtype)
        td_error_N = rewards_TN[t] + gamma * not_done_N * next_values_N - values_TN[t]
        advantage_N = td_error_N + gamma * gae_lambda * not_done_N * advantage_N
        advantages_TN[t] = advantage_N
        next_values_N = values_TN[t]
    return advantages_TN


def gaussian_log_prob(means_BA: Tensor, log_std_A: Tensor, actions_BA: Tensor) -> Tensor:
    """Compute the (B,) log density of actions under a diagonal Gaussian."""
    deviations_BA = (actions_BA - means_BA) * (-log_std_A).exp()
    normalizer = log_std_A.sum() + 0.5 * len(log_std_A) * math.log(2 * math.pi)
    return -0.5 * deviations_BA.square().sum(dim=1) - normalizer


def gaussian_kl(
    old_means_BA: Tensor, old_log_std_A: Tensor, means_BA: Tensor, log_std_A: Tensor
) -> Tensor:
    """Compute the mean KL(old || new) between diagonal Gaussian policies."""
    variance_A = (2 * log_std_A).exp()
    old_variance_A = (2 * old_log_std_A).exp()
    squared_shift_BA = (old_means_BA - means_BA).square()
    kl_BA = log_std_A - old_log_std_A + (old_variance_A + squared_shift_BA) / (2 * variance_A) - 0.5
    return kl_BA.sum(dim=1).mean()


def adapt_lr(lr: Tensor, kl: Tensor, target: float) -> Tensor:
    """Lower the learning rate if KL exceeds twice the target; raise it if KL is below half."""
    kl = kl.to(lr.dtype)
    lowered = (lr / ADAPTIVE_LR_FACTOR).clamp(min=MIN_LR)
    raised = (lr * ADAPTIVE_LR_FACTOR).clamp(max=MAX_LR)
    lr = torch.where((kl > 0) & (kl < target / 2), raised, lr)
    return torch.where(kl > 2 * target, lowered, lr)


class RolloutBatch(NamedTuple):
    """Flattened rollout samples, with the policy and value outputs at collection time."""

    observations_BD: Tensor
    actions_BA: Tensor
    log_probabilities_B: Tensor
    means_BA: Tensor
    values_B: Tensor
    advantages_B: Tensor
    """Advantages, normalized to zero mean and unit standard deviation."""
    returns_B: Tensor

    def select(self, indices: Tensor) -> RolloutBatch:
        """Return the minibatch of samples at the given indices."""
        return RolloutBatch(*(field[indices] for field in self))


def compute_policy_loss(
    batch: RolloutBatch, means_BA: Tensor, log_std_A: Tensor, learn: PpoConfig
) -> Tensor:
    """Compute the actor's loss: clipped surrogate loss - entropy bonus.

    The surrogate is min(ratio * A, clamp(ratio, 1 - clip, 1 + clip) * A), with the advantage A and
    ratio = pi(a | s) / pi_old(a | s). The policy's entropy is sum(log_std) plus a constant.
    """
    ratio_B = (
        gaussian_log_prob(means_BA, log_std_A, batch.actions_BA) - batch.log_probabilities_B
    ).exp()
    clipped_B = ratio_B.clamp(1 - learn.clip, 1 + learn.clip)
    surrogate_B = torch.min(ratio_B * batch.advantages_B, clipped_B * batch.advantages_B)
    return -surrogate_B.mean() - learn.entropy * log_std_A.sum()


def compute_value_loss(batch: RolloutBatch, values_B: Tensor, learn: PpoConfig) -> Tensor:
    """Compute the critic's clipped value loss."""
    clipped_values_B = batch.values_B + (values_B - batch.values_B).clamp(-learn.clip, learn.clip)
    value_loss_B = torch.max(
        (values_B - batch.returns_B).square(), (clipped_values_B - batch.returns_B).square()
    )
    return value_loss_B.mean()
