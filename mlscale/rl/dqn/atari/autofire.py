"""Autofire: an agent that holds FIRE releases it at every other step.

Krull jumps and swings only when FIRE is newly pressed, and its frames do not show whether the
button is held. Random actions release it early in training, so FIRE earns the highest Q-values. The
greedy policy then holds it, and scores less than random play.

Shape suffixes: L environments; A actions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.rl.atari.agents.network_agent import SamplingAgent

ACTION_WITHOUT_FIRE = {1: 0, 10: 2, 11: 3, 12: 4, 13: 5, 14: 6, 15: 7, 16: 8, 17: 9}
"""Maps each ALE action ID that presses FIRE to the ID of the same joystick direction."""
NOOP_ID = 0


class Autofire:
    """Releases FIRE in the environments that pressed it at the previous step.

    Args:
        action_ids: The ALE action ID of each action index.
        num_envs: Number of environments, L.
    """

    def __init__(self, action_ids: Sequence[int], num_envs: int) -> None:
        indices = {action: index for index, action in enumerate(action_ids)}
        released_ids = [ACTION_WITHOUT_FIRE.get(action, action) for action in action_ids]
        self._presses_fire_A = np.array([action in ACTION_WITHOUT_FIRE for action in action_ids])
        # The minimal action set of Atlantis has RIGHTFIRE, but not RIGHT.
        self._released_A = np.array(
            [indices.get(action, indices[NOOP_ID]) for action in released_ids]
        )
        self._is_pressed_L = np.zeros(num_envs, np.bool_)

    def apply(self, a_L: NDArray[np.integer[Any]], envs: slice = slice(None)) -> NDArray[np.int64]:
        """Return the action indices to send to some emulators, given the chosen ones."""
        sent_L = np.where(self._is_pressed_L[envs], self._released_A[a_L], a_L)
        self._is_pressed_L[envs] = self._presses_fire_A[sent_L]
        return sent_L

    def reset(self, env_indices: Sequence[int]) -> None:
        """Forget the previous action of environments that start a new episode."""
        self._is_pressed_L[env_indices] = False

    def state_dict(self) -> dict[str, Any]:
        """Return the state of each environment's button for a checkpoint."""
        return {"is_pressed": self._is_pressed_L.tolist()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the checkpoint state returned by `state_dict`."""
        self._is_pressed_L[:] = state["is_pressed"]


class AutofireAgent(SamplingAgent):
    """A `SamplingAgent` that releases FIRE at the step after each press."""

    def reset(self, num_envs: int) -> None:
        """Create the random number streams and button states of the parallel environments."""
        super().reset(num_envs)
        self._autofire = Autofire(self._task.action_ids, num_envs)

    def begin(self, lane: int, seed: int) -> None:
        """Start an episode with a new random number stream and a released button."""
        super().begin(lane, seed)
        self._autofire.reset([lane])

    def act(self, observations_NFHW: NDArray[np.uint8]) -> NDArray[np.integer[Any]]:
        """Return (N,) indices of legal actions, none of which holds FIRE."""
        return self._autofire.apply(super().act(observations_NFHW))
