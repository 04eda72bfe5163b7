"""Find the emulator below a stack of Gymnasium wrappers, and read the settings of both.

`make_atari_env("ALE/Pong-v5")` of Stable-Baselines3 builds this stack, from the inside:

    AtariEnv        frameskip=4, repeat_action_probability=0.25
    NoopResetEnv    noop_max=30: up to 30 steps of 4 frames
    MaxAndSkipEnv   skip=4

It has sticky actions of 0.25, up to 120 no-op frames and 16 frames per step.

A wrapper is known if the code that handles its actions, steps and resets is in `KNOWN_WRAPPERS`.
One that only changes observations or rewards has no such code. A copy of a known class in another
package is read in the same way, but counts as unknown, because it may have been edited.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any, NamedTuple

import gymnasium as gym
from ale_py import AtariEnv

from mlscale.core.errors import UserError
from mlscale.rl.atari.user_env.settings import BOTH_ACTION_SETS, EnvSettings

_DEEPMIND_WRAPPERS = frozenset(
    {"EpisodicLifeEnv", "FireResetEnv", "MaxAndSkipEnv", "NoopResetEnv", "StickyActionEnv"}
)
KNOWN_WRAPPERS = {
    "gymnasium": frozenset(
        {
            *("Wrapper", "ObservationWrapper", "RewardWrapper", "OrderEnforcing", "Autoreset"),
            *("PassiveEnvChecker", "RecordEpisodeStatistics", "RecordVideo", "RenderCollection"),
            *("HumanRendering", "FrameStackObservation", "TimeAwareObservation", "NumpyToTorch"),
            *("DelayObservation", "NormalizeReward", "ArrayConversion", "AddRenderObservation"),
            *("AtariPreprocessing", "MaxAndSkipObservation", "StickyAction", "TimeLimit"),
            *("ActionWrapper", "RepeatAction", "Env"),
        }
    ),
    "stable_baselines3": _DEEPMIND_WRAPPERS | {"Monitor"},
    "cleanrl_utils": _DEEPMIND_WRAPPERS,
    "tianshou": _DEEPMIND_WRAPPERS | {"FrameStack"},
    "mlscale": frozenset({"GameMeter"}),
}
"""Classes whose effect on a game is read here, or that have none, by package."""
STICKY_ATTRIBUTES = {
    "StickyActionEnv": "action_repeat_probability",
    "StickyAction": "repeat_action_probability",
}
_SKIP_ATTRIBUTES = {
    "MaxAndSkipEnv": "_skip",
    "MaxAndSkipObservation": "_skip",
    "AtariPreprocessing": "frame_skip",
    "RepeatAction": "num_repeats",
}
_NOOP_ATTRIBUTES = {"NoopResetEnv": "noop_max", "AtariPreprocessing": "noop_max"}
SINGLE_ENV_HINT = (
    'use one environment from gym.make("ALE/Pong-v5"), with the wrappers of its training; '
    "gym.make_vec and EnvPool emulate in C++, where games cannot be observed"
)
OTHER_ENV_HINT = (
    "if it is built on a Gymnasium environment, wrap that one in RecordAtariScores(gym.make(...), "
    '"logs", purpose="evaluation"), play in your own loop, and run `mlscale atari score logs` (see '
    "docs/reference/atari_environments.md)"
)


class RomSettings(NamedTuple):
    """The emulator's settings that take effect only when the ROM is loaded."""

    sticky_prob: float
    max_frames: int


def find_emulator(env: Any, hint: str = SINGLE_ENV_HINT) -> AtariEnv:
    """Return the ALE environment at the bottom of a stack of wrappers.

    Raises:
        UserError: There is none, or a subclass has replaced its rewards.
    """
    base = env.unwrapped if isinstance(env, gym.Env) else env
    if not isinstance(base, AtariEnv):  # type: ignore[misc]  # ale-py is untyped
        is_other_interface = not isinstance(env, gym.Env) and not hasattr(env, "num_envs")
        raise UserError(
            f"expected a single Gymnasium environment with an ALE emulator, got "
            f"{type(base).__name__}",
            OTHER_ENV_HINT if is_other_interface and env is not None else hint,
        )
    if type(base).step is not AtariEnv.step:
        raise UserError(
            f"{type(base).__name__} overrides AtariEnv.step, so the game's own rewards are unknown",
            "move that code into a gymnasium.Wrapper",
        )
    return base


def list_wrappers(env: gym.Env[Any, Any]) -> list[Any]:
    """Return the wrappers of an environment, from the innermost to the outermost."""
    wrappers = []
    while isinstance(env, gym.Wrapper):
        wrappers.append(env)
        env = env.env
    return wrappers[::-1]


def find_attribute(wrapper: object, attributes: dict[str, str]) -> str | None:
    """Return the attribute that a table lists for a wrapper's class, if the wrapper has it."""
    names = (attributes.get(cls.__name__) for cls in type(wrapper).__mro__)
    return next((name for name in names if name and hasattr(wrapper, name)), None)


def _read_attribute(wrapper: object, attributes: dict[str, str], default: float) -> Any:
    name = find_attribute(wrapper, attributes)
    return getattr(wrapper, name) if name else default


def _has_class(wrapper: object, name: str) -> bool:
    return any(cls.__name__ == name for cls in type(wrapper).__mro__)


