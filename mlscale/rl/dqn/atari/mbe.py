"""Model-based exploration from pixels: take the action with the most novel predicted latent.

It differs from Gou and Liu 2019, whose states have at most eight dimensions, for these reasons:

- The state is the Q-network's features in float32. Pixel distances are uninformative, a second
  encoder is costly, and bfloat16 rounds away small objects.
- The model predicts the change of the features, which is small relative to them.
- An exploratory action is repeated, because after one step the features barely depend on it.
- The model is updated once per exploratory action. It has no other use, and costs as much to update
  as the Q-network.

Shape suffixes: L environments; B batch size; A actions; D latent features; H hidden units.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import WorkFailed
from mlscale.rl.dqn.atari.config import LatentMbeConfig
from mlscale.rl.dqn.atari.density import NoveltyEstimator
from mlscale.rl.dqn.exploration.base import ExplorationStrategy
from mlscale.rl.dqn.exploration.moments import EmaMeanStd
from mlscale.rl.dqn.learning.gradients import FusedAdam
from mlscale.rl.dqn.learning.networks import (
    compute_glorot_bound,
    get_prefixed_state_dict,
    load_prefixed_state_dict,
)
from mlscale.rl.dqn.replay.buffer import BaseReplayBuffer

if TYPE_CHECKING:
    from torch import Tensor, nn

    FloatArray = NDArray[np.float32]

VISITED_STATS_DECAY = 0.999
"""EMA decay of the visited latents' statistics, per vectorized step."""
CANDIDATES_PER_SAMPLE = 8
"""Sequences sampled per training example; under the greedy policy, few repeat one action."""
MODEL_STATS_DECAY = 0.99
"""EMA decay of the dynamics model's normalization statistics, per update."""
MIN_CHANGE_SCALE = np.float32(1e-6)
"""Lower bound on the RMS latent change, in standard deviations; a batch may have no motion."""


class LatentEncoder(Protocol):
    """Encodes frame stacks as latent vectors."""

    def encode(self, frames_NFHW: Tensor) -> Tensor:
        """Encode a tensor of states as latents (N, D)."""

    def __call__(self, frames_NFHW: NDArray[Any]) -> NDArray[np.float32]:
        """Encode a NumPy array of states as latents (N, D)."""


class IdentityEncoder:
    """The encoder for states that are already latents, because acting computed them."""

    def encode(self, frames_NFHW: Tensor) -> Tensor:
        """Return a tensor of latents (N, D) unchanged."""
        return frames_NFHW

    def __call__(self, frames_NFHW: NDArray[Any]) -> NDArray[np.float32]:
        """Return a NumPy array of latents (N, D) unchanged."""
        return frames_NFHW


