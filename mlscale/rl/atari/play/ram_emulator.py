"""An emulator that returns the console's RAM, which ale-py's vector environment does not expose.

It resets and steps exactly like a single-instance `AtariVectorEnv`, so the same seed and actions
give the same episode with RAM as with frames.

Source: Arcade-Learning-Environment, `src/ale/vector/preprocessed_env.cpp`.

Shape suffixes: F stacked steps, B = 128 bytes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.rl.atari.observations import RAM_BYTES

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from mlscale.rl.atari.play.protocols import EvalProtocol

NOOP_ACTION = 0
NOOP_SAMPLER_GAME = "pong"  # its frame counter is zero before the no-op start


class RamEmulator:
    """One emulator with the `reset`, `send` and `recv` methods of `AtariVectorEnv`.

    Observations are the RAM after each of the last `num_frames` agent steps, oldest first.
    """

    def __init__(self, game: str, protocol: EvalProtocol, num_frames: int) -> None:
        from ale_py import ALEInterface, LoggerMode, roms
        from ale_py.vector_env import AtariVectorEnv

        ALEInterface.setLoggerMode(LoggerMode.Error)
        self._ale: Any = ALEInterface()
        self._ale.setFloat("repeat_action_probability", protocol.sticky_prob)
        self._rom = str(roms.get_rom_path(game))
        self._protocol = protocol
        self._stack_1FB = np.zeros((1, num_frames, RAM_BYTES), np.uint8)
        self._actions: list[Any] = []
        self._action_index = self._elapsed_frames = 0
        # The vector environment samples no-op counts with `std::uniform_int_distribution`, whose
        # algorithm differs between C++ libraries, so the counts are read from an instance of it.
        self._noop_sampler: Any = None
        if protocol.noop_max:
            self._noop_sampler = AtariVectorEnv(
                NOOP_SAMPLER_GAME,
                1,
                num_threads=1,
                noop_max=protocol.noop_max,
                use_fire_reset=False,
            )

    def reset(self, seed: NDArray[np.int64] | None = None) -> tuple[NDArray[np.uint8], Any]:
        """Start an episode; return the (1, F, B) observation and info. The first needs a seed."""
        ale = self._ale
        if seed is not None:
            ale.setInt("random_seed", int(seed[0]))
            ale.loadROM(self._rom)
            is_full = self._protocol.full_actions
            self._actions = ale.getLegalActionSet() if is_full else ale.getMinimalActionSet()
        ale.reset_game()
        for _ in range(self._sample_noop_count(seed)):
            ale.act(NOOP_ACTION)
            if ale.game_over():
                ale.reset_game()
        self._elapsed_frames = 0
        self._stack_1FB.fill(0)
        return self._observe()

    def _sample_noop_count(self, seed: NDArray[np.int64] | None) -> int:
        if self._noop_sampler is None:
            return 0
        _, info = self._noop_sampler.reset(seed=seed)
        return int(info["episode_frame_number"][0])

    def send(self, action_1: NDArray[np.int64]) -> None:
        """Set the action index of the next step, which runs in `recv`."""
        self._action_index = int(action_1[0])

    def recv(self) -> tuple[NDArray[np.uint8], list[int], list[bool], list[bool], Any]:
        """Run one agent step; return the observation, reward, terminated, truncated and info."""
        ale, action = self._ale, self._actions[self._action_index]
        reward, terminated, truncated = 0, False, False
        for _ in range(self._protocol.frame_skip):
            reward += ale.act(action)
            self._elapsed_frames += 1
            terminated = ale.game_over()
            truncated = not terminated and self._elapsed_frames >= self._protocol.max_frames
            if terminated or truncated:
                break
        observation_1FB, info = self._observe()
        return observation_1FB, [reward], [terminated], [truncated], info

    def _observe(self) -> tuple[NDArray[np.uint8], Any]:
        ale, stack_FB = self._ale, self._stack_1FB[0]
        stack_FB[:-1] = stack_FB[1:]
        stack_FB[-1] = ale.getRAM()
        info = {"lives": [ale.lives()], "episode_frame_number": [ale.getEpisodeFrameNumber()]}
        return self._stack_1FB.copy(), info
