"""Pool the runs of several `atari eval` directories, such as the shards of a CI matrix."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator, Sequence
from statistics import fmean

from mlscale.core.errors import UserError
from mlscale.core.runs.stored import read_run
from mlscale.rl.atari.games import find_game, get_benchmark_games
from mlscale.rl.atari.metrics.agent_runs import AgentRuns, find_train_frames
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES
from mlscale.rl.atari.scores.pooling import ScoredRun
from mlscale.rl.atari.scores.sources import ScoreSource
from mlscale.rl.atari.scores.step_means import MeanScoreAtStep
from mlscale.rl.atari.stored_agents import load_stored_agents
from mlscale.rl.atari.user_env.settings import BOTH_ACTION_SETS, CUSTOM_PROTOCOL


def read_evaluation_runs(source: ScoreSource) -> Iterator[ScoredRun]:
    """Yield the runs of an `atari eval` directory, with their episodes.

    Raises:
        UserError: The evaluation is unfinished or corrupt.
    """
    directory = source.files[0].parent
    has_training_runs = "training_runs" in source.settings
    for agent in load_stored_agents(read_run(directory)):
        for game in agent.episodes:
            index = get_benchmark_games().index(find_game(game))
            for seed, episodes in agent.index_runs(game, has_training_runs=has_training_runs):
                mean = fmean(episode.score for episode in episodes)
                yield ScoredRun(
                    source=source,
                    file=str(directory),
                    agent=agent.agent,
                    game=index,
                    seed=seed,
                    totals=[MeanScoreAtStep(0, index, seed, UNKNOWN_FRAMES, mean, len(episodes))],
                    episodes=episodes,
                    evaluation=agent,
                )


def check_same_conditions(agent: str, runs: Sequence[ScoredRun]) -> None:
    """Check that an agent's evaluations share the protocol, mode and difficulty, in any game.

    Raises:
        UserError: Two evaluations differ in one of them.
    """
    by_conditions: dict[object, ScoredRun] = {}
    for run in runs:
        if run.evaluation:
            episode = run.episodes[0]
            key = episode.protocol, episode.env_settings, run.evaluation.environment
            by_conditions.setdefault(key, run)
    for first, second in itertools.combinations(by_conditions.values(), 2):
        if first.file != second.file and (difference := _find_difference(first, second)):
            raise UserError(
                f"cannot pool {first.file} and {second.file} as agent {agent!r}: they differ in "
                f"the {difference}",
                "score them separately, or pass them to `mlscale atari compare` as LABEL=DIR",
            )


def _find_difference(first: ScoredRun, second: ScoredRun) -> str:
    episodes = first.episodes[0], second.episodes[0]
    variants = [episode.variant or "default" for episode in episodes]
    if variants[0] != variants[1]:
        return f"mode or difficulty ({variants[0]} and {variants[1]})"
    protocols = [episode.protocol for episode in episodes]
    environments = [run.evaluation.environment for run in (first, second) if run.evaluation]
    if episodes[0].env_settings and episodes[1].env_settings:
        # The names can differ for one environment: a game whose minimal action set is the full one
        # matches both `machado` and `v5`.
        if episodes[0].env_settings.is_equivalent(episodes[1].env_settings):
            return ""
    elif protocols[0] == protocols[1] and (
        protocols[0] != CUSTOM_PROTOCOL or environments[0] == environments[1]
    ):
        return ""
    if protocols[0] != protocols[1]:
        return f"protocol ({protocols[0]} and {protocols[1]})"
    return f"environment ('{environments[0]}' and '{environments[1]}')"


def describe_evaluations(agent: AgentRuns, runs: Sequence[ScoredRun]) -> AgentRuns:
    """Give a pooled agent the origin, caveats, environment and budget of its evaluations."""
    evaluations = [run.evaluation for run in runs if run.evaluation]
    caveats = dict.fromkeys(text for evaluation in evaluations for text in evaluation.caveats)
    agent = dataclasses.replace(agent, caveats=tuple(caveats))
    if len(evaluations) < len(runs):  # The conditions of the other scores are unknown.
        return agent
    # A game with only one action set does not show which of two protocols an environment has.
    described = [
        run.evaluation
        for run in runs
        if run.evaluation
        and getattr(run.episodes[0].env_settings, "action_set", "") != BOTH_ACTION_SETS
    ] or evaluations
    frames = find_train_frames(agent.episodes)
    return dataclasses.replace(
        agent,
        frames=agent.frames if frames is None else frames,
        origin="; ".join(dict.fromkeys(evaluation.origin for evaluation in described)),
        environment=next((item.environment for item in described if item.environment), ""),
    )
