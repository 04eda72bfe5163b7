"""Actor and critic MLPs of the locomotion policy."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor, nn

from mlscale.core.seeding import seed_torch_rngs
from mlscale.rl.walk.hyperparameters import PpoConfig

if TYPE_CHECKING:
    from mlscale.rl.walk.observations import ObservationLayout

NUM_ACTIONS = 12
OUTPUT_INIT_SCALE = 0.1
"""Scale of the actor's initial output weights, so that an untrained robot stays standing."""


class ActorCritic(NamedTuple):
    """Trainable networks of the Gaussian PPO policy.

    Attributes:
        actor: Maps its part of the observations to action means (N, 12).
        critic: Maps all observations to values (N, 1).
        log_std_12: Log standard deviation of the action noise, which keeps the deviation positive.
    """

    actor: nn.Sequential
    critic: nn.Sequential
    log_std_12: nn.Parameter

    def parameters(self) -> dict[str, Tensor]:
        """Return all trainable parameters, keyed by name."""
        named = {f"actor.{name}": param for name, param in self.actor.named_parameters()}
        named |= {f"critic.{name}": param for name, param in self.critic.named_parameters()}
        return {**named, "log_std": self.log_std_12}


def make_actor_critic(
    learn: PpoConfig, layout: ObservationLayout, seed: int, device: str = "cpu"
) -> ActorCritic:
    """Initialize the actor and critic; a seed gives the same weights on every device."""
    with seed_torch_rngs(seed):
        actor = build_mlp(layout.num_actor_observations, learn.hidden, NUM_ACTIONS)
        critic = build_mlp(layout.num_observations, learn.hidden, 1)
    with torch.no_grad():
        last_weight, _ = [*actor.parameters()][-2:]
        last_weight.mul_(OUTPUT_INIT_SCALE)
    log_std_12 = torch.full((NUM_ACTIONS,), math.log(learn.first_noise), device=device)
    return ActorCritic(actor.to(device), critic.to(device), nn.Parameter(log_std_12))


def build_mlp(num_in: int, hidden: Sequence[int], num_out: int) -> nn.Sequential:
    """Build an MLP with ELU activations."""
    layers: list[nn.Module] = []
    for num in hidden:
        layers += [nn.Linear(num_in, num), nn.ELU(inplace=True)]
        num_in = num
    return nn.Sequential(*layers, nn.Linear(num_in, num_out))
