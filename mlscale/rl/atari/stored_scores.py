"""The scores that a pretrained agent's entry stores, for use without playing any episodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import mean, mode

import numpy as np
from numpy.typing import NDArray

from mlscale.rl.atari.agents.base import AgentEntry
from mlscale.rl.atari.episode_record import SCORE_CAP, EpisodeRecord
from mlscale.rl.atari.games import find_game, get_benchmark_games
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.aggregates import normalize_scores
from mlscale.rl.atari.metrics.origins import EVALUATED_ORIGIN_PREFIX, STORED_ORIGIN_SUFFIX
from mlscale.rl.atari.published import find_published_agent, get_published_scores
from mlscale.rl.atari.report.labels import format_label_list


def load_stored_runs(entry: AgentEntry) -> tuple[AgentRuns, list[str]]:
    """Return an agent's stored scores as one run per game, and notes on them."""
    stored = entry.stored_scores
    frames = {game: entry.train_frames_by_game[game] for game in stored}
    protocols = ", ".join(sorted({score.protocol for score in stored.values()}))
    notes = [
        f"using the stored scores of the bundled {entry.name} for {len(stored)} of "
        f"{len(get_benchmark_games())} games, under the {protocols} protocol, from one training "
        f"run per game of {describe_budgets(frames)}"
    ]
    records = [
        EpisodeRecord(
            game=game,
            score=score.mean,
            protocol=score.protocol,
            end=SCORE_CAP if score.is_lower_bound else None,
            train_frames=frames[game],
        )
        for game, score in stored.items()
    ]
    runs = AgentRuns(
        agent=entry.name,
        episodes={record.game: [[record]] for record in records},
        frames=round(mean(frames.values())),
        origin=EVALUATED_ORIGIN_PREFIX + protocols + STORED_ORIGIN_SUFFIX,
    )
    return runs, notes


def describe_budgets(frames: Mapping[str, int]) -> str:
    """Summarize the training frames by game, e.g. as "10M frames (Assault: 37M)"."""
    usual_frames = mode(frames.values())
    budget = f"{usual_frames / 1e6:.3g}M frames"
    exceptions = [
        f"{find_game(game).display_name}: {count / 1e6:.3g}M"
        for game, count in frames.items()
        if count != usual_frames
    ]
    if exceptions:
        budget += f" ({format_label_list(exceptions)})"
    return budget


def describe_default_games(entry: AgentEntry) -> str:
    """Return a note that relates the default games of a pretrained agent to the whole benchmark."""
    all_games = [game.rom_id for game in get_benchmark_games()]
    games = list(entry.default_games or ())
    rainbow = get_published_scores(find_published_agent("rainbow"))
    on_default = np.median(_compute_hwrns({game: rainbow[game] for game in games}))
    note = (
        f"these are {len(games)} of the {len(all_games)} games, and easier than the rest: "
        f"Rainbow's median HWRNS is {on_default:.1%} on them and "
        f"{np.median(_compute_hwrns(rainbow)):.1%} on all"
    )
    # Figures for a part of the benchmark would be as misleading as those of the default games.
    if entry.stored_scores.keys() >= set(all_games):
        own = _compute_hwrns({game: entry.stored_scores[game].mean for game in all_games})
        mean_text = f"{np.mean(own):.1%}"
        if any(score.is_lower_bound for score in entry.stored_scores.values()):
            mean_text = f"at least {mean_text}"
        note += (
            f"; on all games, the stored scores of {entry.name} have a mean HWRNS of "
            f"{mean_text} and a median of {np.median(own):.1%}"
        )
    return note


def describe_long_episodes(entry: AgentEntry, games: Sequence[str], protocol: str) -> str:
    """Return a note on the games whose stored episodes had to be stopped, or "" if there are none.

    On Atlantis, 2 of the 20 stored episodes of `dqn_mbe` were still running after 3.3M frames.
    """
    names = [
        find_game(game).display_name
        for game, stored in entry.stored_scores.items()
        if game in games and stored.is_lower_bound and stored.protocol == protocol
    ]
    if not names:
        return ""
    return (
        f"episodes of {entry.name} can be very long in {format_label_list(names)}; to end them at "
        "twice the world record, add --stop-at-record 2"
    )


def _compute_hwrns(scores: Mapping[str, float]) -> NDArray[np.float64]:
    """Return the normalized scores of the games that have a world record, as fractions."""
    rows = [
        (score, game.random, game.record)
        for game, score in zip(map(find_game, scores), scores.values(), strict=True)
        if game.record is not None
    ]
    return normalize_scores(*np.array(rows).T)
