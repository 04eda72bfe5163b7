"""Observe whole games from both ends of a stack of wrappers.

The emulator's own `step` and `reset` give the score and show when a game starts and ends. The
outermost ones show what the agent was told, which explains a reset in the middle of a game:

    The agent was told   Then the emulator   The game
    nothing              is reset            is abandoned
    "terminated"         is stepped          continues, as under EpisodicLifeEnv
    "terminated"         is reset            was ended by a wrapper, possibly at a lost life

A game does not always start at frame 0, because the emulator presses the console's switches to
select a mode, and counts those frames.
"""

from __future__ import annotations

import copy
import dataclasses
from typing import Any, Literal, SupportsFloat

import gymnasium as gym

from mlscale.rl.atari.play.episode_score import EpisodeScore
from mlscale.rl.atari.user_env import stack
from mlscale.rl.atari.user_env.games import (
    ABANDONED,
    ENDED_BY_WRAPPER,
    LIFE_LOST,
    STATE_CHANGED,
    PlayedGame,
)
from mlscale.rl.atari.user_env.settings import EnvSettings

MIN_USUAL_STEP_FRACTION = 0.9
"""Below this, the frame skip is variable. A wrapper may add frames to press FIRE at a new life."""
StepResult = tuple[Any, SupportsFloat, bool, bool, dict[str, Any]]


@dataclasses.dataclass(slots=True, kw_only=True)
class RunningGame:
    """The state of a game in progress.

    Attributes:
        score: Its score and frames.
        settings: The settings at its start.
        lives: The remaining lives.
        steps: Agent steps so far.
        has_lost_life: Whether a life was lost in the latest agent step.
        early_end: How the game ends if the emulator is reset now, after a wrapper's signal.
        is_reported: Whether that end was reported in advance.
        is_intact: Whether every frame was observed.
    """

    score: EpisodeScore
    settings: EnvSettings
    lives: int
    steps: int = 0
    has_lost_life: bool = False
    early_end: str | None = None
    is_reported: bool = False
    is_intact: bool = True


