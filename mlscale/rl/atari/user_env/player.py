"""Play whole games in the environment of `--env`, for `atari eval` and `atari watch`.

Every episode gets a new environment, because wrappers keep state that no reset clears, such as
frame buffers and running statistics. An episode thus depends only on its seeds.
"""

from __future__ import annotations

import contextlib
import dataclasses
import random
import sys
from collections.abc import Callable, Generator, Iterator

import numpy as np

from mlscale.core.errors import MlscaleError, UserError, WorkFailed, summarize_error
from mlscale.core.user_code.loading import locate_user_error
from mlscale.rl.atari.play.async_env import EpisodeSeeds
from mlscale.rl.atari.play.episode_score import EpisodeScore
from mlscale.rl.atari.play.protocols import EvalProtocol
from mlscale.rl.atari.user_env.deferred_rom import GameFacts, defer_rom_loading
from mlscale.rl.atari.user_env.environment import UserEnv
from mlscale.rl.atari.user_env.games import UNSCORED_ENDS, PlayedGame
from mlscale.rl.atari.user_env.policies import UserCode, call_policy, check_action


@contextlib.contextmanager
def translate_player_errors() -> Iterator[None]:
    """Raise `WorkFailed` for an exception of the user's agent or environment."""
    try:
        yield
    except (MlscaleError, MemoryError):
        raise
    except Exception as error:
        raise WorkFailed(
            f"the agent or its environment raised {summarize_error(error)}",
            locate_user_error(error) or "rerun with --debug for the traceback",
        ) from error


def seed_global_generators(seed: int) -> None:
    """Seed the generators of Python, NumPy and torch, which the user's code may draw from."""
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002
    if torch := sys.modules.get("torch"):
        torch.manual_seed(seed)


class EnvPlayer:
    """Plays the episodes of one game.

    Args:
        code: The user's environment and agent.
        game: ROM ID.
        protocol: The protocol to enforce, or None to keep the environment's settings.
        max_frames: Without a protocol, the frame limit that replaces the emulator's, if any.
        max_score: The score at which an episode ends, if any.
    """

    def __init__(
        self,
        code: UserCode,
        game: str,
        protocol: EvalProtocol | None,
        max_frames: int | None = None,
        max_score: float | None = None,
    ) -> None:
        self._code = code
        self._game = game
        self._protocol = protocol
        self._max_frames = protocol.max_frames if protocol else max_frames
        self._max_score = max_score
        self._game_facts: GameFacts = {}
        self._sticky_prob = self._protocol.sticky_prob if self._protocol else None
        if self._sticky_prob:
            seed_global_generators(0)
            env = self._build_env()
            if env.unknown_wrappers and env.repeats_actions():
                self._sticky_prob = 0.0  # never twice
            env.close()

    def play(
        self, seeds: EpisodeSeeds, observe: Callable[[UserEnv], None] | None = None
    ) -> Iterator[EpisodeScore | PlayedGame]:
        """Play one game, yielding its score before each step, and finally the game.

        `observe` receives the new environment before the game starts.

        Raises:
            UserError: The emulator was changed in a way that makes the score unknown.
        """
        seed_global_generators(seeds.emulator_seed)
        env = self._build_env()
        if observe is not None:
            observe(env)
        try:
            game = yield from self._play_game(env, seeds)
        finally:
            env.close()
        if game.end in UNSCORED_ENDS:
            raise UserError(
                "the agent or a wrapper reset, stepped or restored the emulator directly, so the "
                "game's score is unknown",
                "let the wrappers call step() and reset(), and plan in a second environment",
            )
        settings = dataclasses.replace(
            game.settings,
            stuck_frames=self._protocol.stuck_frames if self._protocol else None,
            unknown=tuple(dict.fromkeys((*game.settings.unknown, *env.unknown_wrappers))),
        )
        yield dataclasses.replace(game, settings=settings)

    def _build_env(self) -> UserEnv:
        with defer_rom_loading(self._game_facts):
            return UserEnv(self._code.make_env, self._game)

    def _play_game(
        self, env: UserEnv, seeds: EpisodeSeeds
    ) -> Generator[EpisodeScore, None, PlayedGame]:
        if self._sticky_prob is not None:
            env.set_sticky_actions(self._sticky_prob)
        if self._max_frames is not None:
            env.set_max_frames(self._max_frames)
        env.freeze_statistics()
        policy = self._code.make_policy(env)
        seed_global_generators(seeds.agent_seed)  # again, because the user's code may seed them
        observation = env.start(seeds.emulator_seed)
        meter = env.meter
        action_space = env.env.action_space
        progress = EpisodeScore(self._game, self._protocol)
        is_episode_start = True
        while meter.last_game is None:
            if (running := meter.running_game) is None:
                raise UserError("the game ended while the wrappers reset it", "raise --max-frames")
            progress.load_state_dict(running.score.state_dict())
            if running.steps and (end := self._find_end(progress)):
                meter.end_game(end)
                continue
            yield progress
            if is_episode_start and policy.reset is not None:
                policy.reset()
            action = check_action(call_policy(policy, observation), action_space)
            observation, is_episode_start = env.step(action)
        return meter.last_game

    def _find_end(self, score: EpisodeScore) -> str | None:
        if score.is_stuck:
            return "stuck"
        is_capped = self._max_score is not None and score.score > self._max_score
        return "score cap" if is_capped else None
