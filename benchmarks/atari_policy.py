"""The CNN that every method in `atari_eval.py` runs, and its mlscale agent."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

NUM_ACTIONS = 18


def build_nature_cnn() -> nn.Module:
    """Build the Nature DQN network with fixed random weights."""
    torch.manual_seed(0)
    network = nn.Sequential(
        nn.Conv2d(4, 32, 8, stride=4),
        nn.ReLU(),
        nn.Conv2d(32, 64, 4, stride=2),
        nn.ReLU(),
        nn.Conv2d(64, 64, 3),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(3136, 512),
        nn.ReLU(),
        nn.Linear(512, NUM_ACTIONS),
    )
    return network.eval()


def make_agent(task: Any) -> Any:
    """Wrap the network as the Atari guide describes."""
    from mlscale.rl.atari.agents.network_agent import NetworkAgent
    from mlscale.rl.atari.agents.number_format import acting_network

    network = acting_network(build_nature_cnn().to(task.device), "float32")
    return NetworkAgent(network, range(NUM_ACTIONS), task)
