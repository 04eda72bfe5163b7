"""Learning action values from the steps just played: no replay and no target network.

Many emulators side by side stand in for a replay's variety, and layer normalization in the network
for the target network's steadiness (PQN).

Shape letters: T steps; L lanes; N = T x L samples; B samples of a batch; A actions; S whatever a
state is made of.

Source: Gallici et al. 2024, algorithm 1 and appendix B (lambda returns).
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import WorkFailed
from mlscale.core.training.schedules import fallen
from mlscale.rl.dqn.learning.gradients import BETA2, FusedAdam, clip_norm
from mlscale.rl.dqn.learning.networks import load_weights, tensors_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray
    from torch import Tensor, nn

    from mlscale.rl.dqn.config import RolloutConfig

    BatchValues = Callable[[Tensor], Tensor]
    """From indices (B,) of a rollout's states to their values (B, A), recorded for gradients."""


def lambda_returns(
    r_TL: NDArray[np.float32],
    ended_TL: NDArray[np.bool_],
    value_TL: NDArray[np.float32],
    *,
    discount: float,
    trace: float,
) -> NDArray[np.float32]:
    """Return the targets (T, L) of the values of the actions taken.

    G_t = r_t + discount * (1 - ended_t) * ((1 - trace) * V_t + trace * G_(t+1)), where V_t is the
    largest action value of the state that step t arrived at, and the last G is that V.

    Args:
        r_TL: (T, L) rewards of the steps.
        ended_TL: (T, L) whether no reward follows a step.
        value_TL: (T, L) largest action values of the states arrived at.
        discount: Discount per step.
        trace: Lambda: 0 for one-step targets, 1 for sums of all rewards of the rollout.

    Source: Peng and Williams 1996, Q(lambda) without cutting at exploratory actions.
    """
    g_TL = np.empty_like(r_TL)
    following_L = value_TL[-1]
    for t in reversed(range(len(r_TL))):
        mixed_L = (1 - trace) * value_TL[t] + trace * following_L
        g_TL[t] = following_L = r_TL[t] + discount * ~ended_TL[t] * mixed_L
    return g_TL


def rectified(step: int) -> float:
    """Return the share of the learning rate at a step of Adam, from 1, that its variance allows.

    The first five steps, of which nothing is known yet, only gather moments.

    Source: Liu et al. 2020, algorithm 2 (RAdam).
    """
    last = 2 / (1 - BETA2) - 1
    power = BETA2**step
    length = last - 2 * step * power / (1 - power)
    if length <= 5:
        return 0.0
    return math.sqrt((length - 4) * (length - 2) * last / ((last - 4) * (last - 2) * length))


class RolloutLearner:
    """A value network and its optimizer, learning from one rollout after another.

    Args:
        network: Gives action values (B, A) of states (B, S...); it is updated in place.
        config: Rates and sizes.
        rng: Shuffles the samples.
        device: Torch device of the network.
        values_of: Given a rollout's states, a faster way to the network's values than calling it.

    Attributes:
        network: As given.
    """

    def __init__(
        self,
        network: nn.Module,
        config: RolloutConfig,
        rng: np.random.Generator,
        device: str,
        values_of: Callable[[Tensor], BatchValues] | None = None,
    ) -> None:
        self.network = network.to(device)
        self._parameters = list(self.network.parameters())
        self._values_of = values_of or self._network_values
        self._adam = FusedAdam(self.network, config.lr, config.adam_eps)
        self._config, self._rng, self._device = config, rng, device
        self._num_updates = 0

    def learn(
        self, s_NS: Tensor, a_N: NDArray[np.int64], target_N: NDArray[np.float32], done: float
    ) -> float:
        """Go through the samples of a rollout some times and return the mean loss.

        Args:
            s_NS: (N, S...) states, on the CPU.
            a_N: (N,) actions taken.
            target_N: (N,) what their values should have been.
            done: Share of the training that is done, for the learning rate.

        Raises:
            WorkFailed: A loss is NaN or infinite.
        """
        import torch

        config, losses = self._config, []
        lr = config.lr * fallen(done, "linear", config.lr_last)
        actions_N1 = torch.from_numpy(a_N).unsqueeze(1).to(self._device)
        targets_N = torch.from_numpy(target_N).to(self._device)
        values = self._values_of(s_NS)
        for _ in range(config.epochs):
            order_N = torch.from_numpy(self._rng.permutation(len(a_N)))
            for index_B in torch.split(order_N, config.batch):
                q_BA = values(index_B)
                losses.append(self._update(q_BA, actions_N1[index_B], targets_N[index_B], lr))
        loss = float(torch.stack(losses).mean())
        if not math.isfinite(loss):
            raise WorkFailed(f"training diverged: the loss became {loss}", "try a lower rollout.lr")
        return loss

    def _network_values(self, s_NS: Tensor) -> BatchValues:
        return lambda index_B: self.network(s_NS[index_B].to(self._device))

    def _update(self, q_BA: Tensor, a_B1: Tensor, target_B: Tensor, lr: float) -> Tensor:
        """Take one step of Adam and return half the mean squared error before it."""
        import torch

        error_B = q_BA.detach().gather(1, a_B1).squeeze(1) - target_B
        gradient_BA = torch.zeros_like(q_BA)
        gradient_BA.scatter_(1, a_B1, error_B.unsqueeze(1) / len(error_B))
        gradients = list(torch.autograd.grad(q_BA, self._parameters, gradient_BA))
        if self._config.max_grad_norm is not None:
            clip_norm(gradients, self._config.max_grad_norm)
        self._num_updates += 1
        self._adam.step(gradients, lr * rectified(self._num_updates))
        return 0.5 * error_B.square().mean()

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return weights, the optimizer's state and the generator, for a checkpoint."""
        tensors = {**tensors_of(self.network, "online"), **self._adam.saved("adam")}
        return tensors, {"updates": self._num_updates, "rng": self._rng.bit_generator.state}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        load_weights(self.network, "online", tensors)
        self._adam.load("adam", tensors)
        self._num_updates = int(state["updates"])
        self._rng.bit_generator.state = state["rng"]
