"""Emulators stepped in one loop, with small screens and a state that is saved as it is.

For learning from the steps themselves, with no replay. Beside ale-py's vector environment this is
a tenth faster on one core, and a checkpoint holds the emulators: resuming plays nothing again.

Shape letters: L lanes; F = 4 stacked frames; K frames of a step; S pixels of a side; P pixels
of a line of the emulator's screen, which is H = 210 by W = 160.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import derive_seed, generator
from mlscale.rl.atari.agents.actions import offered_actions
from mlscale.rl.atari.play.lanes import SCREEN_SHAPE
from mlscale.rl.atari.play.score import EpisodeScore
from mlscale.rl.dqn.training.environments import Ended

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray
    from torch import Tensor

    from mlscale.rl.atari.play.protocols import Protocol

STACK = 4
NOOP = 0
STILL_STEPS, STILL_EVERY = 100, 5
SETTLING_FRAMES = 16


class Played(NamedTuple):
    """What one step of all lanes gave.

    Attributes:
        r_L: (L,) signs of the points.
        ended_L: (L,) whether no reward follows: the game is over, or a life is lost.
        cut: The last observation (S, S, F) of each lane whose episode was cut off.
        ended: Episodes that ended.
    """

    r_L: NDArray[np.float32]
    ended_L: NDArray[np.bool_]
    cut: dict[int, NDArray[np.uint8]]
    ended: list[Ended]


class Console:
    """One emulator and the episode it is playing.

    The emulator's own sticky actions are switched off and played here, since its saved state
    leaves out which action sticks.

    Args:
        game: ALE ROM id.
        protocol: The conditions to play under.
        seed: Seed of the emulator.
    """

    def __init__(self, game: str, protocol: Protocol, seed: int) -> None:
        from ale_py import ALEInterface, LoggerMode, roms

        ALEInterface.setLoggerMode(LoggerMode.Error)
        self._ale = ALEInterface()
        self._ale.setInt("random_seed", seed)
        self._ale.setFloat("repeat_action_probability", 0.0)
        self._ale.setInt("max_num_frames_per_episode", protocol.max_frames)
        rom: Any = roms.get_rom_path(game)
        self._ale.loadROM(rom)
        self._score = EpisodeScore(game, protocol)
        self._action, self._lives, self._length = NOOP, 0, 0

    def begin(self, num_noops: int, screen_HW: NDArray[np.uint8]) -> None:
        """Begin an episode with some frames of doing nothing, and write its first screen."""
        self._ale.reset_game()
        for _ in range(num_noops):
            self._ale.act(NOOP)
        self._ale.getScreenGrayscale(screen_HW)
        self._score.begin()
        self._action, self._lives, self._length = NOOP, self._ale.lives(), 0

    def step(
        self, action: int, sticks: Sequence[bool], screens_2HW: NDArray[np.uint8]
    ) -> tuple[int, bool, bool, bool]:
        """Play the frames of one step, and write the last two screens.

        Args:
            action: The ALE action to take.
            sticks: Of each frame, whether the action before it goes on instead.
            screens_2HW: (2, H, W), written unless the game is over.

        Returns:
            Points; whether the game is over; whether the episode is cut off; whether a life is
            lost.
        """
        ale, reward, over = self._ale, 0, False
        for frame, does_stick in enumerate(sticks, start=1 - len(sticks)):
            if not does_stick:
                self._action = action
            reward += ale.act(self._action)
            if over := ale.game_over(with_truncation=False):
                break
            if frame >= -1:
                ale.getScreenGrayscale(screens_2HW[frame])
        self._length += 1
        reward = self._score.take(reward, ale.getEpisodeFrameNumber())
        before, self._lives = self._lives, ale.lives()
        is_cut = not over and (ale.game_truncated() or self._score.is_stuck)
        return reward, over, is_cut, self._lives < before

    def ended(self, lane: int, *, terminated: bool) -> Ended:
        """Return what came of the episode that has just ended."""
        return Ended(lane, float(self._score.score), self._length, terminated)

    def saved(self) -> tuple[bytes, dict[str, Any]]:
        """Return the emulator's state, and that of the episode."""
        emulator: Any = self._ale.cloneState(include_rng=True).__getstate__()
        return emulator, {
            "action": self._action,
            "lives": self._lives,
            "length": self._length,
            "score": self._score.saved(),
        }

    def load(self, emulator: bytes, state: dict[str, Any]) -> None:
        """Put back what `saved` gave.

        Raises:
            WorkFailed: The emulator does not take the state.
        """
        from ale_py import ALEState

        self._action, self._lives = state["action"], state["lives"]
        self._length = state["length"]
        self._score.load(state["score"])
        try:
            saved = ALEState(emulator)
            # A state leaves out whether a frame is half drawn (ale-py 0.12.1), as it is at the
            # start of Q*bert: so the emulator is first played as far into an episode.
            self._ale.reset_game()
            for _ in range(min(saved.getEpisodeFrameNumber(), SETTLING_FRAMES)):
                self._ale.act(NOOP)
            self._ale.restoreState(saved)
        except (RuntimeError, SystemError):
            raise WorkFailed(
                "the emulator does not take the checkpoint's state",
                "was ale-py updated in between? Start again in another directory",
            ) from None


