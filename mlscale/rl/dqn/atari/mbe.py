"""Model-based exploration from pixels: among latents, go where the least familiar one is.

Shape letters: L lanes; B transitions; A actions; D features of a latent; H hidden units.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from mlscale.core.errors import WorkFailed
from mlscale.rl.dqn.exploration.base import Explorer
from mlscale.rl.dqn.exploration.moments import DecayingMoments
from mlscale.rl.dqn.learning.gradients import FusedAdam
from mlscale.rl.dqn.learning.networks import glorot_bound, load_weights, tensors_of

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor, nn

    from mlscale.rl.dqn.atari.config import LatentMbeConfig
    from mlscale.rl.dqn.atari.density import Density
    from mlscale.rl.dqn.replay.memory import Memory

    FloatArray = NDArray[np.float32]

VISITED_DECAY = 0.999
"""Per step of all lanes."""
CANDIDATES = 8
"""Stretches drawn for each one fitted: with values acting, few are of one action."""
STATISTICS_DECAY = 0.99
"""Per fit."""
SMALLEST_SCALE = np.float32(1e-6)
"""Of changes, in standard deviations of the latents: nothing may have moved in a batch."""


class Encoder(Protocol):
    """Latents of states: those that a network makes of frames."""

    def of(self, frames_NFHW: Tensor) -> Tensor:
        """Return the latents (N, D) of states."""

    def __call__(self, frames_NFHW: NDArray[Any]) -> NDArray[np.float32]:
        """Return the latents (N, D) of states."""


class AsTheyAre:
    """Latents of states that are latents already, since acting needed them."""

    def of(self, frames_NFHW: Tensor) -> Tensor:
        """Return the latents (N, D) given."""
        return frames_NFHW

    def __call__(self, frames_NFHW: NDArray[Any]) -> NDArray[np.float32]:
        """Return the latents (N, D) given."""
        return frames_NFHW


class LatentExplorer(Explorer):
    """Of the actions' predicted next latents takes the least familiar one.

    An exploratory action is held for some steps, and the model is one of the whole hold: a single
    step of four frames moves a latent too little to tell the actions apart. It is fitted to
    replayed stretches in which one action was held, by whichever policy, once or more for every
    action asked for: where few are, it may lag behind the encoder, and little is lost. What the
    density sees is standardized by the features of the last thousands of steps: those that hardly
    vary tell where one is, too. Actions are random until the model was fitted and there are
    latents to compare with; equally unfamiliar ones are chosen among at random.

    Args:
        num_actions: A.
        num_features: D.
        latents: From frames to latents.
        dynamics: Predicts next latents.
        density: Knows the latents visited.
        config: When and how the model is fitted.
        hold_steps: Steps an exploratory action is held for.
        rng: Draws random actions and the transitions to fit.

    Source: Gou and Liu 2019, algorithm 1, on latents instead of states.
    """

    def __init__(
        self,
        num_actions: int,
        num_features: int,
        latents: Encoder,
        dynamics: LatentDynamics,
        density: Density,
        config: LatentMbeConfig,
        hold_steps: int,
        rng: np.random.Generator,
    ) -> None:
        self._num_actions, self._latents = num_actions, latents
        self._dynamics, self._density, self._config = dynamics, density, config
        self._hold_steps, self._rng = hold_steps, rng
        self._visited = DecayingMoments(num_features, VISITED_DECAY)
        self._num_due = 0  # updates; none when a state is saved: the trainer acts, then learns

    def act(self, s_LD: NDArray[Any]) -> NDArray[np.int64]:
        """Return the action (L,) with the least familiar predicted next latent of each state."""
        self._num_due += len(s_LD) * self._config.fits_per_action
        if self._density.num_seen < 2 or not self._dynamics.num_fits:
            return self._rng.integers(0, self._num_actions, len(s_LD))
        next_LAD = self._dynamics.predict(self._latents(s_LD))
        next_ND = self._standardise(next_LAD.reshape(-1, next_LAD.shape[-1]))
        novelty_LA = self._density.novelty(next_ND).reshape(next_LAD.shape[:2])
        best_L1 = novelty_LA.max(axis=1, keepdims=True)
        tie_break_LA = np.where(novelty_LA == best_L1, self._rng.random(novelty_LA.shape), -1.0)
        self.novelty = float(best_L1[0, 0])
        a_L: NDArray[np.int64] = tie_break_LA.argmax(axis=1)
        return a_L

    def observe(self, s_tm1_LD: NDArray[Any], s_t_LD: NDArray[Any]) -> None:
        """Take in the states (L, 4, 84, 84) before and after a step."""
        z_LD = self._latents(s_t_LD)
        self._visited = self._visited.with_batch(z_LD)
        self._density.add(self._standardise(z_LD))

    def _standardise(self, z_ND: NDArray[np.float32]) -> NDArray[np.float32]:
        return (z_ND - self._visited.mean) / self._visited.std

    def learn(self, memory: Memory, step: int) -> None:
        """Fit the model as often as actions were chosen since."""
        config = self._config
        num_fits, self._num_due = self._num_due, 0
        if step >= config.fit_from_steps and len(memory):
            for _ in range(num_fits):
                self._fit(memory)

    def _fit(self, memory: Memory) -> None:
        config = self._config
        index_N = memory.steps.draw(CANDIDATES * config.batch, self._rng)
        index_N = index_N[memory.steps.held(index_N, self._hold_steps)]
        if not len(index_N):
            return
        batch = memory.take(np.resize(index_N, config.batch), n_step=self._hold_steps)
        z_tm1_BD, z_t_BD = self._latents.of(batch.s_tm1_BD), self._latents.of(batch.s_t_BD)
        self._dynamics.fit(z_tm1_BD, batch.a_tm1_B, z_t_BD)

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return model, density and generator."""
        dynamics_tensors, dynamics = self._dynamics.saved()
        density_tensors, density = self._density.saved()
        return {**dynamics_tensors, **density_tensors}, {
            "dynamics": dynamics,
            "density": density,
            "visited": self._visited.saved(),
            "rng": self._rng.bit_generator.state,
            "novelty": self.novelty,
        }

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put model, density and generator back."""
        self._dynamics.load(tensors, state["dynamics"])
        self._density.load(tensors, state["density"])
        self._visited = DecayingMoments.loaded(state["visited"])
        self._rng.bit_generator.state = state["rng"]
        self.novelty = state["novelty"]


class LatentDynamics:
    """Predicts the next latent of every action from the latent of a state.

    A perceptron with one hidden layer sees standardized features, and gives the changes in units
    of those standard deviations times the running root mean square of such changes. Without that
    it would learn next to nothing of an untrained encoder, whose features hardly vary beside what
    is constant in them. The first layer is a product with the latent plus a row per action, so
    that all actions of a state share one product.

    Args:
        num_features: D.
        num_actions: A.
        hidden: H.
        lr: Learning rate of Adam.
        rng: Draws the first weights.
    """

    def __init__(
        self, num_features: int, num_actions: int, hidden: int, lr: float, rng: np.random.Generator
    ) -> None:
        self._network = _make_network(num_features, num_actions, hidden, rng)
        self._adam = FusedAdam(self._network, lr)
        # NumPy on the very memory of the weights, which Adam updates in place.
        self._weights = {
            name: parameter.detach().numpy() for name, parameter in self._network.named_parameters()
        }
        self._latents = DecayingMoments(num_features, STATISTICS_DECAY)
        self._changes = DecayingMoments(1, STATISTICS_DECAY)

    @property
    def num_fits(self) -> int:
        """Updates so far."""
        return self._latents.num_added

    def fit(self, z_tm1_BD: Tensor, a_B: Tensor, z_t_BD: Tensor) -> float:
        """Take one step of Adam and return the loss before it.

        Args:
            z_tm1_BD: (B, D) latents before; no gradient reaches what they came from.
            a_B: (B,) actions taken, as indices.
            z_t_BD: (B, D) latents after.

        Returns:
            The mean squared error of the changes, in squares of their root mean square: about 1
            is what predicting no change would give.

        Raises:
            WorkFailed: The loss is NaN or infinite; nothing was changed.
        """
        import torch

        z_BD, next_BD = z_tm1_BD.detach().numpy(), z_t_BD.detach().numpy()
        with np.errstate(invalid="ignore", over="ignore"):  # the loss shows them
            latents = self._latents.with_batch(z_BD)
            changes_BD = (next_BD - z_BD) / latents.std
            changes = self._changes.with_batch(changes_BD.reshape(-1, 1))
            scale = max(changes.root_mean_square, SMALLEST_SCALE)
            target_BD = torch.from_numpy(changes_BD / scale)
        x_BD = torch.from_numpy((z_BD - latents.mean) / latents.std)
        network: Any = self._network
        hidden_BH = torch.relu(network.of_latent(x_BD) + network.of_action(a_B))
        loss = (network.out(hidden_BH) - target_BD).square().mean()
        value = float(loss.item())
        if not math.isfinite(value):
            raise WorkFailed(f"the latent model diverged: its loss became {value}")
        self._adam.step(torch.autograd.grad(loss, list(self._network.parameters())))
        self._latents, self._changes = latents, changes
        return value

    def predict(self, z_LD: FloatArray) -> FloatArray:
        """Return the next latents (L, A, D) of all actions, of latents (L, D).

        Before the first fit these are the latents as they are.
        """
        weights, latents = self._weights, self._latents
        x_LD = (z_LD - latents.mean) / latents.std
        of_latent_LH = x_LD @ weights["of_latent.weight"].T + weights["of_latent.bias"]
        hidden_LAH = of_latent_LH[:, None] + weights["of_action.weight"]
        np.maximum(hidden_LAH, 0.0, out=hidden_LAH)
        num_lanes, num_actions, hidden = hidden_LAH.shape
        change_ND = hidden_LAH.reshape(-1, hidden) @ weights["out.weight"].T
        change_ND += weights["out.bias"]
        change_ND *= latents.std * self._changes.root_mean_square
        next_LAD: FloatArray = change_ND.reshape(num_lanes, num_actions, -1)
        next_LAD += z_LD[:, None]
        return next_LAD

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return weights, the optimizer's state and the statistics, for a checkpoint."""
        tensors = {
            **tensors_of(self._network, "latent_model"),
            **self._adam.saved("latent_adam"),
        }
        statistics = {"latents": self._latents.saved(), "changes": self._changes.saved()}
        return tensors, statistics

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        load_weights(self._network, "latent_model", tensors)
        self._adam.load("latent_adam", tensors)
        self._latents = DecayingMoments.loaded(state["latents"])
        self._changes = DecayingMoments.loaded(state["changes"])


def _make_network(
    num_features: int, num_actions: int, hidden: int, rng: np.random.Generator
) -> nn.Module:
    """Return layers of_latent (D to H), of_action (a row of H per action) and out (H to D)."""
    import torch
    from torch import nn

    network = nn.ModuleDict(
        {
            "of_latent": nn.Linear(num_features, hidden),
            "of_action": nn.Embedding(num_actions, hidden),
            "out": nn.Linear(hidden, num_features),
        }
    )
    first = glorot_bound(num_features + num_actions, hidden)
    bounds = {"of_latent": first, "of_action": first, "out": glorot_bound(hidden, num_features)}
    with torch.no_grad():
        for name, layer in network.items():
            weight: Any = layer.weight
            bound = bounds[name]
            weight.copy_(torch.from_numpy(rng.uniform(-bound, bound, tuple(weight.shape))))
            if isinstance(layer, nn.Linear):
                layer.bias.zero_()
    return network
