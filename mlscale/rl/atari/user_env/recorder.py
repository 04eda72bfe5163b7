"""A Gymnasium wrapper that writes the true score of every Atari game to a file."""

from __future__ import annotations

import dataclasses
import json
import os
import time
import uuid
import warnings
from pathlib import Path
from typing import Any, Literal

import gymnasium as gym

from mlscale.core.errors import UserError
from mlscale.core.system.files import translate_write_errors
from mlscale.rl.atari.user_env.games import (
    LIFE_LOST,
    PURPOSES,
    RECORD_FORMAT_VERSION,
    RECORD_SUFFIX,
    PlayedGame,
)
from mlscale.rl.atari.user_env.meter import GameMeter
from mlscale.rl.atari.user_env.stack import find_emulator

VECTOR_ENV_HINT = (
    "wrap each environment of a vector environment, e.g. in the functions that AsyncVectorEnv "
    "takes, or in the wrapper_class of make_vec_env; EnvPool and ale-py's own vector environment "
    "have no emulator in Python, so use gym.make instead"
)


class RecordAtariScores(GameMeter, gym.utils.RecordConstructorArgs):
    """Records each game's unclipped score from the emulator, for `mlscale atari score`.

    Put it around the finished environment. It changes no observation, reward or signal. Each
    instance appends to a file of its own, so the workers of a vector environment can share a
    directory.

    Args:
        env: An ALE environment with any wrappers, such as reward clipping and episodic lives.
        directory: The directory of one training run, or of one policy's evaluation.
        purpose: "training" is scored by its last games and gives a learning curve. "evaluation" is
            scored by all its games.

    Attributes:
        is_enabled: Whether games are written. `atari eval --env` turns this off.

    Raises:
        UserError: `env` has no ALE environment inside, `purpose` is invalid, or `directory` cannot
            be created.

    Example:
        >>> import ale_py, gymnasium as gym
        >>> from mlscale.rl.atari import RecordAtariScores
        >>> env = gym.make("ALE/Pong-v5", max_num_frames_per_episode=400)
        >>> env = RecordAtariScores(env, "logs/noop", purpose="evaluation")
        >>> _ = env.reset(seed=0)
        >>> while not env.step(0)[3]:
        ...     pass
        >>> env.last_game.score, env.last_game.frames, env.last_game.end
        (-2, 400, 'frame cap')
    """

    def __init__(
        self,
        env: gym.Env[Any, Any],
        directory: str | os.PathLike[str],
        *,
        purpose: Literal["training", "evaluation"],
    ) -> None:
        if purpose not in PURPOSES:
            raise UserError(f"purpose must be 'training' or 'evaluation', got {purpose!r}")
        find_emulator(env, VECTOR_ENV_HINT)
        self._directory = Path(directory).absolute()
        with translate_write_errors(self._directory):
            self._directory.mkdir(parents=True, exist_ok=True)
        self._purpose = purpose
        self.is_enabled = True
        gym.utils.RecordConstructorArgs.__init__(
            self, directory=str(self._directory), purpose=purpose
        )
        super().__init__(env)

    def _attach(self) -> None:
        super()._attach()
        self._start_time = time.time()
        self._files_by_process: dict[int, Path] = {}
        self._has_warned = False

    def report(self, game: PlayedGame) -> None:
        """Append a game to this environment's file, and close it so that a kill loses nothing."""
        if not self.is_enabled:
            return
        process = os.getpid()  # A forked copy must not write to its parent's file.
        if process not in self._files_by_process:
            name = f"{self._purpose}-{game.game}-{uuid.uuid4().hex[:12]}{RECORD_SUFFIX}"
            self._files_by_process[process] = self._directory / name
        record = {
            "version": RECORD_FORMAT_VERSION,
            "purpose": self._purpose,
            "process": process,
            "start_time": self._start_time,
            "time": time.time(),
            **dataclasses.asdict(game),
        }
        path = self._files_by_process[process]
        with translate_write_errors(path), path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(record) + "\n")

    def end_game(self, end: str) -> None:
        """End the game in progress, and warn once if a lost life has ended it."""
        super().end_game(end)
        if self.last_game and self.last_game.end == LIFE_LOST and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "a wrapper restarts the game after a lost life, so such games are not scored; "
                "for whole games, pass terminal_on_life_loss=False",
                stacklevel=1,
            )
