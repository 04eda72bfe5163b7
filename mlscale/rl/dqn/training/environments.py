"""Gymnasium environments: creation, vectorized stepping and success criteria.

An episode is deterministic given its seed and actions. A checkpoint therefore stores only those,
and resuming replays the actions. This works for any environment with a seeded reset, regardless of
its internal state.

Shape suffixes: L environments; D observation dimensions.
"""

from __future__ import annotations

import contextlib
import warnings
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.errors import UserError, WorkFailed, make_unknown_name_error
from mlscale.core.inputs import watch_user_code
from mlscale.core.seeding import derive_seed
from mlscale.rl.atari.games import find_game, is_benchmark_game

if TYPE_CHECKING:
    import gymnasium
    from numpy.typing import NDArray

USE_ATARI_TRAIN_HINT = "train the same agents on it with `mlscale atari train --game {game}`"
SUPPORTED_SPACES_HINT = (
    "mlscale rl needs discrete actions and vector observations, e.g. MountainCar-v0"
)
LIST_ENVS_HINT = (
    "list the environments with `python -c 'import gymnasium; gymnasium.pprint_registry()'`"
)
GOAL_ENVIRONMENTS = ("MountainCar-v0", "Acrobot-v1")
"""Environments in which termination means that the goal was reached."""


def make_environment(env_id: str, *, render_mode: str | None = None) -> gymnasium.Env[Any, Any]:
    """Create a Gymnasium environment with discrete actions and vector observations.

    Raises:
        UserError: The ID is unknown, a required package is missing, or the action or observation
            space is unsupported.
    """
    import gymnasium
    from gymnasium.error import DependencyNotInstalled, Error

    settings: dict[str, Any] = {}
    if render_mode is not None:  # some environments do not accept render_mode at all
        settings["render_mode"] = render_mode
    try:
        with warnings.catch_warnings(), _watch_environment(env_id):
            warnings.simplefilter("ignore")  # ID warnings are harmless, or become errors below
            env = gymnasium.make(env_id, disable_env_checker=True, **settings)
    except DependencyNotInstalled as error:
        text = str(error).splitlines()[0]
        hint = "pip install 'mlscale[box2d]'" if "Box2D" in text else text
        raise UserError(
            f"environment {env_id} requires a package that is not installed", hint
        ) from None
    except (Error, ImportError):
        _reject_atari_game(env_id)
        raise make_unknown_name_error(
            "environment", env_id, gymnasium.registry, listing=LIST_ENVS_HINT
        ) from None
    _check_spaces(env_id, env)
    return env


def _watch_environment(env_id: str) -> contextlib.AbstractContextManager[None]:
    """Record the code of an environment named `module:id` as an input of the run."""
    module, has_module, _ = env_id.partition(":")
    return watch_user_code(module) if has_module else contextlib.nullcontext()


def _reject_atari_game(env_id: str) -> None:
    """Raise a UserError that points to `mlscale atari train` if the ID is an Atari game."""
    if is_benchmark_game(env_id):
        raise UserError(
            f"{env_id} is an Atari game, and `mlscale rl` does not support image observations",
            USE_ATARI_TRAIN_HINT.format(game=find_game(env_id).rom_id),
        )


def _check_spaces(env_id: str, env: gymnasium.Env[Any, Any]) -> None:
    from gymnasium.spaces import Box, Discrete

    actions, observations = env.action_space, env.observation_space
    if not isinstance(actions, Discrete):
        raise UserError(
            f"{env_id} does not have a discrete action space: {actions}", SUPPORTED_SPACES_HINT
        )
    if not isinstance(observations, Box) or len(observations.shape) != 1:
        _reject_atari_game(env_id)
        raise UserError(
            f"{env_id} does not have a one-dimensional Box observation space: {observations}",
            SUPPORTED_SPACES_HINT,
        )


class VectorEnvStep(NamedTuple):
    """The result of one step of all environments. The next step overwrites the arrays.

    Attributes:
        s_tm1_LD: (L, D...) states before the step.
        r_t_L: (L,) rewards.
        s_t_LD: (L, D...) next states; for a finished episode, its final state before the reset.
        terminated_L: (L,) whether the episode reached a terminal state.
        truncated_L: (L,) whether a time limit truncated the episode.
        ended: Episodes that finished at this step.
    """

    s_tm1_LD: NDArray[Any]
    r_t_L: NDArray[np.float32]
    s_t_LD: NDArray[Any]
    terminated_L: NDArray[np.bool_]
    truncated_L: NDArray[np.bool_]
    ended: list[FinishedEpisode]

    @classmethod
    def zeros_like(cls, states: NDArray[Any]) -> VectorEnvStep:
        """Allocate a zero-filled step result for states (L, D...) of the same shape and dtype."""
        before, after = np.zeros_like(states), np.zeros_like(states)
        terminated_L, truncated_L = np.zeros((2, len(states)), np.bool_)
        r_t_L = np.zeros(len(states), np.float32)
        return cls(before, r_t_L, after, terminated_L, truncated_L, [])


