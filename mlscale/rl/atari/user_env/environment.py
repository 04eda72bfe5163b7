"""Build the environment of `--env`, and control its seed and protocol below the wrappers."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import gymnasium as gym
import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.system.garbage_collection import collect_at_exit
from mlscale.core.system.requirements import find_unmet_requirements
from mlscale.core.system.script_state import run_as_script
from mlscale.core.system.signatures import read_signature
from mlscale.core.user_code.loading import translate_user_errors
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.user_env import stack
from mlscale.rl.atari.user_env.meter import GameMeter
from mlscale.rl.atari.user_env.recorder import RecordAtariScores

VEC_NORMALIZE_HINT = 'return VecNormalize.load("vec_normalize.pkl", env) from the function of --env'
NUM_PROBE_STEPS = 400
MIN_STICKY_FRACTION = 0.02
"""Fewer repeated actions than this come from a wrapper that presses FIRE."""


def get_env_name(game: str) -> str:
    """Return the name of a game (ROM ID) in Gymnasium's IDs, e.g. "MsPacman"."""
    return find_game(game).ale_id.removeprefix("ALE/").removesuffix("-v5")


def takes_game(make_env: Callable[..., Any]) -> bool:
    """Return whether a function's first parameter is required, or is named `game`."""
    first = next(iter(read_signature(make_env).parameters.values()), None)
    if first is None or first.kind in (first.VAR_POSITIONAL, first.VAR_KEYWORD):
        return False
    return first.default is first.empty or first.name == "game"


class UserEnv:
    """A Gymnasium environment or a Stable-Baselines3 `VecEnv` of the user, with its meter.

    Args:
        make_env: The user's function.
        game: ROM ID of the game to build, or None for a function that takes no game.

    Attributes:
        env: The environment as the function returned it.
        meter: The meter around the Gymnasium environment.
        base: The ALE environment.
        vec_wrappers: The `VecEnvWrapper`s, or None for a Gymnasium environment.

    Raises:
        UserError: The function fails, or does not return one ALE environment of the game.
    """

    def __init__(self, make_env: Callable[..., Any], game: str | None) -> None:
        arguments = [get_env_name(game)] if game and takes_game(make_env) else []
        call = f"{getattr(make_env, '__name__', 'make_env')}({', '.join(map(repr, arguments))})"
        self.env: Any = _build_env(make_env, arguments, call)
        self.vec_wrappers = _list_vec_wrappers(self.env)
        if self.vec_wrappers is None:
            self.meter = GameMeter(self.env, plays_all_lives=True)
        else:
            envs = _get_only_env_list(self.env)
            self.meter = envs[0] = GameMeter(envs[0], plays_all_lives=True)
        self.base = stack.find_emulator(self.meter)
        collect_at_exit()  # The meter and the emulator refer to each other.
        for wrapper in stack.list_wrappers(self.meter):
            if isinstance(wrapper, RecordAtariScores):  # Keep these games out of a training log.
                wrapper.is_enabled = False
            # Resetting AtariPreprocessing after a lost life would add no-ops during the game.
            if isinstance(wrapper, gym.wrappers.AtariPreprocessing):
                wrapper.terminal_on_life_loss = False
        if game is not None and self.base._game != game:
            raise UserError(
                f"--env: {call} builds {self.base._game}, not {game}",
                'give the function a parameter `game`, as in gym.make(f"ALE/{game}-v5"), or pass '
                f"--games {self.base._game}",
            )

    @property
    def unknown_wrappers(self) -> tuple[str, ...]:
        """The wrappers whose effect on the protocol is unknown."""
        classes = [type(wrapper) for wrapper in self.vec_wrappers or ()]
        return (
            *stack.list_unknown_wrappers(self.meter),
            *(
                cls.__name__
                for cls in classes
                if not cls.__module__.startswith("stable_baselines3")
            ),
        )

    def set_sticky_actions(self, probability: float) -> None:
        """Give the emulator these sticky actions from `start` on, and the known wrappers none."""
        self.base.ale.setFloat("repeat_action_probability", probability)
        for wrapper in stack.list_wrappers(self.meter):
            if name := stack.find_attribute(wrapper, stack.STICKY_ATTRIBUTES):
                setattr(wrapper, name, 0.0)

    def set_max_frames(self, max_frames: int) -> None:
        """Set the emulator's frame limit from `start` on."""
        self.base.ale.setInt("max_num_frames_per_episode", max_frames)

    def freeze_statistics(self) -> None:
        """Stop `VecNormalize` from updating the statistics that the policy was trained with.

        Raises:
            UserError: It normalizes observations, but has no statistics yet.
        """
        for wrapper in self.vec_wrappers or ():
            if vars(wrapper).get("norm_obs"):
                wrapper.training = False
                if getattr(wrapper.obs_rms, "count", 1) < 1:
                    raise UserError("--env: VecNormalize has no statistics", VEC_NORMALIZE_HINT)

    @run_as_script()
    def start(self, seed: int) -> Any:
        """Start a game with this seed, whatever the wrappers pass on, and return an observation.

        Seeding also reloads the ROM, which puts the emulator's new settings into effect.
        """
        unused_seeds = [seed]
        reset = self.base.reset

        def reset_with_seed(*, seed: int | None = None, options: Any = None) -> Any:
            return reset(seed=unused_seeds.pop() if unused_seeds else None, options=options)

        self.base.reset = reset_with_seed
        for wrapper in stack.list_wrappers(self.meter):
            if hasattr(wrapper, "was_real_done"):  # EpisodicLifeEnv, if `make_env` has stepped it
                wrapper.was_real_done = True
        self.env.action_space.seed(seed)
        observation = self._reset(seed)
        if unused_seeds:  # The wrappers have not reset the emulator.
            self.base.reset()
            observation = self._reset(seed)
        return observation

    def _reset(self, seed: int) -> Any:
        if self.vec_wrappers is None:
            return self.meter.reset(seed=seed)[0]
        self.env.seed(seed)
        return self.env.reset()

    @run_as_script()
    def step(self, action: Any) -> tuple[Any, bool]:
        """Return the next observation, and whether it starts an episode of the wrappers."""
        if self.vec_wrappers is not None:
            observation, _, dones, _ = self.env.step(np.array([action]))
            return observation, bool(dones[0])
        observation, _, terminated, truncated, _ = self.meter.step(action)
        is_done = terminated or truncated
        if is_done and self.meter.running_game is not None:
            observation, _ = self.meter.reset()
        return observation, bool(is_done)

    @run_as_script()
    def close(self) -> None:
        """Close the environment and its wrappers."""
        self.env.close()

    def repeats_actions(self) -> bool:
        """Return whether the wrappers make actions sticky, by alternating two actions.

        The environment cannot be used afterward.
        """
        space = self.env.action_space
        if not isinstance(space, gym.spaces.Discrete) or space.n < 2:
            return False
        received: list[Any] = []
        step = self.base.step

        def record_action(action: Any) -> Any:
            received.append(np.asarray(action).tolist())
            return step(action)

        self.set_sticky_actions(0.0)
        self.start(seed=0)
        self.base.step = record_action
        repeats: list[bool] = []
        was_done = True
        for index in range(NUM_PROBE_STEPS):
            count = len(received)
            _, is_done = self.step(int(space.start) + index % 2)
            # Compare this step's first action with the previous step's last, within one episode.
            if not was_done and 0 < count < len(received):
                repeats.append(received[count] == received[count - 1])
            was_done = is_done
            if self.meter.last_game is not None:
                break
        # If every action repeats, the wrappers map both actions to the same one.
        return MIN_STICKY_FRACTION * len(repeats) < sum(repeats) < len(repeats)


