"""Synchronous Atari environments for PQN, with downscaled frames and directly restorable state.

On one core this is about 10% faster than ale-py's vector environment. Checkpoints contain the
emulator states, so resuming replays no actions.

The environments can step in groups, so that a GPU evaluates one group while the next is emulated.
Environment i belongs to process i mod P of P, which gives each process a part of every group.

Shape suffixes: L environments; F = 4 stacked frames; K frames per step; S output side length.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.core.seeding import derive_seed, make_rng
from mlscale.rl.atari.agents.actions import get_protocol_actions
from mlscale.rl.atari.play.protocols import EvalProtocol
from mlscale.rl.dqn.atari.emulator_shard import EmulatorStep
from mlscale.rl.dqn.atari.shard_workers import LocalShard, WorkerShard
from mlscale.rl.dqn.training.environments import FinishedEpisode

if TYPE_CHECKING:
    from torch import Tensor


FRAME_STACK_SIZE = 4
BACKGROUND_ESTIMATION_STEPS = 100
BACKGROUND_SAMPLE_INTERVAL = 5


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


class SyncAtariVectorEnv:
    """L synchronous emulators of one game that reset automatically.

    Args:
        game: ALE ROM ID.
        protocol: Sticky actions, action set and episode limits.
        num_envs: Number of environments L.
        seed: Seed from which each emulator's seed is derived.
        size: Side length S of the observations, at most 210. Divisors of 210 are faster.
        num_processes: Number of processes that share the emulators. With a single group or process,
            this one is among them. All random numbers are drawn here, so neither the processes nor
            the groups affect the episodes.
        num_groups: Number of groups for `step_in_groups`.
        terminal_on_life_loss: Whether a lost life ends the return, while the episode continues.

    Attributes:
        action_ids: The ALE action ID of each action index.
        groups: The environments of each group.
    """

    def __init__(
        self,
        game: str,
        protocol: EvalProtocol,
        num_envs: int,
        seed: int,
        size: int = 42,
        num_processes: int = 1,
        *,
        num_groups: int = 1,
        terminal_on_life_loss: bool = True,
    ) -> None:
        self._terminal_on_life_loss = terminal_on_life_loss
        self.action_ids = get_protocol_actions(game, protocol)
        self._protocol = protocol
        self._rng = make_rng(seed, "emulators")
        seeds = [derive_seed(seed, "env", env_index) for env_index in range(num_envs)]
        num_groups = min(num_groups, num_envs)
        bounds = [num_envs * index // num_groups for index in range(num_groups + 1)]
        self.groups = list(itertools.starmap(slice, itertools.pairwise(bounds)))
        num_shards = min(num_processes, num_envs)
        arguments = [(game, protocol, seeds[k::num_shards], size) for k in range(num_shards)]
        num_local = 1 if num_groups == 1 or num_shards == 1 else 0
        workers = list(itertools.starmap(WorkerShard, arguments[num_local:]))
        self._shards: list[LocalShard | WorkerShard] = [
            *itertools.starmap(LocalShard, arguments[:num_local]),
            *workers,
        ]
        # Each pixel of a stack is packed into a uint32, with the newest frame in the highest byte.
        self._stacks_LSS = np.zeros((num_envs, size, size), "<u4")
        for env_index in range(num_envs):
            self._reset_env(env_index)

    @property
    def states(self) -> NDArray[np.uint8]:
        """The current observations (L, S, S, F)."""
        return self._stacks_LSS.view(np.uint8).reshape(*self._stacks_LSS.shape, FRAME_STACK_SIZE)

    def step(self, a_L: NDArray[np.int64]) -> RolloutStep:
        """Step every environment with action indices (L,).

        Raises:
            WorkFailed: An emulator process died.
        """
        return self.step_in_groups(lambda group: a_L[self.groups[group]], lambda group: None)

    def step_in_groups(
        self, act: Callable[[int], NDArray[np.int64]], prepare: Callable[[int], None]
    ) -> RolloutStep:
        """Like `step`, but call back while the other groups are being emulated.

        Args:
            act: Returns the action indices of a group, given its index.
            prepare: May be called with the index of a group whose `states` are already the next.
        """
        num_envs = len(self._stacks_LSS)
        frames = num_envs, self._protocol.frame_skip
        sticks_LK = (self._rng.random(frames) < self._protocol.sticky_prob).tolist()
        actions: list[int] = []
        for group, members in enumerate(self.groups):
            actions += [self.action_ids[index] for index in act(group).tolist()]
            for shard, part in self._split(members):
                shard.send("step", part.start // part.step, actions[part], sticks_LK[part])
        steps: list[EmulatorStep] = []
        for group, members in enumerate(self.groups):
            steps += self._receive_steps(members)
            # A reset has to wait until the processes have answered for all groups.
            needs_reset = any(step.terminated or step.truncated for step in steps[members])
            if members.stop < num_envs and not needs_reset:
                prepare(group)
        return self._finish_step(steps)

    def _split(self, members: slice) -> list[tuple[LocalShard | WorkerShard, slice]]:
        """Return the shards that have any of some consecutive environments, and which they have."""
        num_shards = len(self._shards)
        return [
            (self._shards[first % num_shards], slice(first, members.stop, num_shards))
            for first in range(members.start, members.stop)[:num_shards]
        ]

    def _receive_steps(self, members: slice) -> list[EmulatorStep]:
        """Wait for the step of some environments, and add their new frames to the stacks."""
        steps: list[Any] = [None] * members.stop
        for shard, part in self._split(members):
            steps[part], frames = shard.receive()
            stacks = self._stacks_LSS[part]
            stacks >>= 8
            stacks |= frames.astype("<u4") << 24
        return steps[members]

    def _finish_step(self, steps: Sequence[EmulatorStep]) -> RolloutStep:
        """Collect the outcomes of all environments, and reset those whose episode has ended."""
        result = RolloutStep(
            np.zeros(len(steps), np.float32), np.zeros(len(steps), np.bool_), {}, []
        )
        for env_index, step in enumerate(steps):
            result.r_L[env_index] = np.sign(step.reward)
            is_terminal_life_loss = step.life_lost and self._terminal_on_life_loss
            result.ended_L[env_index] = step.terminated or is_terminal_life_loss
            if step.truncated:
                result.truncated_obs[env_index] = self.states[env_index].copy()
            if step.terminated or step.truncated:
                episode = FinishedEpisode(
                    env_index, float(step.score), step.length, step.terminated
                )
                result.ended.append(episode)
                self._reset_env(env_index)
        return result

    def _call_shards(self, method: str, *arguments: Sequence[Any]) -> list[Any]:
        """Call a method of all shards in parallel, each with its part of (L,) arguments."""
        parts = self._split(slice(0, len(self._stacks_LSS)))
        for shard, part in parts:
            shard.send(method, *(argument[part] for argument in arguments))
        return [shard.receive() for shard, _ in parts]

    def _reset_env(self, env_index: int) -> None:
        """Reset one environment with a random number of no-ops."""
        index, shard_index = divmod(env_index, len(self._shards))
        shard = self._shards[shard_index]
        shard.send("reset", index, int(self._rng.integers(0, self._protocol.noop_max + 1)))
        self._stacks_LSS[env_index] = shard.receive().astype("<u4") << 24

    def estimate_background(self, rng: np.random.Generator) -> NDArray[np.float32]:
        """Estimate the static background (S, S) as the median frame under random actions."""
        frames = []
        for step in range(1, BACKGROUND_ESTIMATION_STEPS + 1):
            self.step(rng.integers(0, len(self.action_ids), len(self._stacks_LSS)))
            if step % BACKGROUND_SAMPLE_INTERVAL == 0:
                frames.append(self.states[..., -1].copy())
        return np.asarray(np.median(np.concatenate(frames), axis=0), np.float32)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the emulator states, observations and RNG state for a checkpoint."""
        import torch

        tensors = {"stacks": torch.from_numpy(self.states.copy())}
        states = []
        saved = self._call_shards("state_dict")
        for env_index in range(len(self._stacks_LSS)):
            index, shard_index = divmod(env_index, len(saved))
            emulator_bytes, state = saved[shard_index][index]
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
        saved = [
            (tensors[f"emulator/{env_index}"].numpy().tobytes(), episode_state)
            for env_index, episode_state in enumerate(state["consoles"])
        ]
        self._call_shards("load_state_dict", saved)

    def close(self) -> None:
        """End the emulator processes."""
        for shard in self._shards:
            shard.close()
