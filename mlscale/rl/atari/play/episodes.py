"""Run episodes in two groups of environments, overlapping emulation with policy inference.

A group's batch size stays constant even when some environments are idle. A network's outputs change
in the last bits with the batch size (measured for a float32 Nature CNN), and an episode must not
depend on which other episodes are still running.

Shape suffixes: N environments in a group, F stacked frames, H height, W width.
"""

from __future__ import annotations

import time
from collections import deque
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import MlscaleError, WorkFailed, summarize_error
from mlscale.rl.atari.agents.base import EpisodicAgent
from mlscale.rl.atari.play.async_env import AsyncAtariEnv, Episode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from numpy.typing import NDArray

    from mlscale.rl.atari.agents.base import Agent
    from mlscale.rl.atari.play.async_env import EpisodeChunk
    from mlscale.rl.atari.play.protocols import EvalProtocol

OBSERVATION_SHAPE = (4, 84, 84)
HEARTBEAT_INTERVAL_S = 1.0


@dataclass(frozen=True, slots=True)
class RolloutHeartbeat:
    """Periodic progress event emitted while episodes are running.

    Args:
        frames: Emulator frames so far, including unfinished episodes.
    """

    frames: int


def play_episodes(
    game: str,
    protocol: EvalProtocol,
    chunks: Sequence[EpisodeChunk],
    make_agent: Callable[[int], Agent],
    *,
    num_actions: int,
    max_envs: int,
) -> Iterator[Episode | RolloutHeartbeat]:
    """Run episodes of one game, yielding completed episodes and about one heartbeat per second.

    Args:
        game: ALE ROM ID.
        protocol: Evaluation protocol.
        chunks: Episodes to run. The episodes of a chunk are yielded together.
        make_agent: Creates the agent for an environment group, given the group index.
        num_actions: Number of available actions.
        max_envs: Maximum number of parallel environments. The agent's batch size is always half of
            this, rounded up.

    Raises:
        WorkFailed: The agent raised an exception or returned invalid actions.
    """
    queue = deque(chunks)
    num_envs = min(max_envs, len(queue))
    if num_envs == 0:
        return
    with ThreadPoolExecutor(max_workers=2, thread_name_prefix="reset") as reset_pool:
        # Creating an emulator holds the GIL but seeding does not, so the two can overlap.
        envs = []
        for _ in range(num_envs):
            envs.append(AsyncAtariEnv(game, protocol, reset_pool))
            envs[-1].start_chunk(queue.popleft())
        batch_size, middle = -(-max_envs // 2), -(-num_envs // 2)
        groups = [
            EnvGroup(half, make_agent(group_index), num_actions, batch_size)
            for group_index, half in enumerate((envs[:middle], envs[middle:]))
            if half
        ]
        yield from _step_groups(groups, queue)


def _step_groups(
    groups: list[EnvGroup], queue: deque[EpisodeChunk]
) -> Iterator[Episode | RolloutHeartbeat]:
    """Step the environment groups alternately until every episode is complete."""
    last_heartbeat_s = time.monotonic()
    while queue or any(group.busy for group in groups):
        for group in groups:
            yield from group.collect(queue)
            group.send()
        if not any(group.playing for group in groups):
            resets = [reset for group in groups for reset in group.resets]
            wait(resets, timeout=HEARTBEAT_INTERVAL_S, return_when=FIRST_COMPLETED)
        if time.monotonic() - last_heartbeat_s >= HEARTBEAT_INTERVAL_S:
            last_heartbeat_s = time.monotonic()
            yield RolloutHeartbeat(sum(group.frames for group in groups))


class EnvGroup:
    """A batch of parallel environments controlled by one agent.

    Args:
        envs: The environments, one per batch row.
        agent: The agent, which is reset here.
        num_actions: Number of available actions.
        batch_size: Rows per batch, at least the number of environments. Extra rows are zero-padded.
    """

    def __init__(
        self, envs: list[AsyncAtariEnv], agent: Agent, num_actions: int, batch_size: int
    ) -> None:
        self._envs = envs
        self._agent = agent
        self._num_actions = num_actions
        self._observations_NFHW = np.zeros((batch_size, *OBSERVATION_SHAPE), dtype=np.uint8)
        self._finished_frames = 0
        call_agent(lambda: agent.reset(batch_size))

    @property
    def playing(self) -> bool:
        """Whether any environment has an episode in progress."""
        return any(env.playing for env in self._envs)

    @property
    def resets(self) -> list[Any]:
        """Futures of the pending environment resets."""
        return [env.resetting for env in self._envs if env.resetting is not None]

    @property
    def busy(self) -> bool:
        """Whether any environment is running an episode or resetting."""
        return self.playing or bool(self.resets)

    @property
    def frames(self) -> int:
        """Total emulator frames of the group so far."""
        return self._finished_frames + sum(env.frames for env in self._envs if env.playing)

    def collect(self, queue: deque[EpisodeChunk]) -> list[Episode]:
        """Collect each environment's step or finished reset, and return the completed episodes."""
        completed = []
        for row, env in enumerate(self._envs):
            if env.playing:
                self._observations_NFHW[row], episode = env.receive()
                if remaining := env.release_remaining():
                    queue.append(remaining)
                if episode is not None:
                    self._finished_frames += episode.frames
                    completed += env.end_episode(episode)
            elif env.resetting is not None and env.resetting.done():
                self._observations_NFHW[row] = env.first_observation()
                self._start_agent_episode(row, env)
            if queue and not env.playing and env.resetting is None:
                env.start_chunk(queue.popleft())
        return completed

    def _start_agent_episode(self, row: int, env: AsyncAtariEnv) -> None:
        agent = self._agent
        if isinstance(agent, EpisodicAgent) and env.start is not None:
            seed = env.start.agent_seed
            call_agent(lambda: agent.begin(row, seed))

    def send(self) -> None:
        """Query the agent for actions and start the next step in every active environment."""
        if not self.playing:
            return
        output = call_agent(lambda: self._agent.act(self._observations_NFHW))
        batch_size = len(self._observations_NFHW)
        actions_N = check_actions(output, batch_size, self._num_actions)
        for action, env in zip(actions_N.tolist(), self._envs, strict=False):
            if env.playing:
                env.send(action)


def call_agent(method: Callable[[], Any]) -> Any:
    """Call an agent method and return its result.

    Raises:
        WorkFailed: The agent raised an exception.
    """
    try:
        return method()
    except MlscaleError:
        raise
    except Exception as error:
        raise WorkFailed(
            f"the agent raised {summarize_error(error)}", "rerun with --debug for the traceback"
        ) from error


def check_actions(output: Any, num_envs: int, num_actions: int) -> NDArray[np.integer[Any]]:
    """Validate an agent's output and return it as an array of action indices.

    This must run before stepping, because the emulator hangs on an invalid action.

    Raises:
        WorkFailed: The output has the wrong shape or dtype, or an action is out of range.
    """
    actions_N: NDArray[np.integer[Any]] = np.asarray(output)
    if actions_N.shape != (num_envs,):
        raise WorkFailed(
            f"the agent returned actions of shape {actions_N.shape}, not ({num_envs},)",
            "act() must return one action per observation",
        )
    if not np.issubdtype(actions_N.dtype, np.integer):
        raise WorkFailed(
            f"the agent returned actions of type {actions_N.dtype}, not integers",
            "act() must return action indices",
        )
    if actions_N.min() < 0 or actions_N.max() >= num_actions:
        invalid = actions_N[(actions_N < 0) | (actions_N >= num_actions)][0]
        raise WorkFailed(
            f"the agent returned action {invalid}; expected 0 to {num_actions - 1}",
            "task.action_ids lists the actions of the game and protocol",
        )
    return actions_N
