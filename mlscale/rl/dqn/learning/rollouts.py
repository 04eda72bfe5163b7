"""PQN: Q-learning from fresh rollouts, without a replay buffer or a target network.

Many parallel environments replace the diversity of a replay buffer, and layer normalization
replaces the stabilizing effect of a target network.

Shape suffixes: T rollout steps; L environments; N = T x L samples; B batch size; A actions; K value
bins; S state dimensions; U minibatches of all epochs.

Source: Gallici et al. 2024, algorithm 1 and appendix B (lambda returns).
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from mlscale.core.errors import WorkFailed
from mlscale.core.training.graphs import GraphedStep
from mlscale.core.training.schedules import compute_decay_factor
from mlscale.core.training.transfers import upload
from mlscale.rl.dqn.hyperparameters import RolloutConfig
from mlscale.rl.dqn.learning.categorical import compute_target_probabilities
from mlscale.rl.dqn.learning.gradients import ADAM_BETA2, FusedAdam, clip_grad_norm
from mlscale.rl.dqn.learning.networks import get_prefixed_state_dict, load_prefixed_state_dict

if TYPE_CHECKING:
    BatchQFunction = Callable[[Tensor], Tensor]
    """Maps indices (B,) of a rollout's states to differentiable Q-values (B, A), or to the logits
    (B, A, K) of a categorical head."""

MAX_REPLAYS = 64
"""Beyond this many minibatches per rollout, each CUDA graph holds several of them."""


def compute_lambda_returns(
    r_TL: NDArray[np.float32],
    ended_TL: NDArray[np.bool_],
    value_TL: NDArray[np.float32],
    *,
    gamma: float,
    trace: float,
) -> NDArray[np.float32]:
    """Compute the Q(lambda) targets (T, L) of the actions taken in a rollout.

    G_t = r_t + discount * (1 - ended_t) * ((1 - trace) * V_t + trace * G_(t+1)), where V_t is the
    maximum Q-value of the state after step t. The recursion starts from the last V.

    Args:
        r_TL: (T, L) rewards.
        ended_TL: (T, L) whether the return ends at the step.
        value_TL: (T, L) maximum Q-values of the next states.
        gamma: Discount factor.
        trace: Lambda: 0 gives one-step targets, and 1 sums all rewards of the rollout.

    Source: Peng and Williams 1996, Q(lambda) without cutting traces at exploratory actions.
    """
    g_TL = np.empty_like(r_TL)
    next_return_L = value_TL[-1]
    for t in reversed(range(len(r_TL))):
        mixed_L = (1 - trace) * value_TL[t] + trace * next_return_L
        g_TL[t] = next_return_L = r_TL[t] + gamma * ~ended_TL[t] * mixed_L
    return g_TL


def compute_radam_rectification(step: int) -> float:
    """Compute RAdam's variance rectification factor for the learning rate at a one-based step.

    The factor is 0 for the first five steps, which only accumulate moments.

    Source: Liu et al. 2020, algorithm 2 (RAdam).
    """
    rho_inf = 2 / (1 - ADAM_BETA2) - 1
    power = ADAM_BETA2**step
    rho = rho_inf - 2 * step * power / (1 - power)
    if rho <= 5:
        return 0.0
    return math.sqrt((rho - 4) * (rho - 2) * rho_inf / ((rho_inf - 4) * (rho_inf - 2) * rho))


def _compute_squared_error(q_BA: Tensor, a_B1: Tensor, target_B: Tensor) -> tuple[Tensor, Tensor]:
    """Return half the mean squared TD error and its gradient (B, A)."""
    error_B = q_BA.gather(1, a_B1).squeeze(1) - target_B
    gradient_BA = q_BA.new_zeros(q_BA.shape)
    gradient_BA.scatter_(1, a_B1, error_B.unsqueeze(1) / len(error_B))
    return 0.5 * error_B.square().mean(), gradient_BA


def _compute_cross_entropy(
    logits_BAK: Tensor, a_B1: Tensor, target_B: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the mean cross-entropy with the binned targets and its gradient (B, A, K)."""
    index_B1K = a_B1.unsqueeze(2).expand(-1, 1, logits_BAK.shape[2])
    log_probs_B1K = logits_BAK.gather(1, index_B1K).log_softmax(dim=2)
    target_B1K = compute_target_probabilities(target_B).unsqueeze(1)
    gradient_BAK = logits_BAK.new_zeros(logits_BAK.shape)
    gradient_BAK.scatter_(1, index_B1K, (log_probs_B1K.exp() - target_B1K) / len(target_B))
    return -(target_B1K * log_probs_B1K).sum() / len(target_B), gradient_BAK