class Screens:
    """L emulators of one game; ended episodes start again at once.

    Args:
        game: ALE ROM id.
        protocol: The conditions to play under.
        num_lanes: L.
        seed: Seed of the run; every lane has its own from it.
        size: S, at most 210 pixels; a divisor of that is faster.

    Attributes:
        action_ids: The ALE action behind each action index.
    """

    def __init__(
        self, game: str, protocol: Protocol, num_lanes: int, seed: int, size: int = 42
    ) -> None:
        self.action_ids = offered_actions(game, protocol)
        self._protocol, self._rng = protocol, generator(seed, "emulators")
        self._consoles = [
            Console(game, protocol, derive_seed(seed, "env", lane)) for lane in range(num_lanes)
        ]
        # A pixel of a stack is one number of four bytes, the newest frame being the highest.
        self._stacks_LSS = np.zeros((num_lanes, size, size), "<u4")
        self._screens_2LHW = np.zeros((2, num_lanes, *SCREEN_SHAPE), np.uint8)
        height, width = SCREEN_SHAPE
        self._rows_SH, self._columns_WS = _shares(height, size).T, _shares(width, size)
        for lane in range(num_lanes):
            self._begin(lane)

    @property
    def states(self) -> NDArray[np.uint8]:
        """The observations (L, S, S, F) that the next actions are chosen for."""
        return self._stacks_LSS.view(np.uint8).reshape(*self._stacks_LSS.shape, STACK)

    def step(self, a_L: NDArray[np.int64]) -> Played:
        """Take an action (L,), by index, in every lane and return what came of it."""
        played = Played(np.zeros(len(a_L), np.float32), np.zeros(len(a_L), np.bool_), {}, [])
        over = []
        frames = len(a_L), self._protocol.frame_skip
        sticks_LK = (self._rng.random(frames) < self._protocol.sticky_prob).tolist()
        for lane, (console, index) in enumerate(zip(self._consoles, a_L.tolist(), strict=True)):
            reward, terminated, is_cut, life_lost = console.step(
                self.action_ids[index], sticks_LK[lane], self._screens_2LHW[:, lane]
            )
            played.r_L[lane] = np.sign(reward)
            played.ended_L[lane] = terminated or life_lost
            if terminated or is_cut:
                over.append((lane, is_cut))
                played.ended.append(console.ended(lane, terminated=terminated))
        self._stacks_LSS >>= 8
        self._stacks_LSS |= self._small(self._screens_2LHW.max(axis=0)) << 24
        for lane, is_cut in over:
            if is_cut:
                played.cut[lane] = self.states[lane].copy()
            self._begin(lane)
        return played

    def _begin(self, lane: int) -> None:
        """Start the lane's next episode."""
        screen_HW = self._screens_2LHW[0, lane]
        num_noops = int(self._rng.integers(0, self._protocol.noop_max + 1))
        self._consoles[lane].begin(num_noops, screen_HW)
        self._stacks_LSS[lane] = self._small(screen_HW[None])[0] << 24

    def _small(self, screens_LHW: NDArray[np.uint8]) -> NDArray[np.uint32]:
        """Return screens averaged over areas, (L, S, S)."""
        height, size = SCREEN_SHAPE[0], len(self._rows_SH)
        if height % size:
            rows_LSW = self._rows_SH @ screens_LHW.astype(np.float32)
        else:  # whole rows are quicker to add up
            sums_LSW = screens_LHW.reshape(len(screens_LHW), size, height // size, -1).sum(
                2, dtype=np.uint16
            )
            rows_LSW = sums_LSW * np.float32(size / height)
        return (rows_LSW @ self._columns_WS + 0.5).astype("<u4")

    def still_picture(self, rng: np.random.Generator) -> NDArray[np.float32]:
        """Play at random for a while and return the median (S, S) of the screens."""
        seen = []
        for number in range(1, STILL_STEPS + 1):
            self.step(rng.integers(0, len(self.action_ids), len(self._consoles)))
            if number % STILL_EVERY == 0:
                seen.append(self.states[..., -1].copy())
        return np.asarray(np.median(np.concatenate(seen), axis=0), np.float32)

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the emulators and their observations, for a checkpoint."""
        import torch

        tensors, states = {"stacks": torch.from_numpy(self.states.copy())}, []
        for lane, console in enumerate(self._consoles):
            emulator, state = console.saved()
            tensors[f"emulator/{lane}"] = torch.frombuffer(bytearray(emulator), dtype=torch.uint8)
            states.append(state)
        return tensors, {"consoles": states, "rng": self._rng.bit_generator.state}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave.

        Raises:
            WorkFailed: An emulator does not take its state.
        """
        self._rng.bit_generator.state = state["rng"]
        self.states[:] = tensors["stacks"].numpy()
        for lane, (console, own) in enumerate(zip(self._consoles, state["consoles"], strict=True)):
            console.load(tensors[f"emulator/{lane}"].numpy().tobytes(), own)


def _shares(num_pixels: int, size: int) -> NDArray[np.float32]:
    """Return the shares (P, S) that P pixels of a line have in the mean of each of S."""
    edges_S1 = np.linspace(0, num_pixels, size + 1)
    left_P1 = np.arange(num_pixels)[:, None]
    overlap_PS = np.minimum(left_P1 + 1, edges_S1[1:]) - np.maximum(left_P1, edges_S1[:-1])
    return np.asarray(overlap_PS.clip(0) * size / num_pixels, np.float32)
