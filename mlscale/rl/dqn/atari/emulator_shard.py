"""A group of synchronous Atari emulators that one process steps, with downscaled frames.

Shape suffixes: L environments; K frames per step; S output side length; P pixels along one axis of
the emulator screen, which is H = 210 by W = 160.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import WorkFailed
from mlscale.rl.atari.observations import SCREEN_SHAPE
from mlscale.rl.atari.play.episode_score import EpisodeScore
from mlscale.rl.atari.play.protocols import EvalProtocol

NOOP_ACTION = 0
RESTORE_WARMUP_FRAMES = 16
EmulatorState = tuple[bytes, dict[str, Any]]


class EmulatorStep(NamedTuple):
    """The outcome of one agent step in one emulator.

    Attributes:
        reward: The unclipped reward.
        terminated: Whether the game is over.
        truncated: Whether a limit of the protocol ended the episode.
        life_lost: Whether a life was lost.
        score: The episode's score so far.
        length: The episode's number of steps so far.
    """

    reward: int
    terminated: bool
    truncated: bool
    life_lost: bool
    score: int
    length: int


class SyncEmulator:
    """One ALE emulator and its current episode.

    Sticky actions are implemented here instead of in ALE, because ALE's saved state omits the
    previous action.
    """

    def __init__(self, game: str, protocol: EvalProtocol, seed: int) -> None:
        from ale_py import ALEInterface, LoggerMode, roms

        ALEInterface.setLoggerMode(LoggerMode.Error)
        self._ale = ALEInterface()
        self._ale.setInt("random_seed", seed)
        self._ale.setFloat("repeat_action_probability", 0.0)
        self._ale.setInt("max_num_frames_per_episode", protocol.max_frames)
        rom: Any = roms.get_rom_path(game)
        self._ale.loadROM(rom)
        self._score = EpisodeScore(game, protocol)
        self._action = NOOP_ACTION
        self._lives = 0
        self._length = 0

    def begin(self, num_noops: int, screen_HW: NDArray[np.uint8]) -> None:
        """Reset the game, run `num_noops` no-ops, and write the first screen to `screen_HW`."""
        self._ale.reset_game()
        for _ in range(num_noops):
            self._ale.act(NOOP_ACTION)
        self._ale.getScreenGrayscale(screen_HW)
        self._score.begin()
        self._action = NOOP_ACTION
        self._lives = self._ale.lives()
        self._length = 0

    def step(
        self, action: int, is_sticky: Sequence[bool], screens_2HW: NDArray[np.uint8]
    ) -> EmulatorStep:
        """Emulate the frames of one agent step and write the last two screens.

        Args:
            action: The ALE action ID.
            is_sticky: For each frame, whether the previous action is repeated instead.
            screens_2HW: (2, H, W) output array, not written after game over.
        """
        ale = self._ale
        reward = 0
        terminated = False
        for frame, repeats_action in enumerate(is_sticky, start=1 - len(is_sticky)):
            if not repeats_action:
                self._action = action
            reward += ale.act(self._action)
            if terminated := ale.game_over(with_truncation=False):
                break
            if frame >= -1:
                ale.getScreenGrayscale(screens_2HW[frame])
        self._length += 1
        reward = self._score.update(reward, ale.getEpisodeFrameNumber())
        previous_lives, self._lives = self._lives, ale.lives()
        truncated = not terminated and (ale.game_truncated() or self._score.is_stuck)
        life_lost = self._lives < previous_lives
        return EmulatorStep(
            reward, terminated, truncated, life_lost, self._score.score, self._length
        )

    def state_dict(self) -> EmulatorState:
        """Return the serialized emulator state and the current episode's counters."""
        emulator: Any = self._ale.cloneState(include_rng=True).__getstate__()
        return emulator, {
            "action": self._action,
            "lives": self._lives,
            "length": self._length,
            "score": self._score.state_dict(),
        }

    def load_state_dict(self, emulator: bytes, state: dict[str, Any]) -> None:
        """Restore the emulator and the current episode's counters.

        Raises:
            WorkFailed: The emulator rejected the saved state.
        """
        from ale_py import ALEState

        self._action = state["action"]
        self._lives = state["lives"]
        self._length = state["length"]
        self._score.load_state_dict(state["score"])
        try:
            ale_state = ALEState(emulator)
            # A saved state omits whether a frame is half rendered (ale-py 0.12.1), as it is at the
            # start of Q*bert. Run the emulator equally far into an episode before restoring.
            self._ale.reset_game()
            for _ in range(min(ale_state.getEpisodeFrameNumber(), RESTORE_WARMUP_FRAMES)):
                self._ale.act(NOOP_ACTION)
            self._ale.restoreState(ale_state)
        except (RuntimeError, SystemError):
            raise WorkFailed(
                "cannot resume: the emulator rejected the checkpoint's saved state",
                "ale-py may have changed since the checkpoint; start over in a new directory",
            ) from None