class _RolloutTensors:
    """The inputs and losses of a rollout's updates, at the fixed addresses that CUDA graphs need.

    Attributes:
        sizes: The sizes of an epoch's minibatches.
        order_UB: (U, B) sample indices of each minibatch. A smaller one uses a part of its row.
        update_1: (1,) index of the next minibatch.
    """

    def __init__(self, s_NS: Tensor, config: RolloutConfig) -> None:
        num_samples = len(s_NS)
        starts = range(0, num_samples, config.batch_size)
        self.sizes = [min(config.batch_size, num_samples - start) for start in starts]
        num_updates = config.epochs * len(self.sizes)
        zeros = functools.partial(torch.zeros, device=s_NS.device)
        self.s_NS = s_NS
        self.a_N1 = zeros(num_samples, 1, dtype=torch.int64)
        self.target_N = zeros(num_samples)
        self.order_UB = zeros(num_updates, self.sizes[0], dtype=torch.int64)
        # Only the CPU's fused Adam reads its learning rate in double precision.
        self.lr_U = zeros(num_updates, dtype=torch.float64 if s_NS.is_cpu else torch.float32)
        self.loss_U = zeros(num_updates)
        self.update_1 = zeros(1, dtype=torch.int64)

    def load(
        self,
        a_N: NDArray[np.int64],
        target_N: NDArray[np.float32],
        orders: Sequence[NDArray[np.int64]],
        lrs: Sequence[float],
    ) -> None:
        """Start a rollout, given each epoch's order of samples and each update's learning rate."""
        padding = self.sizes[0] - self.sizes[-1]
        order_UB = np.pad(np.stack(orders), ((0, 0), (0, padding)))
        for tensor, values in (
            (self.a_N1, a_N),
            (self.target_N, target_N),
            (self.order_UB, order_UB),
            (self.lr_U, lrs),
        ):
            source = torch.as_tensor(values, dtype=tensor.dtype).view_as(tensor)
            tensor.copy_(upload(source, tensor.device))
        self.update_1.zero_()