class FinishedEpisode(NamedTuple):
    """The environment index, return, length and termination flag of a finished episode."""

    env_index: int
    episode_return: float
    length: int
    terminated: bool


class VectorEnv:
    """L synchronous copies of a Gymnasium environment that reset automatically.

    Each episode of each environment gets its own seed, derived from `seed`.

    Attributes:
        s_LD: (L, D) current observations.
        num_actions: Number of discrete actions.
        obs_dim: Observation dimension D.
        bounds: (D,) lower and (D,) upper bounds of the observation space.
    """

    def __init__(self, env_id: str, num_envs: int, seed: int) -> None:
        self._envs = [make_environment(env_id) for _ in range(num_envs)]
        space: Any = self._envs[0].action_space
        self.num_actions, self._first_action = int(space.n), int(space.start)
        observations: Any = self._envs[0].observation_space
        self.obs_dim = int(observations.shape[0])
        self.bounds = np.asarray(observations.low), np.asarray(observations.high)
        self.s_LD = np.zeros((num_envs, self.obs_dim), np.float32)
        self._step = VectorEnvStep.zeros_like(self.s_LD)
        self._seed = seed
        self._episodes = [0] * num_envs  # finished episodes per environment
        self._actions: list[list[int]] = [[] for _ in self._envs]  # of the current episodes
        self._returns = [0.0] * num_envs
        for env_index in range(num_envs):
            self._reset_env(env_index)

    def step(self, a_L: NDArray[np.int64]) -> VectorEnvStep:
        """Step every environment with zero-based action indices (L,)."""
        step = self._step
        step.s_tm1_LD[:] = self.s_LD
        step.ended.clear()
        for env_index, action in enumerate(a_L.tolist()):
            state, reward, terminated, truncated, _ = self._envs[env_index].step(
                action + self._first_action
            )
            step.s_t_LD[env_index] = state
            step.r_t_L[env_index] = reward
            step.terminated_L[env_index] = terminated
            step.truncated_L[env_index] = truncated
            self._actions[env_index].append(action)
            self._returns[env_index] += float(reward)
            if terminated or truncated:
                length = len(self._actions[env_index])
                step.ended.append(
                    FinishedEpisode(env_index, self._returns[env_index], length, bool(terminated))
                )
                self._episodes[env_index] += 1
                self._reset_env(env_index)
            else:
                self.s_LD[env_index] = state
        return step

    def _reset_env(self, env_index: int) -> None:
        """Reset one environment with the seed of its next episode."""
        seed = derive_seed(self._seed, "env", env_index, self._episodes[env_index])
        self.s_LD[env_index] = self._envs[env_index].reset(seed=seed)[0]
        self._actions[env_index].clear()
        self._returns[env_index] = 0.0

    def state_dict(self) -> dict[str, Any]:
        """Return the episode counts and actions needed to reproduce the current states."""
        return {
            "episodes": list(self._episodes),
            "actions": [list(actions) for actions in self._actions],
            "states": self.s_LD.tolist(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the current episodes by replaying their actions.

        Raises:
            WorkFailed: The replay did not reproduce the checkpoint's observations.
        """
        self._episodes = list(state["episodes"])
        for env_index, actions in enumerate(state["actions"]):
            self._reset_env(env_index)
            for action in actions:
                observed, reward, *_ = self._envs[env_index].step(action + self._first_action)
                self.s_LD[env_index] = observed
                self._returns[env_index] += float(reward)
            self._actions[env_index] = list(actions)
        if self.s_LD.tolist() != state["states"]:
            raise WorkFailed(
                "cannot resume: replaying the actions did not reproduce the checkpoint's "
                "environment state",
                "the environment is not deterministic given its seed; start over in a new "
                "directory",
            )

    def close(self) -> None:
        """Close the environments."""
        for env in self._envs:
            env.close()


@dataclass(frozen=True, slots=True)
class SuccessCriterion:
    """Decides whether an episode counts as a success.

    Args:
        threshold: Minimum return of a successful episode; None if termination is the goal or the
            environment defines no threshold.
        is_goal: Whether reaching a terminal state is the goal.
    """

    threshold: float | None
    is_goal: bool

    def __call__(self, episode_return: float, *, terminated: bool) -> bool | None:
        """Return whether an episode succeeded, or None if the environment defines no success."""
        if self.is_goal:
            return terminated
        return None if self.threshold is None else episode_return >= self.threshold

    def describe(self) -> str:
        """Describe the success criterion for reports."""
        if self.is_goal:
            return "the goal was reached"
        if self.threshold is not None:
            return f"the return was at least {self.threshold:g}"
        return "not defined for this environment"


def get_success_criterion(env_id: str) -> SuccessCriterion:
    """Return an environment's success criterion: its goal, or its registered reward threshold."""
    import gymnasium

    if env_id in GOAL_ENVIRONMENTS:
        return SuccessCriterion(None, is_goal=True)
    spec = gymnasium.registry.get(env_id)
    return SuccessCriterion(spec.reward_threshold if spec else None, is_goal=False)
