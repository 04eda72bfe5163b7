"""Record the emulator's screen below a user's wrappers, for `atari watch --env`.

Shape suffixes: H height, W width, C color channels.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.rl.atari.user_env.environment import UserEnv

FRAMES_PER_IMAGE = 4
"""A video has the speed of the game, however many frames the wrappers skip."""


class Screen(NamedTuple):
    """The (210, 160, 3) uint8 RGB screen, with the game's score and emulator frames so far."""

    screen_HWC: NDArray[np.uint8]
    score: int
    frames: int


class ScreenRecorder:
    """Collects one screen for every four emulator frames of an environment's first game."""

    def __init__(self) -> None:
        self._screens: deque[Screen] = deque()
        self._num_images = 0
        self._previous: Screen | None = None

    def attach(self, env: UserEnv) -> None:
        """Intercept the steps of an environment's emulator."""
        step = env.base.step

        def record_step(action: Any) -> Any:
            game = env.meter.running_game if env.meter.last_game is None else None
            result = step(action)
            if game is not None:
                self._add(Screen(env.base.ale.getScreenRGB(), game.score.score, game.score.frames))
            return result

        env.base.step = record_step

    def _add(self, screen: Screen) -> None:
        previous, self._previous = self._previous, screen
        if previous is not None and previous.frames == screen.frames - 1:
            # Many games draw sprites on alternate frames.
            screen = screen._replace(screen_HWC=np.maximum(previous.screen_HWC, screen.screen_HWC))
        while self._num_images < screen.frames // FRAMES_PER_IMAGE:
            self._screens.append(screen)
            self._num_images += 1

    def take(self) -> Iterator[Screen]:
        """Yield the screens that were recorded since the last call."""
        while self._screens:
            yield self._screens.popleft()

    def get_last_screen(self) -> NDArray[np.uint8]:
        """Return the screen after the latest step."""
        assert self._previous is not None  # noqa: S101 - a game has at least one step
        return self._previous.screen_HWC