class LatentExplorer(ExplorationStrategy):
    """Takes the action whose predicted next latent is most novel.

        action = argmax_a novelty(standardize(dynamics(encode(s), a)))

    An exploratory action is repeated for several steps, and the dynamics model predicts the effect
    of the whole repeat: one step of four frames changes a latent too little to distinguish actions.
    The model trains on replayed sequences in which any policy repeated one action, at least once
    per exploratory action. If those are rare, it may lag behind the encoder, but then it also
    matters little.

    Latents are standardized with statistics of the last few thousand steps before scoring, because
    low-variance features also carry information about the state. They are float32, because bfloat16
    rounding hides small moving objects. Actions are random until the model has been updated and two
    latents have been seen. Ties are broken at random.

    Args:
        num_actions: Number of discrete actions A.
        num_features: Latent dimension D.
        latents: Encodes frame stacks as latents.
        dynamics: Predicts the next latents.
        density: Scores novelty against the visited latents.
        config: Batch size and schedule of the dynamics model updates.
        hold_steps: Number of steps for which an exploratory action is repeated.
        rng: RNG for random actions and training batches.

    Source: Gou and Liu 2019, algorithm 1, applied to latents instead of states.
    """

    def __init__(
        self,
        num_actions: int,
        num_features: int,
        latents: LatentEncoder,
        dynamics: LatentDynamics,
        density: NoveltyEstimator,
        config: LatentMbeConfig,
        hold_steps: int,
        rng: np.random.Generator,
    ) -> None:
        self._num_actions = num_actions
        self._latents = latents
        self._dynamics = dynamics
        self._density = density
        self._config = config
        self._hold_steps = hold_steps
        self._rng = rng
        self._visited = EmaMeanStd(num_features, VISITED_STATS_DECAY)
        self._num_due = 0  # pending updates; always 0 at a checkpoint, which follows `learn`

    def act(self, s_LD: NDArray[Any]) -> NDArray[np.int64]:
        """Return the action (L,) with the most novel predicted next latent for each state."""
        self._num_due += len(s_LD) * self._config.fits_per_action
        if self._density.num_seen < 2 or not self._dynamics.num_fits:
            return self._rng.integers(0, self._num_actions, len(s_LD))
        next_LAD = self._dynamics.predict(self._latents(s_LD))
        next_ND = self._standardize(next_LAD.reshape(-1, next_LAD.shape[-1]))
        novelty_LA = self._density.novelty(next_ND).reshape(next_LAD.shape[:2])
        # The best actions get a random key in [0, 1) and the others -1, so ties break at random.
        best_L1 = novelty_LA.max(axis=1, keepdims=True)
        tie_break_LA = np.where(novelty_LA == best_L1, self._rng.random(novelty_LA.shape), -1.0)
        self.novelty = float(best_L1[0, 0])
        a_L: NDArray[np.int64] = tie_break_LA.argmax(axis=1)
        return a_L

    def observe(self, s_tm1_LD: NDArray[Any], s_t_LD: NDArray[Any]) -> None:
        """Encode the new states (L, 4, 84, 84) and add them to the visited latents."""
        z_LD = self._latents(s_t_LD)
        self._visited = self._visited.with_batch(z_LD)
        self._density.add(self._standardize(z_LD))

    def _standardize(self, z_ND: NDArray[np.float32]) -> NDArray[np.float32]:
        return (z_ND - self._visited.mean) / self._visited.std

    def learn(self, buffer: BaseReplayBuffer, step: int) -> None:
        """Update the dynamics model for each exploratory action taken since the last call."""
        config = self._config
        num_fits, self._num_due = self._num_due, 0
        if step >= config.fit_from_steps and len(buffer):
            for _ in range(num_fits):
                self._fit(buffer)

    def _fit(self, buffer: BaseReplayBuffer) -> None:
        config = self._config
        index_N = buffer.steps.sample_indices(CANDIDATES_PER_SAMPLE * config.batch_size, self._rng)
        index_N = index_N[buffer.steps.is_single_action(index_N, self._hold_steps)]
        if not len(index_N):
            return
        # `np.resize` repeats the sequences if there are too few for a batch.
        batch = buffer.take(np.resize(index_N, config.batch_size), n_step=self._hold_steps)
        z_tm1_BD = self._latents.encode(batch.s_tm1_BD)
        z_t_BD = self._latents.encode(batch.s_t_BD)
        self._dynamics.fit(z_tm1_BD, batch.a_tm1_B, z_t_BD)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the state of the dynamics model, novelty estimator, statistics and RNG."""
        dynamics_tensors, dynamics = self._dynamics.state_dict()
        density_tensors, density = self._density.state_dict()
        return {**dynamics_tensors, **density_tensors}, {
            "dynamics": dynamics,
            "density": density,
            "visited": self._visited.state_dict(),
            "rng": self._rng.bit_generator.state,
            "novelty": self.novelty,
        }

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the state of the dynamics model, novelty estimator, statistics and RNG."""
        self._dynamics.load_state_dict(tensors, state["dynamics"])
        self._density.load_state_dict(tensors, state["density"])
        self._visited = EmaMeanStd.from_state_dict(state["visited"])
        self._rng.bit_generator.state = state["rng"]
        self.novelty = state["novelty"]


