"""Random network distillation (RND): an intrinsic reward from a predictor's error.

Shape suffixes: B batch size; D observation dimensions; K embedding dimensions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.rl.dqn.exploration.base import UniformExplorer
from mlscale.rl.dqn.exploration.moments import RunningMeanStd
from mlscale.rl.dqn.learning.gradients import FusedAdam, make_differentiable
from mlscale.rl.dqn.learning.networks import (
    get_prefixed_state_dict,
    load_prefixed_state_dict,
    make_mlp,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.dqn.config import RndConfig
    from mlscale.rl.dqn.replay.buffer import TransitionBatch

NORMALIZED_OBS_CLIP = 5.0


class RndExplorer(UniformExplorer):
    """Explores with random actions and adds an RND intrinsic reward to replayed transitions.

    The bonus is computed when a transition is replayed, so it fades as the state becomes familiar.
    An n-step transition gets the bonus of its final state. The Atari replay buffer stores no
    terminal frames, so a terminal state gets the bonus of a stack whose last frame is repeated.

    Args:
        num_actions: Number of discrete actions.
        obs_dim: Input dimension D of the RND networks.
        config: Network sizes, learning rate and bonus scale.
        rng: RNG for the actions and the initial weights.
        encode: Maps states (N, S...) to the inputs (N, D) of the RND networks.

    Source: Burda et al. 2018, section 2. Unlike in the paper, one value function covers both
    rewards, and the bonus is divided by its own running standard deviation, not by that of its
    returns.
    """

    def __init__(
        self,
        num_actions: int,
        obs_dim: int,
        config: RndConfig,
        rng: np.random.Generator,
        encode: Callable[[NDArray[Any]], NDArray[np.float32]] = lambda s_BD: s_BD,
    ) -> None:
        super().__init__(num_actions, rng)
        sizes = (obs_dim, *config.hidden, config.features)
        self._random, self._predictor = make_mlp(sizes, rng), make_mlp(sizes, rng)
        self._features = make_differentiable(self._random)
        self._predict = make_differentiable(self._predictor)
        self._adam = FusedAdam(self._predictor, config.lr)
        self._scale, self._encode = config.scale, encode
        self._states, self._errors = RunningMeanStd(obs_dim), RunningMeanStd(1)

    def observe(self, s_tm1_LD: NDArray[np.float32], s_t_LD: NDArray[np.float32]) -> None:
        """Update the running statistics that normalize the RND inputs."""
        self._states.add(self._encode(s_t_LD))

    def add_bonus(self, batch: TransitionBatch) -> None:
        """Add the RND bonus of the next states to the rewards, and update the predictor on them."""
        import torch

        z_BD = (self._encode(batch.s_t_BD.numpy()) - self._states.mean_D) / self._states.std
        x_BD = torch.from_numpy(
            z_BD.clip(-NORMALIZED_OBS_CLIP, NORMALIZED_OBS_CLIP).astype(np.float32)
        )
        predicted_BK, backward = self._predict.forward_with_backward(x_BD)
        error_BK = predicted_BK - self._features(x_BD)
        novelty_B = error_BK.square().mean(dim=1)
        self._adam.step(backward(error_BK.mul_(2 / error_BK.numel())))
        self._errors.add(novelty_B.numpy()[:, None])
        batch.r_t_B.add_(novelty_B, alpha=self._scale / float(self._errors.std[0]))
        self.novelty = float(novelty_B.mean())

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the state of the RND networks, optimizer, statistics and RNG."""
        _, state = super().state_dict()
        tensors = {
            **get_prefixed_state_dict(self._random, "rnd_random"),
            **get_prefixed_state_dict(self._predictor, "rnd_predictor"),
            **self._adam.state_dict("rnd_adam"),
        }
        statistics = {"states": self._states.state_dict(), "errors": self._errors.state_dict()}
        return tensors, {**state, **statistics, "novelty": self.novelty}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the state of the RND networks, optimizer, statistics and RNG."""
        super().load_state_dict(tensors, state)
        load_prefixed_state_dict(self._random, "rnd_random", tensors)
        load_prefixed_state_dict(self._predictor, "rnd_predictor", tensors)
        self._adam.load_state_dict("rnd_adam", tensors)
        self._states.load_state_dict(state["states"])
        self._errors.load_state_dict(state["errors"])
        self.novelty = state["novelty"]
