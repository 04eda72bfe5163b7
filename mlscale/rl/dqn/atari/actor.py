"""PQN's inference during a rollout, one group of environments at a time.

A group's observations are copied to the device once, and stay there for the update. Its Q-values
and features come back in one copy.

Shape suffixes: T rollout steps; L environments; G environments of a group; N = T x L samples; S
side length; F stacked frames; A actions; D features.
"""

from __future__ import annotations

import functools

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from mlscale.core.training.graphs import GraphedStep
from mlscale.core.training.transfers import upload
from mlscale.rl.dqn.atari.networks import AtariQNetwork
from mlscale.rl.dqn.atari.screens import SyncAtariVectorEnv


class RolloutActor:
    """Evaluates the T + 1 states of a rollout as they occur, and keeps the first T for training.

    Args:
        envs: Provides the current observations.
        network: The Q-network, on `device`.
        num_steps: T.
        num_features: D.
        device: The network's device.

    Attributes:
        states_NFSS: (N, F, S, S) the rollout's states, on the device.
        q_TLA: (T + 1, L, A) Q-values.
        z_TLD: (T + 1, L, D) encoder features.
    """

    def __init__(
        self,
        envs: SyncAtariVectorEnv,
        network: AtariQNetwork,
        num_steps: int,
        num_features: int,
        device: str,
    ) -> None:
        self._envs = envs
        self._network = network
        self._frames_LSSF = torch.empty(envs.states.shape, dtype=torch.uint8, device=device)
        self._states_TLSSF = self._frames_LSSF.new_empty(num_steps, *envs.states.shape)
        self.states_NFSS = self._states_TLSSF.flatten(0, 1).permute(0, 3, 1, 2)
        num_actions = len(envs.action_ids)
        shape = len(envs.states), num_actions + num_features
        self._outputs = torch.zeros(shape, device=device)
        self._host_outputs = np.zeros((num_steps + 1, *shape), np.float32)
        self.q_TLA, self.z_TLD = np.split(self._host_outputs, [num_actions], axis=2)
        self._is_evaluated = np.zeros((num_steps + 1, len(envs.groups)), np.bool_)
        self._steps = [
            GraphedStep(
                functools.partial(self._write_outputs, members),
                device,
                name="PQN inference",
                state=lambda: [self._outputs],
            )
            for members in envs.groups
        ]

    def start_rollout(self) -> None:
        """Forget the outputs of the previous rollout."""
        self._is_evaluated[:] = False

    def evaluate(self, t: int, group: int) -> None:
        """Evaluate a group's current observations as state `t`, unless that has been done."""
        if self._is_evaluated[t, group]:
            return
        self._is_evaluated[t, group] = True
        members = self._envs.groups[group]
        frames_GSSF = self._upload(self._envs.states[members])
        self._frames_LSSF[members].copy_(frames_GSSF)
        self._steps[group]()
        if t < len(self._states_TLSSF):
            self._states_TLSSF[t, members].copy_(frames_GSSF)
        self._host_outputs[t, members] = self._outputs[members].cpu().numpy()

    def evaluate_all(self, t: int) -> None:
        """Call `evaluate` for each group."""
        for group in range(len(self._steps)):
            self.evaluate(t, group)

    def compute_value(self, frames_SSF: NDArray[np.uint8]) -> np.float32:
        """Return the maximum Q-value of an observation that is not a state of the rollout."""
        q_1A, _ = self._run_network(self._upload(frames_SSF[None]))
        return np.float32(q_1A.max().item())

    def _upload(self, frames: NDArray[np.uint8]) -> Tensor:
        return upload(torch.from_numpy(frames), self._outputs.device)

    def _write_outputs(self, members: slice) -> None:
        self._outputs[members] = torch.cat(self._run_network(self._frames_LSSF[members]), dim=1)

    @torch.no_grad()
    def _run_network(self, frames_GSSF: Tensor) -> tuple[Tensor, Tensor]:
        z_GD = self._network.features(frames_GSSF.permute(0, 3, 1, 2))
        return self._network.head(z_GD), z_GD
