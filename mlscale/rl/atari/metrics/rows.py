"""Row types of the Atari result tables, shared by scoring, the report and the terminal summary."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NotRequired, TypedDict

type ScaleName = Literal["hwrns", "hns", "saber"]
"""Key of a normalized score in a `GameScoreRow`."""
type ScoreKey = Literal["score", "random", "human", "record", "hns", "chns", "hwrns", "saber"]
"""Key of a raw, reference or normalized score in a `GameScoreRow`."""
type ConfidenceInterval = Sequence[float] | None
"""Lower and upper bound of a 95% confidence interval, or None with too few seeds."""


class AggregateScoreRow(TypedDict):
    """A score aggregated over games, with its 95% confidence interval."""

    value: float
    ci95: ConfidenceInterval


class EpisodeStats(TypedDict, total=False):
    """The episodes behind a game's score. The counts exist only if single episodes are known.

    Attributes:
        episodes: Number of episodes over all seeds.
        frames: Number of emulator frames over all episodes.
        ends: Number of episodes by end reason.
        scores: Mean raw score of each seed.
        episode_scores: The raw scores of each seed's episodes.
        episode_records: Their other known fields, as `episode_columns` describes.
        policies: A hash of each seed's weights, or None if they are unknown.
        policy_actions: Number of the policy's actions, only if the protocol masked some of them.
        inferred_actions: Number of the policy's outputs, only if its action set was inferred.
    """

    episodes: int
    frames: int
    ends: dict[str, int]
    scores: list[float]
    episode_scores: list[list[float]]
    episode_records: dict[str, Any]
    policies: list[str | None]
    policy_actions: int
    inferred_actions: int


class GameScoreRow(EpisodeStats):
    """An agent's mean score on one game. Normalized scores are ratios, and None if undefined."""

    game: str
    name: str
    score: float
    seeds: int
    random: float | None
    human: float | None
    record: float | None
    hns: float | None
    chns: float | None
    hwrns: float | None
    saber: float | None
    record_broken: bool | None
    score_ci95: ConfidenceInterval
    hns_ci95: ConfidenceInterval
    hwrns_ci95: ConfidenceInterval


class AgentScoreRow(TypedDict):
    """A row of the `agents` table. `full_name` is added for display if `agent` is shortened."""

    agent: str
    origin: str
    caveats: list[str]
    score_columns: NotRequired[list[str]]
    lower_bound_games: NotRequired[list[str]]
    missing_games: NotRequired[list[str]]
    frames: int | None
    aggregates: dict[str, AggregateScoreRow]
    games: list[GameScoreRow]
    hns_games: list[str]
    record_games: list[str]
    without_record: list[str]
    num_resamples: int
    resamples_wanted: int
    learning_efficiency: dict[str, float] | None
    game_days: float | None
    full_name: NotRequired[str]


class ImprovementRow(TypedDict):
    """A row of the `improvement` table: P(X > Y) over the games that both agents share."""

    x: str
    y: str
    num_games: int
    probability: float | None
    ci95: ConfidenceInterval
