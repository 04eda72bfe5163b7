"""Notes on how the episodes behind a score ended, and on actions that the protocol withheld."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.episode_record import GAME_OVER, SCORE_CAP, describe_variant
from mlscale.rl.atari.metrics.rows import EpisodeStats, GameScoreRow
from mlscale.rl.atari.report.labels import format_label_list

TRUNCATION_NOTES = {
    "stuck": (
        "episodes timed out without a reward in {games}; stalling can score above a random policy"
    ),
    "frame cap": "episodes were truncated at the frame limit in {games}",
    SCORE_CAP: (
        "episodes were stopped by --stop-at-record in {games}; these scores are lower bounds"
    ),
    "wrapper": "episodes were truncated by a wrapper of the environment in {games}",
    "life lost": (
        "a wrapper ended episodes at a lost life in {games}, so these are not scores of whole games"
    ),
}
"""Note by episode end reason. Every other episode ends at game over."""


def count_truncated_episodes(stats: EpisodeStats) -> int:
    """Return the number of a game's episodes that ended before game over."""
    return sum(count for end, count in stats.get("ends", {}).items() if end in TRUNCATION_NOTES)


def is_truncated(row: GameScoreRow) -> bool:
    """Return whether a game's score includes an episode that ended before game over."""
    if "ends" in row:
        return count_truncated_episodes(row) > 0
    return bool(set(list_field_values(row, "end")) - {GAME_OVER})


def get_variant(row: GameScoreRow) -> str:
    """Return the mode and difficulty of a game's row as a phrase, or "" for the default game."""
    fields = row.get("episode_records", {})
    return describe_variant(fields.get("mode"), fields.get("difficulty"))


def list_field_values(row: GameScoreRow, name: str) -> list[str]:
    """Return the distinct known values of a text field of a game's episodes."""
    value = row.get("episode_records", {}).get(name)
    values = [item for run in value for item in run] if isinstance(value, list) else [value]
    return sorted({item for item in values if item is not None})


def describe_masked_actions(games: str, num_policy_actions: int) -> str:
    """Return the note for a policy whose actions are not all available in some games."""
    return (
        f"the policy has {num_policy_actions} actions, but this protocol offers fewer in {games}; "
        "the others are masked, which changes the policy; saber and machado have the full action "
        "set"
    )


def describe_inferred_actions(num_outputs_by_game: Mapping[str, int]) -> str:
    """Return the note for a network whose outputs are not the actions that it was given."""
    games = [f"{game} ({count})" for game, count in num_outputs_by_game.items()]
    return (
        "the network does not have one output per action of this protocol, so its outputs are read "
        f"as the game's minimal or full action set, in ALE order: {format_label_list(games)}"
    )


def build_episode_notes(rows: Sequence[GameScoreRow]) -> Iterator[str]:
    """Yield the notes for one evaluation's games. Rows without episode statistics have none."""
    for end, note in TRUNCATION_NOTES.items():
        games = [
            f"{row['name']} ({count} of {row['episodes']})"
            for row in rows
            if (count := row.get("ends", {}).get(end))
        ]
        if games:
            text = note.format(games=format_label_list(games, max_length=80))
            yield WarningNote(text) if end == "life lost" else text
    for row in rows:
        # Skiing subtracts the elapsed time: 40 frames score -67, and its record is -3,272.
        record = row["record"]
        if count_truncated_episodes(row) and record is not None and record <= min(row["score"], -1):
            yield (
                WarningNote(
                    f"{row['name']} is not a broken record, because its episodes were "
                    "truncated while losing points, which inflates its normalized scores; remove "
                    "--max-frames for a valid score"
                )
            )
    if variants := [f"{row['name']} ({text})" for row in rows if (text := get_variant(row))]:
        yield (
            f"only raw scores for {format_label_list(variants, max_length=80)}: world records, and "
            "human and random scores, apply to the default mode and difficulty"
        )
    inferred = {row["name"]: row["inferred_actions"] for row in rows if "inferred_actions" in row}
    if inferred:
        yield describe_inferred_actions(inferred)
    if masked := [row for row in rows if "policy_actions" in row]:
        names = format_label_list([row["name"] for row in masked])
        yield describe_masked_actions(names, masked[0]["policy_actions"])
