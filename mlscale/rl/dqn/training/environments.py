"""Environments by gymnasium id: made, stepped side by side, and what counts as a success there.

Each episode is a function of its seed and its actions alone. So its state is that seed and the
actions so far: a checkpoint holds these, and resuming replays them. That works for any environment
whose reset is seeded, whatever is inside.

Shape letters: L lanes; D observation values.
"""

from __future__ import annotations

import contextlib
import warnings
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.errors import UserError, WorkFailed, unknown_name
from mlscale.core.inputs import watch_user_code
from mlscale.core.seeding import derive_seed
from mlscale.rl.atari.games import find_game, is_game

if TYPE_CHECKING:
    import gymnasium
    from numpy.typing import NDArray

ATARI_HINT = "`mlscale atari train --game {game}` trains the same agents on it"
NEEDS = "mlscale rl learns discrete actions from flat observations, as in MountainCar-v0"
LISTING = "`python -c 'import gymnasium; gymnasium.pprint_registry()'` lists them"
GOAL_ENVIRONMENTS = ("MountainCar-v0", "Acrobot-v1")
"""Where reaching a terminal state is reaching the goal."""


def make_environment(env_id: str, *, render_mode: str | None = None) -> gymnasium.Env[Any, Any]:
    """Return a new environment.

    Args:
        env_id: A gymnasium id.
        render_mode: How it draws itself, one of its own modes, if it is to.

    Raises:
        UserError: There is none of that id, it needs a package that is not installed, its
            actions are not discrete, or its observations are not flat.
    """
    import gymnasium
    from gymnasium.error import DependencyNotInstalled, Error

    settings: dict[str, Any] = {}
    if render_mode is not None:  # an environment that draws nothing may not even take None
        settings["render_mode"] = render_mode
    try:
        with warnings.catch_warnings(), _watch_environment(env_id):
            warnings.simplefilter("ignore")  # of ids: an error below says it, or it is no matter
            env = gymnasium.make(env_id, disable_env_checker=True, **settings)
    except DependencyNotInstalled as error:
        text = str(error).splitlines()[0]
        hint = "pip install 'mlscale[box2d]'" if "Box2D" in text else text
        raise UserError(f"{env_id} needs a package that is not installed", hint) from None
    except (Error, ImportError):
        _check_no_screen(env_id)
        raise unknown_name("environment", env_id, gymnasium.registry, listing=LISTING) from None
    _check_spaces(env_id, env)
    return env


def _watch_environment(env_id: str) -> contextlib.AbstractContextManager[None]:
    """Record the code of an environment named `module:id` as an input of the run."""
    module, has_module, _ = env_id.partition(":")
    return watch_user_code(module) if has_module else contextlib.nullcontext()


def _check_no_screen(env_id: str) -> None:
    """Show the way where an id is that of an Atari game.

    Raises:
        UserError: It is.
    """
    if is_game(env_id):
        raise UserError(
            f"{env_id} is an Atari game: its observations are screens, not a few numbers",
            ATARI_HINT.format(game=find_game(env_id).rom_id),
        )


def _check_spaces(env_id: str, env: gymnasium.Env[Any, Any]) -> None:
    from gymnasium.spaces import Box, Discrete

    actions, observations = env.action_space, env.observation_space
    if not isinstance(actions, Discrete):
        raise UserError(f"{env_id} has no discrete actions: {actions}", NEEDS)
    if not isinstance(observations, Box) or len(observations.shape) != 1:
        _check_no_screen(env_id)
        raise UserError(f"{env_id} has no flat observations: {observations}", NEEDS)


class Step(NamedTuple):
    """What one step of all lanes gave; the arrays are overwritten by the next.

    Attributes:
        s_tm1_LD: (L, D...) states before.
        r_t_L: (L,) rewards.
        s_t_LD: (L, D...) states arrived at; of an ended episode its last.
        terminated_L: (L,) whether the episode reached a terminal state.
        truncated_L: (L,) whether a time limit cut it off.
        ended: Episodes that ended with this step.
    """

    s_tm1_LD: NDArray[Any]
    r_t_L: NDArray[np.float32]
    s_t_LD: NDArray[Any]
    terminated_L: NDArray[np.bool_]
    truncated_L: NDArray[np.bool_]
    ended: list[Ended]

    @classmethod
    def of(cls, states: NDArray[Any]) -> Step:
        """Return one to be filled in, for states (L, D...) like these."""
        before, after = np.zeros_like(states), np.zeros_like(states)
        terminated_L, truncated_L = np.zeros((2, len(states)), np.bool_)
        r_t_L = np.zeros(len(states), np.float32)
        return cls(before, r_t_L, after, terminated_L, truncated_L, [])


