"""The episodes of stored results, from which `runs check` estimates the noise.

Shape suffixes: B resamples, E episodes of one seed, N seeds concatenated over games.
"""

from __future__ import annotations

import functools
import statistics
from collections.abc import Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from mlscale.core.gates.episode_noise import EpisodeSample, EpisodeSamples
from mlscale.core.statistics.bootstrap import FloatArray, game_means_rows
from mlscale.rl.atari.metrics import atari5
from mlscale.rl.atari.metrics.agent_runs import AgentRuns, RunEpisodes
from mlscale.rl.atari.metrics.aggregates import compute_aggregate_rows
from mlscale.rl.atari.stored_agents import read_result_agents

if TYPE_CHECKING:
    Document = Mapping[str, Any]
    Group = tuple[Hashable, Sequence[float]]

NoiseSource = Literal["episodes of the same weights", "episodes", "training runs"]


def read_episode_samples(run: Document, baselines: Sequence[Document]) -> EpisodeSamples | None:
    """Return the episodes of a run and its baselines, or None if these evaluate different models.

    If either side has several training runs of a game, and the other side has different ones, the
    mean of each training run takes the place of an episode.
    """
    documents = [run, *baselines]
    by_document = [_index_agents(document) for document in documents]
    runs = [
        {(name, game): listed for name in agents for game, listed in agents[name].episodes.items()}
        for agents in by_document
    ]
    sources: dict[tuple[str, str], NoiseSource] = {}
    for key in runs[0]:
        if all(key in by_key for by_key in runs):
            source = _choose_noise_source([by_key[key] for by_key in runs], run["study"])
            if source is None:
                return None
            sources[key] = source
    if not sources:
        return None
    samples = [
        EpisodeSample(
            [_make_group(key, seed, sources[key]) for key in sources for seed in by_key[key]],
            functools.partial(_compute_metrics, document, agents, list(sources)),
        )
        for document, agents, by_key in zip(documents, by_document, runs, strict=True)
    ]
    names = {source.removesuffix(" of the same weights") for source in sources.values()}
    return EpisodeSamples(samples[0], samples[1:], " and ".join(sorted(names)))


def _choose_noise_source(sides: Sequence[Sequence[RunEpisodes]], study: str) -> NoiseSource | None:
    """Decide what varies between the results of a game, or return None if episodes cannot show it.

    Args:
        sides: The game's seeds in the run, and then in each baseline.
        study: The command that produced the run.

    Raises:
        LookupError: The single episodes were not stored.
    """
    firsts = [[episodes[0] for episodes in seeds] for seeds in sides]
    policies = [[episode.policy for episode in side] for side in firsts]  # hashes of the weights
    if study != "atari.eval" and not all(map(all, policies)):
        return None  # A score file does not say whether its seeds are training runs.
    if any(episode.episode is None for side in firsts for episode in side):
        raise LookupError("only the means of the runs are known")
    own, baseline, *other_baselines = map(set, policies)
    is_known = None not in baseline
    if other_baselines and not (is_known and all(other == baseline for other in other_baselines)):
        return None  # Their own spread shows the noise.
    if is_known and own == baseline:
        return "episodes of the same weights"
    if len(own) == len(baseline) == 1:
        return "episodes"
    # Seeds that share their weights are not independent training runs.
    repeats_policy = any(len(set(side)) < len(side) for side in policies)
    return None if other_baselines or repeats_policy else "training runs"


def _make_group(key: tuple[str, str], episodes: RunEpisodes, source: NoiseSource) -> Group:
    """Return one seed's scores, under an identity that it shares with interchangeable seeds."""
    scores = [episode.score for episode in episodes]
    policy = episodes[0].policy if source == "episodes of the same weights" else None
    return (key, policy), [statistics.fmean(scores)] if source == "training runs" else scores


def _index_agents(document: Document) -> dict[str, AgentRuns]:
    """As for metric names, an only agent is compared with the other one whatever its name."""
    agents = read_result_agents(document)
    return {agent.agent if len(agents) > 1 else "": agent for agent in agents}


def _compute_metrics(
    document: Document,
    agents: Mapping[str, AgentRuns],
    keys: Sequence[tuple[str, str]],
    groups: Sequence[FloatArray],
) -> dict[str, FloatArray]:
    """Compute the (B,) metrics of all agents from the (B, E) episodes of each key's seeds."""
    means = (scores_BE.mean(axis=1) for scores_BE in groups)
    scores: dict[str, dict[str, FloatArray]] = {}
    for name, game in keys:
        seeds = [next(means) for _ in agents[name].episodes[game]]
        scores.setdefault(name, {})[game] = np.stack(seeds, axis=1)
    metrics: dict[str, FloatArray] = {}
    for (name, agent), row in zip(agents.items(), document["tables"]["agents"], strict=True):
        if name in scores:
            values = _compute_agent_metrics(agent, scores[name], row["games"], document["protocol"])
            metrics |= {f"{name}/{key}" if name else key: value for key, value in values.items()}
    return metrics


def _compute_agent_metrics(
    agent: AgentRuns,
    scores: Mapping[str, FloatArray],
    rows: Sequence[Mapping[str, Any]],
    protocol: Mapping[str, Any],
) -> dict[str, FloatArray]:
    random, human, record = (
        {row["game"]: row[key] for row in rows if row[key] is not None}
        for key in ("random", "human", "record")
    )
    metrics = compute_aggregate_rows(
        scores,
        random=random,
        human=human,
        record=record,
        clip=protocol["saber_clip"],
        ties=protocol["ties"],
        truncated_games=agent.truncated_games,
    )
    if scores.keys() == atari5.ATARI5_REGRESSION_WEIGHTS.keys() and not agent.variants:
        ordered = [scores[game] for game in atari5.ATARI5_REGRESSION_WEIGHTS]
        num_seeds_G = np.array([seeds.shape[1] for seeds in ordered])
        means_BG = game_means_rows(np.concatenate(ordered, axis=1), num_seeds_G)
        metrics[atari5.PREDICTED_MEDIAN_KEY] = atari5.predict_from_raw_scores(means_BG)
    return metrics | {f"score_{game}": seeds.mean(axis=1) for game, seeds in scores.items()}
