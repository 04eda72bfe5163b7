"""Store a game's episodes in its row of a result, and restore them.

`episode_scores` lists the scores by run. `episode_records` has the other known fields of
`EpisodeRecord`, each as one value if all episodes agree, and otherwise in the same layout:

    "episode_scores": [[-21, -20], [-3, -21]],
    "episode_records": {"protocol": "v5", "seed": [[0, 0], [1, 1]], ...}

The seeds of the emulator and the agent are only in the evaluation's `metrics.jsonl`.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence
from typing import Any

from mlscale.rl.atari.episode_record import EpisodeRecord
from mlscale.rl.atari.metrics.agent_runs import RunEpisodes
from mlscale.rl.atari.metrics.rows import EpisodeStats, GameScoreRow
from mlscale.rl.atari.user_env.settings import EnvSettings

_STORED_FIELDS = (
    *("mode", "difficulty", "protocol", "env_settings", "end", "frames"),
    *("seed", "training_seed", "train_frames"),
)


def encode_episodes(runs: Sequence[RunEpisodes]) -> EpisodeStats:
    """Return the entries of a game's row that describe its episodes."""
    episodes = [episode for run in runs for episode in run]
    fields: dict[str, Any] = {}
    for name in _STORED_FIELDS:
        values = {getattr(episode, name) for episode in episodes}
        if len(values) > 1:
            fields[name] = [[_encode(getattr(episode, name)) for episode in run] for run in runs]
        elif values != {None}:
            fields[name] = _encode(values.pop())
    stats: EpisodeStats = {"episode_records": fields}
    if any(episode.episode is None for episode in episodes):  # only the means of runs are known
        return stats
    stats["episodes"] = len(episodes)
    if all(episode.frames is not None for episode in episodes):
        stats["frames"] = sum(episode.frames or 0 for episode in episodes)
    stats["ends"] = dict(sorted(Counter(str(episode.end) for episode in episodes).items()))
    stats["episode_scores"] = [[float(episode.score) for episode in run] for run in runs]
    stats["policies"] = [run[0].policy for run in runs]
    if num_actions := max(episode.policy_actions or 0 for episode in episodes):
        stats["policy_actions"] = num_actions
    if num_outputs := max(episode.inferred_actions or 0 for episode in episodes):
        stats["inferred_actions"] = num_outputs
    return stats


def _encode(value: object) -> object:
    if isinstance(value, EnvSettings):
        return dataclasses.asdict(value) | {"unknown": list(value.unknown)}
    return value


def decode_episodes(row: GameScoreRow) -> list[RunEpisodes]:
    """Restore the episodes of each run from a game's row."""
    has_episodes = "episode_scores" in row
    scores = row["episode_scores"] if has_episodes else [[score] for score in row["scores"]]
    policies = row.get("policies", [None] * len(scores))

    def decode(run: int, episode: int) -> EpisodeRecord:
        fields = {
            name: value[run][episode] if isinstance(value, list) else value
            for name, value in row["episode_records"].items()
        }
        if fields.get("env_settings"):
            fields["env_settings"] = EnvSettings.from_dict(fields["env_settings"])
        return EpisodeRecord(
            game=row["game"],
            score=float(scores[run][episode]),
            episode=episode if has_episodes else None,
            policy=policies[run],
            policy_actions=row.get("policy_actions"),
            inferred_actions=row.get("inferred_actions"),
            **fields,
        )

    return [[decode(run, k) for k in range(len(scores[run]))] for run in range(len(scores))]