class GameMeter(gym.Wrapper[Any, Any, Any, Any]):
    """Tracks the games of the innermost ALE environment, and passes everything on unchanged.

    Args:
        env: An ALE environment with any wrappers.
        plays_all_lives: Whether to skip a reset of the emulator that follows a lost life. The
            wrappers are still reset, and the game continues, as it does under `EpisodicLifeEnv`.

    Attributes:
        running_game: The game in progress, if any.
        last_game: The game that ended most recently, if any.

    Raises:
        UserError: `env` has no ALE environment inside.
    """

    def __init__(self, env: gym.Env[Any, Any], *, plays_all_lives: bool = False) -> None:
        stack.find_emulator(env)
        super().__init__(env)
        self._plays_all_lives = plays_all_lives
        self._attach()

    def _attach(self) -> None:
        self.running_game: RunningGame | None = None
        self.last_game: PlayedGame | None = None
        self._num_games = 0
        self._step_lengths: dict[int, int] = {}  # A Counter's increment is slower.
        self._call: Literal["step", "reset"] | None = None
        self._has_continued = False
        self._start_frame: int | None = None
        self._base = base = stack.find_emulator(self.env)
        self._loaded = stack.read_initial_settings(base)
        # Instance attributes also intercept a wrapper that calls `unwrapped.step`.
        self._base_step, self._base_reset = base.step, base.reset
        base.step = self._step_emulator
        base.reset = self._reset_emulator

    def __getstate__(self) -> dict[str, Any]:
        """Omit the hooks. A copy of an ALE environment is a new emulator without them."""
        hooks = ("_base", "_base_step", "_base_reset")
        return {name: value for name, value in vars(self).items() if name not in hooks}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Observe the copy's emulator."""
        vars(self).update(state)
        self._attach()

    def report(self, game: PlayedGame) -> None:
        """Receive a game that has ended. A later call for the same `episode` replaces this one."""

    def step(self, action: Any) -> StepResult:
        """Step the wrapped environment."""
        game = self.running_game
        frames_before = 0
        if game is not None:
            game.steps += 1
            game.has_lost_life = False
            frames_before = game.score.frames
        self._call = "step"
        try:
            result = self.env.step(action)
        finally:
            self._call = None
        if game is not None and game is self.running_game:
            _, _, terminated, truncated, _ = result
            if terminated or truncated:  # by a wrapper, since the emulator's game is still running
                self._prepare_early_end(game)
            else:
                length = game.score.frames - frames_before
                self._step_lengths[length] = self._step_lengths.get(length, 0) + 1
        return result

    def reset(self, **arguments: Any) -> tuple[Any, dict[str, Any]]:
        """Reset the wrapped environment, which may continue the game."""
        self._call = "reset"
        try:
            result = self.env.reset(**arguments)
        finally:
            self._call = None
        if self.running_game is not None:
            self._continue_game(self.running_game)
        return result

    def close(self) -> None:
        """End the game in progress, and close the wrapped environment."""
        if (game := self.running_game) is not None:
            self.end_game(game.early_end if game.is_reported and game.early_end else ABANDONED)
        super().close()

    def end_game(self, end: str) -> None:
        """End the game in progress. One in which the agent never acted does not count."""
        game, self.running_game = self.running_game, None
        if game is not None and game.steps:
            self.last_game = self._describe(game, end)
            self._num_games += 1
            if not (game.is_reported and end == game.early_end):
                self.report(self.last_game)

    def _prepare_early_end(self, game: RunningGame) -> None:
        """Record an end that a wrapper has signaled, and report it unless the game will continue.

        It continues if it did after an earlier lost life, or if `EpisodicLifeEnv` says so.
        """
        is_life_lost = game.has_lost_life = self._has_only_lost_life(game)
        game.early_end = LIFE_LOST if is_life_lost else ENDED_BY_WRAPPER
        will_continue = (is_life_lost and self._has_continued) or any(
            not getattr(wrapper, "was_real_done", True)  # EpisodicLifeEnv
            for wrapper in stack.list_wrappers(self.env)
        )
        if not will_continue:  # The process may end without another reset.
            game.is_reported = True
            self.report(self._describe(game, game.early_end))

    def _has_only_lost_life(self, game: RunningGame) -> bool:
        """Return whether a lost life, and not a time limit, explains the end of an episode."""
        return game.has_lost_life and not stack.has_reached_time_limit(self.env)

    def _continue_game(self, game: RunningGame) -> None:
        """Withdraw an end that a wrapper has signaled, because the emulator was not reset."""
        self._has_continued = self._has_continued or game.early_end == LIFE_LOST
        game.early_end = None
        if game.is_reported:
            game.is_reported = False
            self.report(self._describe(game, ABANDONED))

    def _describe(self, game: RunningGame, end: str) -> PlayedGame:
        if end == LIFE_LOST and not game.lives:  # Some games end a few frames after the last life.
            end = ENDED_BY_WRAPPER
        lengths = self._step_lengths
        min_count = MIN_USUAL_STEP_FRACTION * sum(lengths.values())
        usual = (length for length, count in lengths.items() if count >= min_count)
        return PlayedGame(
            episode=self._num_games,
            game=self._base._game,
            score=game.score.score,
            frames=game.score.frames,
            steps=game.steps,
            end=end if game.is_intact else STATE_CHANGED,
            settings=dataclasses.replace(game.settings, frame_skip=next(usual, None)),
        )

    def _restart_game(self) -> None:
        if (game := self.running_game) is not None:
            end = game.early_end or ABANDONED
            if self._call == "step" and not game.early_end:  # a wrapper that resets by itself
                end = LIFE_LOST if game.has_lost_life else ENDED_BY_WRAPPER
            self.end_game(end)
        self.running_game = RunningGame(
            score=EpisodeScore(self._base._game),
            settings=stack.read_settings(self.env, self._loaded),
            lives=self._base.ale.lives(),
        )
        self._start_frame = self.running_game.score.frames = self._base.ale.getEpisodeFrameNumber()

    def _reset_emulator(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Any, dict[str, Any]]:
        game = self.running_game
        if self._plays_all_lives and self._call and game is not None and game.has_lost_life:
            return self._base._get_obs(), self._base._get_info()
        result: tuple[Any, dict[str, Any]] = self._base_reset(seed=seed, options=options)
        if seed is not None:  # Seeding reloads the ROM.
            self._loaded = stack.read_requested_settings(self._base)
        self._restart_game()
        return result

    def _step_emulator(self, action: Any) -> StepResult:
        game = self.running_game
        frame_number = self._base.ale.getEpisodeFrameNumber()
        if game is None or frame_number != game.score.frames:
            game = self._follow_jump(frame_number)
        result: StepResult = self._base_step(action)
        if game is None:
            return result
        if game.early_end:
            self._continue_game(game)
            game.has_lost_life = False
            if self._call == "reset":  # A time limit may expire in the step of EpisodicLifeEnv.
                game.early_end = ENDED_BY_WRAPPER
        _, reward, terminated, truncated, info = result
        if reward:
            game.score.update(int(float(reward)), info["episode_frame_number"])
        else:  # This runs for every frame, so avoid the calls.
            game.score.frames = info["episode_frame_number"]
        if info["lives"] != game.lives:
            game.has_lost_life = game.has_lost_life or info["lives"] < game.lives
            game.lives = info["lives"]
        if terminated or truncated:
            self.end_game("game over" if terminated else "frame cap")
        return result

    def _follow_jump(self, frame_number: int) -> RunningGame | None:
        """Return the game to continue with, if the emulator is not where the last step left it."""
        if self._start_frame is None and frame_number:
            # The copy is a new emulator, so this one is unaffected.
            self._start_frame = copy.copy(self._base).reset()[1]["episode_frame_number"]
        if frame_number == (self._start_frame or 0):
            # after `ale.reset_game()`, or a reset before this wrapper was added
            self._restart_game()
        elif self.running_game is not None:
            self.running_game.is_intact = False
        return self.running_game
