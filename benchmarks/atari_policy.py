"""The networks that the methods in `atari_eval.py` run, and their mlscale agents."""

from __future__ import annotations

from pathlib import Path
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


class OwnModule(nn.Module):
    """The same CNN with its own `forward`, which gets no incremental inference by default."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = build_nature_cnn()

    def forward(self, frames: torch.Tensor) -> torch.Tensor:
        """Return the action values."""
        return self.layers(frames)


def load_bundled_network(game: str) -> nn.Module:
    """Load the network of the bundled `dqn_mbe`, which takes uint8 frames."""
    from safetensors.torch import load_file

    from mlscale.rl.dqn.atari import networks

    weights = load_file(Path(networks.__file__).parent / f"weights/dqn_mbe-{game}.safetensors")
    network = networks.make_atari_q_network("compact", NUM_ACTIONS)
    network.load_state_dict(weights)
    return network.eval()


def make_agent(task: Any) -> Any:
    """Return the agent of the `nn.Sequential`."""
    return wrap_network(build_nature_cnn(), task)


def make_module_agent(task: Any) -> Any:
    """Return the agent of `OwnModule`."""
    return wrap_network(OwnModule().eval(), task)


def wrap_network(module: nn.Module, task: Any) -> Any:
    """Wrap a network as the Atari guide describes."""
    from mlscale.rl.atari.agents.network_agent import NetworkAgent
    from mlscale.rl.atari.agents.number_format import acting_network

    network = acting_network(module.to(task.device), "float32")
    return NetworkAgent(network, range(NUM_ACTIONS), task)