class PqnLearner:
    """A Q-network and its RAdam optimizer, trained on one rollout at a time.

    Args:
        network: Maps states (B, S...) to Q-values (B, A); it is updated in place.
        config: Learning rate, batch size and number of epochs.
        rng: RNG that shuffles the samples.
        device: Torch device of the network.
        make_q_function: Given a rollout's states, returns the function that is trained on
            minibatches of them. Default: the network.
    """

    def __init__(
        self,
        network: nn.Module,
        config: RolloutConfig,
        rng: np.random.Generator,
        device: str,
        make_q_function: Callable[[Tensor], BatchQFunction] | None = None,
    ) -> None:
        self.network = network.to(device)
        self._parameters = list(self.network.parameters())
        self._make_q_function = make_q_function or self._make_default_q_function
        self._adam = FusedAdam(self.network, config.lr, config.adam_eps)
        self._config = config
        self._rng = rng
        self._num_updates = 0
        self._rollout: _RolloutTensors | None = None
        self._steps: list[GraphedStep] = []

    def learn(
        self,
        s_NS: Tensor,
        a_N: NDArray[np.int64],
        target_N: NDArray[np.float32],
        progress: float,
        lr_scale: float = 1.0,
    ) -> float:
        """Train on a rollout for the configured number of epochs and return the mean loss.

        Args:
            s_NS: (N, S...) states, on the device. Pass the same tensor with new contents each
                time, because CUDA graphs are captured for it.
            a_N: (N,) actions taken.
            target_N: (N,) TD targets of those actions.
            progress: Fraction of training completed, for the learning rate schedule.
            lr_scale: Factor on the scheduled learning rate.

        Raises:
            WorkFailed: A loss is NaN or infinite.
        """
        config = self._config
        if self._rollout is None or self._rollout.s_NS is not s_NS:
            self._rollout = _RolloutTensors(s_NS, config)
            self._steps = self._make_steps(self._rollout)
        rollout = self._rollout
        lr = config.lr * compute_decay_factor(progress, "linear", config.lr_last) * lr_scale
        updates = range(self._num_updates + 1, self._num_updates + len(rollout.lr_U) + 1)
        lrs = [lr * compute_radam_rectification(update) for update in updates]
        orders = [self._rng.permutation(len(a_N)) for _ in range(config.epochs)]
        rollout.load(a_N, target_N, orders, lrs)
        self._q_function = self._make_q_function(s_NS)
        for step in self._steps:
            step()
        del self._q_function  # which may hold the rollout's patches
        self._num_updates += len(updates)
        loss = float(rollout.loss_U.mean())
        if not math.isfinite(loss):
            raise WorkFailed(
                f"training diverged: the loss became {loss}",
                "try a lower rollout.lr in a --config file",
            )
        return loss

    def _make_default_q_function(self, s_NS: Tensor) -> BatchQFunction:
        return lambda index_B: self.network(s_NS[index_B])

    def _make_steps(self, rollout: _RolloutTensors) -> list[GraphedStep]:
        """Return the steps of all epochs. Those with the same minibatch sizes share a graph."""

        def list_state() -> list[Tensor]:
            moments = self._adam.state_dict("adam").values()
            return [*self._parameters, *moments, rollout.loss_U, rollout.update_1]

        @functools.cache
        def make_step(sizes: tuple[int, ...]) -> GraphedStep:
            train = functools.partial(self._train_minibatches, rollout, sizes)
            return GraphedStep(train, rollout.s_NS.device, name="PQN update", state=list_state)

        sizes = self._config.epochs * tuple(rollout.sizes)
        count = math.ceil(len(sizes) / MAX_REPLAYS)
        return [make_step(sizes[start : start + count]) for start in range(0, len(sizes), count)]

    def _train_minibatches(self, rollout: _RolloutTensors, sizes: Sequence[int]) -> None:
        update_1 = rollout.update_1
        for size in sizes:
            index_B = rollout.order_UB.index_select(0, update_1)[0, :size]
            lr = rollout.lr_U.index_select(0, update_1)[0]
            outputs = self._q_function(index_B)
            loss = self._update(outputs, rollout.a_N1[index_B], rollout.target_N[index_B], lr)
            rollout.loss_U.index_copy_(0, update_1, loss[None])
            update_1.add_(1)

    def _update(self, outputs: Tensor, a_B1: Tensor, target_B: Tensor, lr: Tensor) -> Tensor:
        """Take one Adam step at a rectified rate, and return the loss from before the step."""
        compute_loss = _compute_squared_error if outputs.dim() == 2 else _compute_cross_entropy
        loss, output_gradient = compute_loss(outputs.detach(), a_B1, target_B)
        gradients = list(torch.autograd.grad(outputs, self._parameters, output_gradient))
        if self._config.max_grad_norm is not None:
            clip_grad_norm(gradients, self._config.max_grad_norm)
        self._adam.step(gradients, lr)
        return loss

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the weights, optimizer state and RNG state for a checkpoint."""
        tensors = {
            **get_prefixed_state_dict(self.network, "online"),
            **self._adam.state_dict("adam"),
        }
        return tensors, {"updates": self._num_updates, "rng": self._rng.bit_generator.state}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the checkpoint state returned by `state_dict`."""
        load_prefixed_state_dict(self.network, "online", tensors)
        self._adam.load_state_dict("adam", tensors)
        self._num_updates = int(state["updates"])
        self._rng.bit_generator.state = state["rng"]
