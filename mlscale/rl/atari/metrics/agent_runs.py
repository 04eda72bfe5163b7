"""An agent's episodes by game and run, which is the input of every score, interval and mark."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.rl.atari.episode_record import SCORE_CAP, EpisodeRecord
from mlscale.rl.atari.games import get_benchmark_games, parse_games
from mlscale.rl.atari.metrics.curves import LearningCurve
from mlscale.rl.atari.metrics.origins import is_own_agent

type RunEpisodes = Sequence[EpisodeRecord]
"""The episodes whose mean is the score of one run."""


@dataclass(frozen=True, kw_only=True)
class AgentRuns:
    """The runs of one agent. A run is a training seed, or an evaluation seed of fixed weights.

    Args:
        agent: Agent name.
        episodes: The episodes of each run, by ROM ID.
        frames: Training frames per game, if known. This is the mean if the games differ.
        origin: Source of the scores.
        caveats: Known problems with the scores.
        curves: One learning curve per game, if several training steps were scored. `episodes` then
            holds the last step.
        curve_unit: What the curves' `frames` count: "frames", or the "steps" of checkpoints.
        environment: How the user's environment relates to the protocols, if it was observed.
        score_columns: The columns or tags that the scores were read from, if any.
        missing_games: ROM IDs of the games in `--games` that this agent of the user lacks.
    """

    agent: str
    episodes: Mapping[str, Sequence[RunEpisodes]]
    frames: int | None = None
    origin: str
    caveats: tuple[str, ...] = ()
    curves: tuple[LearningCurve, ...] = ()
    curve_unit: str = "frames"
    environment: str = ""
    score_columns: tuple[str, ...] = ()
    missing_games: tuple[str, ...] = ()

    @classmethod
    def from_scores(
        cls, *, scores: Mapping[str, Collection[float]], **attributes: Any
    ) -> AgentRuns:
        """Create an agent of which only the raw score of each run is known, by ROM ID."""
        episodes = {
            game: [[EpisodeRecord(game=game, score=float(score))] for score in runs]
            for game, runs in scores.items()
        }
        return cls(episodes=episodes, **attributes)

    @functools.cached_property
    def scores(self) -> dict[str, NDArray[np.float64]]:
        """The (R,) raw scores of the runs, by ROM ID."""
        return {
            game: np.array([fmean([episode.score for episode in run]) for run in runs])
            for game, runs in self.episodes.items()
        }

    @functools.cached_property
    def truncated_games(self) -> set[str]:
        """The games with an episode that ended before game over."""
        return {episode.game for episode in self.iter_episodes() if episode.is_truncated}

    @property
    def lower_bound_games(self) -> set[str]:
        """The games with an episode that was stopped at a score."""
        return {episode.game for episode in self.iter_episodes() if episode.end == SCORE_CAP}

    @functools.cached_property
    def variants(self) -> dict[str, str]:
        """The mode and difficulty of each game that was not played in its default ones."""
        # Episodes of one game are pooled only if they agree in these.
        variants = {game: runs[0][0].variant for game, runs in self.episodes.items() if runs}
        return {game: variant for game, variant in variants.items() if variant}

    def iter_episodes(self) -> Iterator[EpisodeRecord]:
        """Yield the episodes of all games and runs."""
        for runs in self.episodes.values():
            for run in runs:
                yield from run

    def index_runs(self, game: str, *, has_training_runs: bool) -> list[tuple[int, RunEpisodes]]:
        """Pair a game's runs with seeds that distinguish them.

        These are the training seeds if there are several, because those share evaluation seeds.
        """
        runs = self.episodes[game]
        seeds = [run[0].training_seed for run in runs]
        if not has_training_runs or None in seeds or len(set(seeds)) < len(seeds):
            seeds = [run[0].seed for run in runs]
        return [(k if seed is None else seed, runs[k]) for k, seed in enumerate(seeds)]

    def select_games(self, games: Collection[str]) -> AgentRuns:
        """Return the agent with only the given games (ROM IDs), and their training frames."""
        episodes = {game: runs for game, runs in self.episodes.items() if game in games}
        frames = self.frames
        budgets = [runs[0][0].train_frames or 0 for runs in episodes.values()]
        if frames is not None and 0 < len(episodes) < len(self.episodes) and all(budgets):
            frames = round(fmean(budgets))
        elif frames is None:
            frames = find_train_frames(episodes)
        curves = tuple(curve for curve in self.curves if curve.game in games)
        return dataclasses.replace(
            self, episodes=episodes, frames=frames, curves=curves, missing_games=()
        )


def find_train_frames(episodes: Mapping[str, Sequence[RunEpisodes]]) -> int | None:
    """Return the training frames that all runs share, or their mean over the whole benchmark."""
    budgets = [run[0].train_frames for runs in episodes.values() for run in runs]
    known = [frames for frames in budgets if frames is not None]
    if len(known) < len(budgets):
        return None
    is_whole_benchmark = len(episodes) == len(get_benchmark_games())
    return round(fmean(known)) if is_whole_benchmark or len(set(known)) == 1 else None


def filter_games(agents: Sequence[AgentRuns], games: str) -> list[AgentRuns]:
    """Restrict the agents to `--games`, and record which of them the user's own agents lack.

    Args:
        agents: At least one agent.
        games: Input for `parse_games`, "common" for the games shared by all agents, or empty to
            keep all games.

    Raises:
        UserError: A game is unknown, or an agent has none of the selected games.
    """
    if not games:
        return list(agents)
    if games == "common":
        selected = set.intersection(*(set(agent.episodes) for agent in agents))
    else:
        selected = {game.rom_id for game in parse_games(games)}
    filtered = []
    for agent in agents:
        if not selected.intersection(agent.episodes):
            raise UserError(
                f"agent {agent.agent!r} has no scores for the selected games",
                f"available games: {', '.join(sorted(agent.episodes))}",
            )
        missing = sorted(selected - agent.episodes.keys()) if is_own_agent(agent.origin) else ()
        filtered.append(
            dataclasses.replace(agent.select_games(selected), missing_games=tuple(missing))
        )
    return filtered
