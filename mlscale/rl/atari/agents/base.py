"""The Atari agent interface, which maps a batch of observations to a batch of actions.

A "lane" in parameter names is one parallel environment, i.e. one row of the batch.

Shape suffixes: N parallel environments, F stacked frames, H height, W width.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable

from mlscale.core.errors import WorkFailed

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

ENV_HINT = (
    "to run any policy in its own environment, use `atari eval --env FILE.py:make_env` (see "
    "docs/reference/atari_environments.md)"
)


class PolicyOutputError(WorkFailed):
    """A policy returned non-finite values or invalid actions, so it cannot be scored."""


@runtime_checkable
class Agent(Protocol):
    """An Atari agent that acts in a batch of parallel environments, one per row.

    An optional attribute `observation`, such as "ram" or "rgb:3x64x64", declares its input (see
    `mlscale.rl.atari.observations`).
    """

    def reset(self, num_envs: int) -> None:
        """Prepare to act in `num_envs` parallel environments. Called first, and only once."""

    def act(self, observations_NFHW: NDArray[np.uint8]) -> NDArray[np.integer[Any]]:
        """Return one action per environment.

        Args:
            observations_NFHW: The declared observations. Default: (N, 4, 84, 84) grayscale frames
                in [0, 255], oldest first. The array is reused between calls, so copy anything that
                must persist.

        Returns:
            (N,) indices into the task's `action_ids`. Rows of idle environments hold stale frames,
            and their actions are ignored.
        """


@runtime_checkable
class EpisodicAgent(Agent, Protocol):
    """An agent with per-episode state or randomness.

    Seeding from `begin` makes an episode independent of the environment that runs it and of earlier
    episodes, which lets an interrupted evaluation resume exactly.
    """

    def begin(self, lane: int, seed: int) -> None:
        """Start a new episode in the environment with index `lane`, seeding its randomness."""


@runtime_checkable
class RecurrentAgent(Agent, Protocol):
    """An agent whose memory spans one life, as in training with `EpisodicLifeEnv`."""

    def begin_life(self, lane: int) -> None:
        """Start a life in an environment. Called after any automatic FIRE, before `act`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """The game, action set, seed and device passed to an agent factory.

    Args:
        game: ALE ROM ID, e.g. "ms_pacman".
        action_ids: ALE action ID of each action index (0 NOOP, 1 FIRE, ...). This lets a policy
            trained on the minimal action set act in the full set.
        seed: Random seed for agents that do not implement `begin`.
        device: Torch device for inference.
    """

    game: str
    action_ids: tuple[int, ...]
    seed: int = 0
    device: str = "cpu"

    @property
    def num_actions(self) -> int:
        """Number of available actions."""
        return len(self.action_ids)


AgentFactory = Callable[[Task], Agent]


class StoredScore(NamedTuple):
    """The mean score of a pretrained agent on one game, from the evaluation of its weights.

    Attributes:
        mean: The mean raw score over the episodes.
        protocol: Name of the evaluation protocol.
        is_lower_bound: Whether some episodes were stopped at a multiple of the record.
    """

    mean: float
    protocol: str
    is_lower_bound: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentEntry:
    """Registry entry that describes a runnable agent.

    Args:
        name: Name used on the command line.
        factory: Creates the agent for a task. Called once per group of parallel environments.
        games: Supported ROM IDs, or None for all games.
        description: One-line description for listings.
        train_frames: Training budget in emulator frames, if known.
        uses_torch: Whether the agent uses torch, so that workers can preload it.
        fire: Whether training wrappers pressed FIRE after resets and lost lives.
        observation: The agent's input, e.g. "ram" or "rgb:3x64x64". Default: the `observation`
            attribute of the agent, then `--observation`, then "grayscale:4x84x84".
        choice: Description of the action selection, if it depends on `deterministic`.
        note: Message shown once before evaluation, e.g. that only some games are supported.
        other_games: Hint shown in the error for an unsupported game.
        weights: Weights metadata by game, including at least `sha256`. It is stored in the result,
            and an evaluation cannot be resumed with different weights.
        checkpoints: Checkpoint path by game, for agents loaded from training runs.
        default_games: The games to evaluate without `--games`. Default: `games`.
        default_games_note: Message shown before an evaluation without `--games`.
        train_frames_by_game: Training budgets that take precedence over `train_frames`.
        stored_scores: Scores by game that `atari compare` uses without playing.
        prefers_cpu: Whether `--device auto` selects the CPU even if there is a GPU.
        policy_files: Policy file by game and training seed, for a directory of checkpoints.
        checkpoint_series: The files of a learning curve by game, training seed and step.
        is_custom: Whether the user wrote the factory or supplied the policy file.
    """

    name: str
    factory: AgentFactory
    games: Sequence[str] | None = None
    description: str = ""
    train_frames: int | None = None
    uses_torch: bool = False
    fire: bool = False
    observation: str = ""
    choice: str = ""
    note: str = ""
    other_games: str = ""
    weights: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    checkpoints: Mapping[str, Path] = field(default_factory=dict)
    default_games: Sequence[str] | None = None
    default_games_note: str = ""
    train_frames_by_game: Mapping[str, int] = field(default_factory=dict)
    stored_scores: Mapping[str, StoredScore] = field(default_factory=dict)
    prefers_cpu: bool = False
    policy_files: Mapping[str, Mapping[int, Path]] = field(default_factory=dict)
    checkpoint_series: Mapping[str, Mapping[int, Mapping[int, Path]]] = field(default_factory=dict)
    is_custom: bool = False

    def get_train_frames(self, games: Iterable[str]) -> int | None:
        """Return the training budget of the given games, or None if it is unknown or differs."""
        budgets = {self.train_frames_by_game.get(game, self.train_frames) for game in games}
        return budgets.pop() if len(budgets) == 1 else None