class Ended(NamedTuple):
    """An episode that is over."""

    lane: int
    episode_return: float
    length: int
    terminated: bool


class Lanes:
    """L environments of one id; ended episodes start again at once.

    Args:
        env_id: A gymnasium id.
        num_lanes: L.
        seed: Seed of the run; every episode of every lane has its own from it.

    Attributes:
        s_LD: (L, D) the states that the next actions are chosen for.
        num_actions: Actions of the environment.
        num_values: D.
        bounds: (D,) smallest and (D,) largest observation values.
    """

    def __init__(self, env_id: str, num_lanes: int, seed: int) -> None:
        self._envs = [make_environment(env_id) for _ in range(num_lanes)]
        space: Any = self._envs[0].action_space
        self.num_actions, self._first_action = int(space.n), int(space.start)
        observations: Any = self._envs[0].observation_space
        self.num_values = int(observations.shape[0])
        self.bounds = np.asarray(observations.low), np.asarray(observations.high)
        self.s_LD = np.zeros((num_lanes, self.num_values), np.float32)
        self._step = Step.of(self.s_LD)
        self._seed = seed
        self._episodes = [0] * num_lanes  # started in each lane before the present one
        self._actions: list[list[int]] = [[] for _ in self._envs]  # of the present episodes
        self._returns = [0.0] * num_lanes
        for lane in range(num_lanes):
            self._begin(lane)

    def step(self, a_L: NDArray[np.int64]) -> Step:
        """Take one action in every lane, (L,) counted from 0, and return what came of it."""
        step = self._step
        step.s_tm1_LD[:] = self.s_LD
        step.ended.clear()
        for lane, action in enumerate(a_L.tolist()):
            state, reward, terminated, truncated, _ = self._envs[lane].step(
                action + self._first_action
            )
            step.s_t_LD[lane] = state
            step.r_t_L[lane] = reward
            step.terminated_L[lane] = terminated
            step.truncated_L[lane] = truncated
            self._actions[lane].append(action)
            self._returns[lane] += float(reward)
            if terminated or truncated:
                length = len(self._actions[lane])
                step.ended.append(Ended(lane, self._returns[lane], length, bool(terminated)))
                self._episodes[lane] += 1
                self._begin(lane)
            else:
                self.s_LD[lane] = state
        return step

    def _begin(self, lane: int) -> None:
        """Start the lane's next episode."""
        seed = derive_seed(self._seed, "env", lane, self._episodes[lane])
        self.s_LD[lane] = self._envs[lane].reset(seed=seed)[0]
        self._actions[lane].clear()
        self._returns[lane] = 0.0

    def saved(self) -> dict[str, Any]:
        """Return how to get to the present states again, for a checkpoint."""
        return {
            "episodes": list(self._episodes),
            "actions": [list(actions) for actions in self._actions],
            "states": self.s_LD.tolist(),
        }

    def load(self, state: dict[str, Any]) -> None:
        """Replay the present episodes from what `saved` gave.

        Raises:
            WorkFailed: An environment did not come to the same state again.
        """
        self._episodes = list(state["episodes"])
        for lane, actions in enumerate(state["actions"]):
            self._begin(lane)
            for action in actions:
                observed, reward, *_ = self._envs[lane].step(action + self._first_action)
                self.s_LD[lane] = observed
                self._returns[lane] += float(reward)
            self._actions[lane] = list(actions)
        if self.s_LD.tolist() != state["states"]:
            raise WorkFailed(
                "the environment did not come to the checkpoint's state again",
                "it draws on more than its seed: start again in another directory",
            )

    def close(self) -> None:
        """Close the environments."""
        for env in self._envs:
            env.close()


@dataclass(frozen=True, slots=True)
class Success:
    """A rule that tells successful episodes.

    Args:
        threshold: Return from which an episode succeeds; None where a terminal state is the goal,
            or where nothing is known.
        is_goal: Whether a terminal state is the goal.
    """

    threshold: float | None
    is_goal: bool

    def __call__(self, episode_return: float, *, terminated: bool) -> bool | None:
        """Return whether an episode succeeded; None where the environment has no rule."""
        if self.is_goal:
            return terminated
        return None if self.threshold is None else episode_return >= self.threshold

    def describe(self) -> str:
        """Return the rule in words."""
        if self.is_goal:
            return "the goal was reached"
        if self.threshold is not None:
            return f"the return was at least {self.threshold:g}"
        return "no rule for this environment"


def success_of(env_id: str) -> Success:
    """Return the rule of an environment: its goal, or else its registered reward threshold."""
    import gymnasium

    if env_id in GOAL_ENVIRONMENTS:
        return Success(None, is_goal=True)
    spec = gymnasium.registry.get(env_id)
    return Success(spec.reward_threshold if spec else None, is_goal=False)
