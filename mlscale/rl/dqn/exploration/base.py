"""The exploration strategy interface, and uniform random exploration.

Shape suffixes: L environments; D observation dimensions; A actions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.dqn.replay.buffer import BaseReplayBuffer, TransitionBatch


class ExplorationStrategy:
    """Base class of exploration strategies. All hooks except `act` do nothing by default.

    Attributes:
        novelty: The most recent novelty score, in the strategy's own unit; None if it computes
            none.
    """

    novelty: float | None = None

    @property
    def density(self) -> str | None:
        """The density that scores novelty, as in `MbeConfig.density`; None if there is none."""
        return None

    def act(self, s_LD: NDArray[np.float32]) -> NDArray[np.int64]:
        """Return an exploratory action (L,) for each state (L, D)."""
        raise NotImplementedError

    def observe(self, s_tm1_LD: NDArray[np.float32], s_t_LD: NDArray[np.float32]) -> None:
        """Update the strategy's statistics with the states (L, D) before and after a step."""

    def observe_actions(
        self, s_tm1_LD: NDArray[np.float32], a_L: NDArray[np.int64], s_t_LD: NDArray[np.float32]
    ) -> None:
        """Like `observe`, for a strategy that also needs the actions (L,). It is called next."""

    def learn(self, buffer: BaseReplayBuffer, step: int) -> None:
        """Update the strategy's models, if any, after environment step `step`."""

    def add_bonus(self, batch: TransitionBatch) -> None:
        """Add an intrinsic reward to the rewards of a batch, in place."""

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the checkpoint state as tensors and JSON-serializable values."""
        return {}, {}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the checkpoint state returned by `state_dict`."""


class UniformExplorer(ExplorationStrategy):
    """Explores with uniformly random actions."""

    def __init__(self, num_actions: int, rng: np.random.Generator) -> None:
        self._num_actions = num_actions
        self._rng = rng

    def act(self, s_LD: NDArray[np.float32]) -> NDArray[np.int64]:
        """Return a random action (L,) for each state (L, D)."""
        return self._rng.integers(0, self._num_actions, len(s_LD))

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the RNG state for a checkpoint."""
        return {}, {"rng": self._rng.bit_generator.state}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the RNG state from a checkpoint."""
        self._rng.bit_generator.state = state["rng"]
