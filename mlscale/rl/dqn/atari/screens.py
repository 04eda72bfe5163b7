"""Synchronous Atari emulators for PQN, with downscaled frames and directly restorable state.

On one core this is about 10% faster than ale-py's vector environment. Checkpoints contain the
emulator states, so resuming replays no actions.

Shape suffixes: L environments; F = 4 stacked frames; K frames per step; S output side length; P
pixels along one axis of the emulator screen, which is H = 210 by W = 160.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import derive_seed, make_rng
from mlscale.rl.atari.agents.actions import get_protocol_actions
from mlscale.rl.atari.observations import SCREEN_SHAPE
from mlscale.rl.atari.play.episode_score import EpisodeScore
from mlscale.rl.dqn.training.environments import FinishedEpisode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.atari.play.protocols import EvalProtocol

FRAME_STACK_SIZE = 4
NOOP_ACTION = 0
BACKGROUND_ESTIMATION_STEPS = 100
BACKGROUND_SAMPLE_INTERVAL = 5
RESTORE_WARMUP_FRAMES = 16


class RolloutStep(NamedTuple):
    """The result of one step of all synchronous Atari environments.

    Attributes:
        r_L: (L,) rewards, clipped to their sign.
        ended_L: (L,) whether the return ends here, through game over or a lost life.
        truncated_obs: The final observation (S, S, F) of each truncated episode, by environment
            index.
        ended: Episodes that finished at this step.
    """

    r_L: NDArray[np.float32]
    ended_L: NDArray[np.bool_]
    truncated_obs: dict[int, NDArray[np.uint8]]
    ended: list[FinishedEpisode]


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
        self._action, self._lives, self._length = NOOP_ACTION, 0, 0

    def begin(self, num_noops: int, screen_HW: NDArray[np.uint8]) -> None:
        """Reset the game, run `num_noops` no-ops, and write the first screen to `screen_HW`."""
        self._ale.reset_game()
        for _ in range(num_noops):
            self._ale.act(NOOP_ACTION)
        self._ale.getScreenGrayscale(screen_HW)
        self._score.begin()
        self._action, self._lives, self._length = NOOP_ACTION, self._ale.lives(), 0

    def step(
        self, action: int, is_sticky: Sequence[bool], screens_2HW: NDArray[np.uint8]
    ) -> tuple[int, bool, bool, bool]:
        """Emulate the frames of one agent step and write the last two screens.

        Args:
            action: The ALE action ID.
            is_sticky: For each frame, whether the previous action is repeated instead.
            screens_2HW: (2, H, W) output array, not written after game over.

        Returns:
            The unclipped reward, and whether the episode terminated, was truncated, or lost a life.
        """
        ale, reward, terminated = self._ale, 0, False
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
        return reward, terminated, truncated, self._lives < previous_lives

    def get_finished_episode(self, env_index: int, *, terminated: bool) -> FinishedEpisode:
        """Return the statistics of the episode that has just finished."""
        return FinishedEpisode(env_index, float(self._score.score), self._length, terminated)

    def state_dict(self) -> tuple[bytes, dict[str, Any]]:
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

        self._action, self._lives = state["action"], state["lives"]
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


class SyncAtariVectorEnv:
    """L synchronous emulators of one game that reset automatically.

    Each emulator's seed is derived from `seed`. Observations are `size` pixels square, at most 210;
    divisors of 210 are faster.

    Attributes:
        action_ids: The ALE action ID of each action index.
    """

    def __init__(
        self, game: str, protocol: EvalProtocol, num_envs: int, seed: int, size: int = 42
    ) -> None:
        self.action_ids = get_protocol_actions(game, protocol)
        self._protocol, self._rng = protocol, make_rng(seed, "emulators")
        self._emulators = [
            SyncEmulator(game, protocol, derive_seed(seed, "env", env_index))
            for env_index in range(num_envs)
        ]
        # Each pixel of a stack is packed into a uint32, with the newest frame in the highest byte.
        self._stacks_LSS = np.zeros((num_envs, size, size), "<u4")
        self._screens_2LHW = np.zeros((2, num_envs, *SCREEN_SHAPE), np.uint8)
        height, width = SCREEN_SHAPE
        self._rows_SH, self._columns_WS = (
            _compute_area_weights(height, size).T,
            _compute_area_weights(width, size),
        )
        for env_index in range(num_envs):
            self._reset_env(env_index)

    @property
    def states(self) -> NDArray[np.uint8]:
        """The current observations (L, S, S, F)."""
        return self._stacks_LSS.view(np.uint8).reshape(*self._stacks_LSS.shape, FRAME_STACK_SIZE)

    def step(self, a_L: NDArray[np.int64]) -> RolloutStep:
        """Step every environment with action indices (L,)."""
        result = RolloutStep(np.zeros(len(a_L), np.float32), np.zeros(len(a_L), np.bool_), {}, [])
        finished = []
        frames = len(a_L), self._protocol.frame_skip
        sticks_LK = (self._rng.random(frames) < self._protocol.sticky_prob).tolist()
        for env_index, (emulator, index) in enumerate(
            zip(self._emulators, a_L.tolist(), strict=True)
        ):
            reward, terminated, truncated, life_lost = emulator.step(
                self.action_ids[index], sticks_LK[env_index], self._screens_2LHW[:, env_index]
            )
            result.r_L[env_index] = np.sign(reward)
            result.ended_L[env_index] = terminated or life_lost
            if terminated or truncated:
                finished.append((env_index, truncated))
                result.ended.append(emulator.get_finished_episode(env_index, terminated=terminated))
        self._stacks_LSS >>= 8
        self._stacks_LSS |= self._downscale(self._screens_2LHW.max(axis=0)) << 24
        for env_index, truncated in finished:
            if truncated:
                result.truncated_obs[env_index] = self.states[env_index].copy()
            self._reset_env(env_index)
        return result

    def _reset_env(self, env_index: int) -> None:
        """Reset one environment with a random number of no-ops."""
        screen_HW = self._screens_2LHW[0, env_index]
        num_noops = int(self._rng.integers(0, self._protocol.noop_max + 1))
        self._emulators[env_index].begin(num_noops, screen_HW)
        self._stacks_LSS[env_index] = self._downscale(screen_HW[None])[0] << 24

    def _downscale(self, screens_LHW: NDArray[np.uint8]) -> NDArray[np.uint32]:
        """Downscale screens to (L, S, S) by area averaging."""
        height, size = SCREEN_SHAPE[0], len(self._rows_SH)
        if height % size:
            rows_LSW = self._rows_SH @ screens_LHW.astype(np.float32)
        else:  # summing whole rows is faster
            sums_LSW = screens_LHW.reshape(len(screens_LHW), size, height // size, -1).sum(
                2, dtype=np.uint16
            )
            rows_LSW = sums_LSW * np.float32(size / height)
        return (rows_LSW @ self._columns_WS + 0.5).astype("<u4")

    def estimate_background(self, rng: np.random.Generator) -> NDArray[np.float32]:
        """Estimate the static background (S, S) as the median frame under random actions."""
        frames = []
        for step in range(1, BACKGROUND_ESTIMATION_STEPS + 1):
            self.step(rng.integers(0, len(self.action_ids), len(self._emulators)))
            if step % BACKGROUND_SAMPLE_INTERVAL == 0:
                frames.append(self.states[..., -1].copy())
        return np.asarray(np.median(np.concatenate(frames), axis=0), np.float32)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the emulator states, observations and RNG state for a checkpoint."""
        import torch

        tensors, states = {"stacks": torch.from_numpy(self.states.copy())}, []
        for env_index, emulator in enumerate(self._emulators):
            emulator_bytes, state = emulator.state_dict()
            tensors[f"emulator/{env_index}"] = torch.frombuffer(
                bytearray(emulator_bytes), dtype=torch.uint8
            )
            states.append(state)
        return tensors, {"consoles": states, "rng": self._rng.bit_generator.state}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the emulators, observations and RNG state.

        Raises:
            WorkFailed: An emulator rejected its saved state.
        """
        self._rng.bit_generator.state = state["rng"]
        self.states[:] = tensors["stacks"].numpy()
        for env_index, (emulator, episode_state) in enumerate(
            zip(self._emulators, state["consoles"], strict=True)
        ):
            emulator.load_state_dict(
                tensors[f"emulator/{env_index}"].numpy().tobytes(), episode_state
            )


def _compute_area_weights(num_pixels: int, size: int) -> NDArray[np.float32]:
    """Compute the (P, S) weights that resize P pixels to S pixels by area averaging."""
    edges_S1 = np.linspace(0, num_pixels, size + 1)
    left_P1 = np.arange(num_pixels)[:, None]
    overlap_PS = np.minimum(left_P1 + 1, edges_S1[1:]) - np.maximum(left_P1, edges_S1[:-1])
    return np.asarray(overlap_PS.clip(0) * size / num_pixels, np.float32)