class EmulatorShard:
    """One emulator per seed, whose frames are `size` pixels square."""

    def __init__(self, game: str, protocol: EvalProtocol, seeds: Sequence[int], size: int) -> None:
        self._emulators = [SyncEmulator(game, protocol, seed) for seed in seeds]
        self._screens_2LHW = np.zeros((2, len(seeds), *SCREEN_SHAPE), np.uint8)
        height, width = SCREEN_SHAPE
        self._rows_SH = _compute_area_weights(height, size).T
        self._columns_WS = _compute_area_weights(width, size)

    def reset(self, index: int, num_noops: int) -> NDArray[np.uint8]:
        """Start an episode in one emulator and return its first frame (S, S)."""
        screen_HW = self._screens_2LHW[0, index]
        self._emulators[index].begin(num_noops, screen_HW)
        frame_SS: NDArray[np.uint8] = self._downscale(screen_HW[None])[0]
        return frame_SS

    def step(
        self, first: int, actions: Sequence[int], sticks_LK: Sequence[Sequence[bool]]
    ) -> tuple[list[EmulatorStep], NDArray[np.uint8]]:
        """Step L emulators from index `first` with ALE action IDs; return outcomes and frames."""
        members = slice(first, first + len(actions))
        screens_2LHW = self._screens_2LHW[:, members]
        steps = [
            emulator.step(actions[index], sticks_LK[index], screens_2LHW[:, index])
            for index, emulator in enumerate(self._emulators[members])
        ]
        return steps, self._downscale(screens_2LHW.max(axis=0))

    def state_dict(self) -> list[EmulatorState]:
        """Return the state of each emulator."""
        return [emulator.state_dict() for emulator in self._emulators]

    def load_state_dict(self, states: Sequence[EmulatorState]) -> None:
        """Restore each emulator.

        Raises:
            WorkFailed: An emulator rejected its saved state.
        """
        for emulator, state in zip(self._emulators, states, strict=True):
            emulator.load_state_dict(*state)

    def _downscale(self, screens_LHW: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Downscale screens to (L, S, S) by area averaging."""
        height = SCREEN_SHAPE[0]
        size = len(self._rows_SH)
        if height % size:
            rows_LSW = self._rows_SH @ screens_LHW.astype(np.float32)
        else:  # summing whole rows is faster
            sums_LSW = screens_LHW.reshape(len(screens_LHW), size, height // size, -1).sum(
                2, dtype=np.uint16
            )
            rows_LSW = sums_LSW * np.float32(size / height)
        return np.asarray(rows_LSW @ self._columns_WS + 0.5, np.uint8)


def _compute_area_weights(num_pixels: int, size: int) -> NDArray[np.float32]:
    """Compute the (P, S) weights that resize P pixels to S pixels by area averaging."""
    edges_S1 = np.linspace(0, num_pixels, size + 1)
    left_P1 = np.arange(num_pixels)[:, None]
    overlap_PS = np.minimum(left_P1 + 1, edges_S1[1:]) - np.maximum(left_P1, edges_S1[:-1])
    return np.asarray(overlap_PS.clip(0) * size / num_pixels, np.float32)