def _build_env(make_env: Callable[..., Any], arguments: list[str], call: str) -> Any:
    """Call the user's function. With too old a Gymnasium, ale-py registers no games."""
    try:
        with translate_user_errors(f"--env: {call}"):
            return make_env(*arguments)
    except UserError as error:
        unmet = find_unmet_requirements().get("gymnasium")
        if unmet is None:
            raise
        hint = f"mlscale needs {unmet.requirement}, but {unmet.version} is installed: {unmet.fix}"
        raise UserError(error.message, "; ".join(filter(None, [error.hint, hint]))) from error


def _list_vec_wrappers(env: object) -> list[Any] | None:
    vec_env = sys.modules.get("stable_baselines3.common.vec_env")
    if vec_env is None or not isinstance(env, vec_env.VecEnv):
        return None
    wrappers = []
    while isinstance(env, vec_env.VecEnvWrapper):
        wrappers.append(env)
        env = env.venv
    return wrappers


def _get_only_env_list(vec_env: Any) -> list[gym.Env[Any, Any]]:
    from stable_baselines3.common.vec_env import DummyVecEnv

    inner = vec_env.unwrapped
    if not isinstance(inner, DummyVecEnv) or inner.num_envs != 1:
        vec_env.close()
        raise UserError(
            f"--env: expected a DummyVecEnv of one environment, got a {type(inner).__name__} of "
            f"{inner.num_envs}",
            "build it with n_envs=1 and the default vec_env_cls, e.g. with make_atari_env; "
            "--workers runs episodes in parallel",
        )
    envs: list[gym.Env[Any, Any]] = inner.envs
    return envs
