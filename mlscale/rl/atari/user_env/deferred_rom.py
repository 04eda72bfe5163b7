"""Skip the first of the two times that an episode's environment would load its ROM.

The constructor of `AtariEnv` loads the ROM with a random seed, and a seeded reset loads it again.
In ale-py 0.12, each load takes as long as emulating 1,500 frames. The constructor only needs a few
facts about the game, which an earlier environment can supply. Any other use of the emulator loads
the ROM first, so the user's code gets the same results.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

from ale_py import AtariEnv

GameFacts = dict[tuple[object, ...], dict[str, Any]]
"""The results of `FACT_METHODS`, by game, mode and difficulty."""
FACT_METHODS = ("getLegalActionSet", "getMinimalActionSet", "getRAMSize", "getScreenDims")
SETTING_METHODS = ("setBool", "setFloat", "setInt", "setString")


class DeferredEmulator:
    """Stands in for an environment's `ALEInterface` until the ROM is needed.

    Args:
        env: The environment, whose `ale` is restored at that point.
        load_game: Loads its ROM, as the constructor would have.
        facts: What earlier environments have learned. This one adds to it.
    """

    def __init__(
        self, env: AtariEnv, load_game: Callable[[AtariEnv], None], facts: GameFacts
    ) -> None:
        self._env = env
        self._ale = env.ale
        self._load_game = load_game
        self._facts = facts
        self._settings: list[Callable[[], None]] = []

    def __getattr__(self, name: str) -> Any:
        """Return a method of the emulator."""
        if name.startswith("_") or not hasattr(self._ale, name):
            raise AttributeError(f"'ALEInterface' object has no attribute {name!r}")
        return functools.partial(self._call, name)

    def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        env = self._env
        call = functools.partial(getattr(self._ale, name), *args, **kwargs)
        game = env._game, env._game_mode, env._game_difficulty
        if env.ale is not self:  # A wrapper has kept this object.
            return call()
        if name in self._facts.get(game, ()):
            return copy.copy(self._facts[game][name])
        if name in SETTING_METHODS:  # They must not affect the constructor's load.
            self._settings.append(call)
            return None
        env.ale = self._ale
        if name != "loadROM":
            self._load_game(env)
        for apply_setting in self._settings:
            apply_setting()
        if name in FACT_METHODS:
            self._facts[game] = {fact: getattr(self._ale, fact)() for fact in FACT_METHODS}
        return call()


@contextlib.contextmanager
def defer_rom_loading(facts: GameFacts) -> Iterator[None]:
    """Give a `DeferredEmulator` to each `AtariEnv` that is constructed in the block."""
    load_game = AtariEnv.load_game

    def load_or_defer(env: AtariEnv) -> None:
        if hasattr(env, "action_space"):  # The constructor has finished.
            load_game(env)
        else:
            env.ale = DeferredEmulator(env, load_game, facts)

    AtariEnv.load_game = load_or_defer
    try:
        yield
    finally:
        AtariEnv.load_game = load_game