class LatentDynamics:
    """Predicts the next latent of every action with a one-hidden-layer MLP.

        z_next = z + std * rms * MLP((z - mean) / std, a)

    The inputs are standardized. The outputs are changes, in units of the input standard deviations
    times the running RMS of such changes. Without this scaling the model would learn almost nothing
    from an untrained encoder, whose features are nearly constant. The first layer is a linear map
    of the latent plus an action embedding, so all actions of a state share one matmul.
    """

    def __init__(
        self, num_features: int, num_actions: int, hidden: int, lr: float, rng: np.random.Generator
    ) -> None:
        self._network = _make_network(num_features, num_actions, hidden, rng)
        self._adam = FusedAdam(self._network, lr)
        # NumPy views of the weights, which Adam updates in place.
        self._weights = {
            name: parameter.detach().numpy() for name, parameter in self._network.named_parameters()
        }
        self._latents = EmaMeanStd(num_features, MODEL_STATS_DECAY)
        self._changes = EmaMeanStd(1, MODEL_STATS_DECAY)

    @property
    def num_fits(self) -> int:
        """The number of gradient steps taken so far."""
        return self._latents.num_added

    def fit(self, z_tm1_BD: Tensor, a_B: Tensor, z_t_BD: Tensor) -> float:
        """Take one Adam step on latent transitions and return the loss from before the step.

        Args:
            z_tm1_BD: (B, D) latents; no gradient flows back to the encoder.
            a_B: (B,) action indices.
            z_t_BD: (B, D) next latents.

        Returns:
            The MSE of the normalized changes. Predicting no change gives about 1.

        Raises:
            WorkFailed: The loss is NaN or infinite. The model is unchanged.
        """
        import torch

        z_BD = z_tm1_BD.detach().numpy()
        next_BD = z_t_BD.detach().numpy()
        with np.errstate(invalid="ignore", over="ignore"):  # detected in the loss below
            latents = self._latents.with_batch(z_BD)
            changes_BD = (next_BD - z_BD) / latents.std
            changes = self._changes.with_batch(changes_BD.reshape(-1, 1))
            scale = max(changes.root_mean_square, MIN_CHANGE_SCALE)
            target_BD = torch.from_numpy(changes_BD / scale)
        x_BD = torch.from_numpy((z_BD - latents.mean) / latents.std)
        network: Any = self._network
        hidden_BH = torch.relu(network.of_latent(x_BD) + network.of_action(a_B))
        loss = (network.out(hidden_BH) - target_BD).square().mean()
        value = float(loss.item())
        if not math.isfinite(value):
            raise WorkFailed(f"the latent dynamics model diverged: its loss became {value}")
        self._adam.step(torch.autograd.grad(loss, list(self._network.parameters())))
        self._latents = latents
        self._changes = changes
        return value

    def predict(self, z_LD: FloatArray) -> FloatArray:
        """Predict the next latent (L, A, D) of every action from latents (L, D).

        Before the first update, the prediction equals the input.
        """
        weights = self._weights
        latents = self._latents
        x_LD = (z_LD - latents.mean) / latents.std
        of_latent_LH = x_LD @ weights["of_latent.weight"].T + weights["of_latent.bias"]
        hidden_LAH = of_latent_LH[:, None] + weights["of_action.weight"]
        np.maximum(hidden_LAH, 0.0, out=hidden_LAH)
        num_envs, num_actions, hidden = hidden_LAH.shape
        change_ND = hidden_LAH.reshape(-1, hidden) @ weights["out.weight"].T
        change_ND += weights["out.bias"]
        change_ND *= latents.std * self._changes.root_mean_square
        next_LAD: FloatArray = change_ND.reshape(num_envs, num_actions, -1)
        next_LAD += z_LD[:, None]
        return next_LAD

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the weights, optimizer state and normalization statistics for a checkpoint."""
        tensors = {
            **get_prefixed_state_dict(self._network, "latent_model"),
            **self._adam.state_dict("latent_adam"),
        }
        statistics = {"latents": self._latents.state_dict(), "changes": self._changes.state_dict()}
        return tensors, statistics

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the checkpoint state returned by `state_dict`."""
        load_prefixed_state_dict(self._network, "latent_model", tensors)
        self._adam.load_state_dict("latent_adam", tensors)
        self._latents = EmaMeanStd.from_state_dict(state["latents"])
        self._changes = EmaMeanStd.from_state_dict(state["changes"])


def _make_network(
    num_features: int, num_actions: int, hidden: int, rng: np.random.Generator
) -> nn.Module:
    """Create the layers `of_latent` (D to H), `of_action` (H-dim embedding) and `out` (H to D)."""
    import torch
    from torch import nn

    network = nn.ModuleDict(
        {
            "of_latent": nn.Linear(num_features, hidden),
            "of_action": nn.Embedding(num_actions, hidden),
            "out": nn.Linear(hidden, num_features),
        }
    )
    first = compute_glorot_bound(num_features + num_actions, hidden)
    bounds = {
        "of_latent": first,
        "of_action": first,
        "out": compute_glorot_bound(hidden, num_features),
    }
    with torch.no_grad():
        for name, layer in network.items():
            weight: Any = layer.weight
            bound = bounds[name]
            weight.copy_(torch.from_numpy(rng.uniform(-bound, bound, tuple(weight.shape))))
            if isinstance(layer, nn.Linear):
                layer.bias.zero_()
    return network