def _is_known(wrapper: object) -> bool:
    for cls in type(wrapper).__mro__:
        is_listed = cls.__name__ in KNOWN_WRAPPERS.get(cls.__module__.partition(".")[0], ())
        if not is_listed and not vars(cls).keys().isdisjoint(("step", "reset", "action")):
            return False
    return True


def list_unknown_wrappers(env: gym.Env[Any, Any]) -> list[str]:
    """Return the class names of the wrappers that could change the protocol unnoticed."""
    return [type(wrapper).__name__ for wrapper in list_wrappers(env) if not _is_known(wrapper)]


def read_requested_settings(base: AtariEnv) -> RomSettings:
    """Return the settings that the emulator will have after its ROM is next loaded."""
    return RomSettings(
        round(base.ale.getFloat("repeat_action_probability"), 6),
        base.ale.getInt("max_num_frames_per_episode"),
    )


def read_initial_settings(base: AtariEnv) -> RomSettings:
    """Return the settings with which the constructor loaded the ROM."""
    arguments = base._ezpickle_kwargs
    return RomSettings(
        round(arguments["repeat_action_probability"], 6),
        arguments["max_num_frames_per_episode"] or 0,
    )


def read_settings(env: gym.Env[Any, Any], loaded: RomSettings) -> EnvSettings:
    """Read the settings of an environment whose ROM was last seen to be loaded with `loaded`.

    `frame_skip` is left to the caller, which measures it.
    """
    base = find_emulator(env)
    wrappers = list_wrappers(env)
    unknown = list_unknown_wrappers(env)
    if loaded != read_requested_settings(base):
        unknown.append("a call of ale.setFloat or ale.setInt")
    state = base.ale.cloneState()  # It also shows the effect of `ale.setMode`.
    mode = int(state.getCurrentMode())
    settings = EnvSettings(
        sticky_prob=loaded.sticky_prob,
        action_set=_identify_action_set(base),
        frame_skip=None,
        max_frames=loaded.max_frames or None,
        mode=None if mode == base.ale.getAvailableModes()[0] else mode,
        difficulty=int(state.getDifficulty()) or None,
        unknown=tuple(dict.fromkeys(unknown)),
    )
    continues_games = False
    for wrapper, frames_per_step in _iter_step_lengths(base, wrappers):
        settings = _add_wrapper(settings, wrapper, frames_per_step, continues_games)
        continues_games = continues_games or _has_class(wrapper, "EpisodicLifeEnv")
    return settings


def has_reached_time_limit(env: gym.Env[Any, Any]) -> bool:
    """Return whether a `TimeLimit` has truncated the current episode."""
    return any(
        isinstance(wrapper, gym.wrappers.TimeLimit)
        and (wrapper._elapsed_steps or 0) >= wrapper._max_episode_steps
        for wrapper in list_wrappers(env)
    )


def _identify_action_set(base: AtariEnv) -> str:
    if base.continuous:
        return "continuous"
    actions = list(base._action_set)
    is_full = actions == list(base.ale.getLegalActionSet())
    if actions == list(base.ale.getMinimalActionSet()):
        return BOTH_ACTION_SETS if is_full else "minimal"
    return "full" if is_full else "custom"


def _iter_step_lengths(base: AtariEnv, wrappers: list[Any]) -> Iterator[tuple[Any, float]]:
    """Yield each wrapper with the mean number of frames in a step of the environment inside it."""
    skip = base._frameskip
    frames = skip if isinstance(skip, int) else (sum(skip) - 1) / 2  # the range excludes its end
    for wrapper in wrappers:
        yield wrapper, frames
        frames *= _read_attribute(wrapper, _SKIP_ATTRIBUTES, 1)


def _add_wrapper(
    settings: EnvSettings, wrapper: Any, frames_per_step: float, continues_games: bool
) -> EnvSettings:
    """Add a wrapper's effect. Outside `EpisodicLifeEnv`, a reset does not end the game."""
    changes: dict[str, Any] = {}
    if sticky_prob := float(_read_attribute(wrapper, STICKY_ATTRIBUTES, 0.0)):
        durations = tuple(getattr(wrapper, "repeat_action_duration_range", (1, 1)))
        acts_like_emulator = frames_per_step == 1 and durations == (1, 1)  # decides at every frame
        if acts_like_emulator and not settings.sticky_prob:
            changes["sticky_prob"] = sticky_prob
        else:
            both = 1 - (1 - settings.extra_sticky_prob) * (1 - sticky_prob)
            changes["extra_sticky_prob"] = round(both, 6)
    if noops := _read_attribute(wrapper, _NOOP_ATTRIBUTES, 0):
        noops = getattr(wrapper, "override_num_noops", None) or noops
        changes["noop_max"] = (settings.noop_max or 0) + round(noops * frames_per_step)
    if isinstance(wrapper, gym.wrappers.TimeLimit) and not continues_games:
        limit = round(wrapper._max_episode_steps * frames_per_step)
        changes["max_frames"] = min(limit, settings.max_frames or limit)
    if _has_class(wrapper, "FireResetEnv"):
        changes["fire"] = True
    if getattr(wrapper, "terminal_on_life_loss", False) and not continues_games:
        changes["ends_at_life_loss"] = True
    return dataclasses.replace(settings, **changes)
