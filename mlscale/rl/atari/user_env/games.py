"""The record of one game that was played in a user's environment. Standard library only."""

from __future__ import annotations

from dataclasses import dataclass

from mlscale.rl.atari.user_env.settings import EnvSettings

RECORD_SUFFIX = ".atari.jsonl"
RECORD_FORMAT_VERSION = 1
PURPOSES = ("training", "evaluation")

LIFE_LOST = "life lost"
"""A wrapper restarted the game although lives were left, so the score is that of one life."""
ENDED_BY_WRAPPER = "wrapper"
ABANDONED = "abandoned"
STATE_CHANGED = "state changed"
"""The emulator was stepped directly or restored from a snapshot, so rewards may be missing."""
UNSCORED_ENDS = (LIFE_LOST, ABANDONED, STATE_CHANGED)
GAME_ENDS = ("game over", "frame cap", ENDED_BY_WRAPPER, *UNSCORED_ENDS)


@dataclass(frozen=True, slots=True, kw_only=True)
class PlayedGame:
    """One game, from a reset of the emulator to its end.

    Attributes:
        episode: Zero-based index among the games of its environment.
        game: ALE ROM ID.
        score: Sum of the emulator's rewards, corrected for counter rollover.
        frames: Emulator frames, including no-op starts.
        steps: Agent steps.
        end: One of `GAME_ENDS`.
        settings: The conditions under which it was played.
    """

    episode: int
    game: str
    score: int
    frames: int
    steps: int
    end: str
    settings: EnvSettings
