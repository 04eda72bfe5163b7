"""The record of one episode, which carries its conditions from the emulator to every table."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from mlscale.core.errors import UserError
from mlscale.core.runs.stored import CORRUPT_RUN_HINT, StoredRun
from mlscale.rl.atari.user_env.settings import EnvSettings

GAME_OVER = "game over"
SCORE_CAP = "score cap"
"""The end of an episode that `--stop-at-record` stopped, whose score is a lower bound."""
TRUNCATED = "truncated"
"""The end of an episode that cannot have reached game over, if the reason is unknown."""
CONDITION_FIELDS = ("protocol", "mode", "difficulty")
"""The fields in which the episodes of one agent must agree. Exported tables have such columns."""

_PLAYED_FIELDS = (
    *("game", "score", "end", "frames", "episode", "seed", "emulator_seed", "agent_seed"),
    *("policy", "step", "policy_actions", "inferred_actions"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class EpisodeRecord:
    """An episode's score and the conditions under which it was played. None is unknown.

    A source that gives only the mean score of a run, such as another tool's log or a published
    table, has one record for that run, without an `episode`.

    Attributes:
        game: ALE ROM ID.
        score: Raw score.
        mode: The game's mode, if it is known not to be the default.
        difficulty: The game's difficulty, if it is known not to be the default.
        protocol: Name of the evaluation protocol with its overrides, e.g. "saber, cap 400".
        env_settings: The observed settings, if the user's own environment was played.
        end: Why the episode ended: `GAME_OVER`, or the reason for a truncation.
        frames: Emulator frames, including no-op starts.
        episode: Zero-based index among the episodes of its seed.
        seed: The evaluation seed. For a directory of policy files, it is the training seed, which
            is added to `--seed`.
        emulator_seed: The emulator's seed. It is also None if the emulator continued from the
            previous episode.
        agent_seed: The seed of the agent's action sampling.
        training_seed: The seed of the training run.
        train_frames: Emulator frames that the agent has learned from.
        policy: A hash of the agent's weights, or the name of a built-in agent.
        step: The step of the checkpoint, if it is not the last one of its training run.
        policy_actions: Number of the policy's actions, if the protocol masked some of them.
        inferred_actions: Number of the policy's outputs, if its action set was inferred.
    """

    game: str
    score: float
    mode: int | None = None
    difficulty: int | None = None
    protocol: str | None = None
    env_settings: EnvSettings | None = None
    end: str | None = None
    frames: int | None = None
    episode: int | None = None
    seed: int | None = None
    emulator_seed: int | None = None
    agent_seed: int | None = None
    training_seed: int | None = None
    train_frames: int | None = None
    policy: str | None = None
    step: int | None = None
    policy_actions: int | None = None
    inferred_actions: int | None = None

    @classmethod
    def from_played(cls, played: Mapping[str, Any], **known: Any) -> EpisodeRecord:
        """Read a line of an evaluation's `metrics.jsonl`.

        Args:
            played: The line, as an evaluation job emits it.
            **known: Fields that only the evaluation knows, such as `protocol`.

        Raises:
            KeyError: A setting of the environment is missing.
            TypeError: The game or the score is missing, or a setting is invalid.
            ValueError: The settings of the environment are not JSON.
        """
        fields = {name: played[name] for name in _PLAYED_FIELDS if name in played}
        if "env_settings" in played:
            settings = EnvSettings.from_dict(json.loads(played["env_settings"]))
            fields["env_settings"] = settings
            fields["mode"] = settings.mode
            fields["difficulty"] = settings.difficulty
        return cls(**(fields | known))

    @property
    def is_truncated(self) -> bool:
        """Whether the episode is known to have ended before game over."""
        return self.end not in (None, GAME_OVER)

    @property
    def variant(self) -> str:
        """The mode and difficulty as a phrase, or "" for the default game.

        World records, and the scores of humans and random play, apply only to the default game.
        """
        return describe_variant(self.mode, self.difficulty)


def describe_variant(mode: int | None, difficulty: int | None) -> str:
    """Describe a mode and a difficulty, e.g. as "mode 1". None is the default, and is omitted."""
    values = {"mode": mode, "difficulty": difficulty}
    return ", ".join(f"{name} {value}" for name, value in values.items() if value is not None)


def read_played_episodes(stored: StoredRun) -> list[EpisodeRecord]:
    """Read every episode that an `atari eval` run has played, in the order of completion.

    These include episodes that its result does not count: those beyond a lowered `--episodes` or
    `--seeds`, and those of other checkpoints, which differ in `step` or `policy`.

    Raises:
        UserError: A record is corrupt.
    """
    protocol = stored.result.get("protocol", {}).get("name")
    try:
        return [
            EpisodeRecord.from_played(played, protocol=protocol) for played in stored.read_records()
        ]
    except (KeyError, TypeError, ValueError):
        raise UserError(
            f"{stored.path / 'metrics.jsonl'} has an invalid episode", CORRUPT_RUN_HINT
        ) from None
