"""The episodes of stored results, from which `runs check` estimates the noise.

Shape suffixes: B resamples, E episodes of one seed, N seeds concatenated over games.
"""

from __future__ import annotations

import functools
import statistics
from collections.abc import Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.gates.episode_noise import EpisodeSample, EpisodeSamples
from mlscale.core.statistics.bootstrap import FloatArray, game_means_rows
from mlscale.rl.atari.metrics import atari5
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.aggregates import compute_aggregate_rows
from mlscale.rl.atari.stored_agents import read_result_agents

if TYPE_CHECKING:
    Document = Mapping[str, Any]
    Groups = list[tuple[Hashable, Sequence[float]]]


def read_episode_samples(run: Document, baselines: Sequence[Document]) -> EpisodeSamples | None:
    """Return the episodes of a run and its baselines, or None if these evaluate different models.

    If either side has several training runs of a game, and the other side has different ones, the
    mean of each training run takes the place of an episode.
    """
    documents = [run, *baselines]
    by_document = [_index_agents(document) for document in documents]
    runs = [
        {
            (name, game): listed
            for name, agent in agents.items()
            for game, listed in agent.episodes.items()
        }
        for agents in by_document
    ]
    groups: list[dict[tuple[str, str], Groups]] = [{} for _ in documents]
    sources = set()
    for key in runs[0]:
        if not all(key in by_key for by_key in runs):
            continue
        firsts = [[episodes[0] for episodes in by_key[key]] for by_key in runs]
        if run["study"] != "atari.eval" and not all(e.policy for listed in firsts for e in listed):
            return None  # A score file does not say whether its seeds are training runs.
        if any(episode.episode is None for listed in firsts for episode in listed):
            raise LookupError("only the means of the runs are known")
        # Each list has a hash of the weights of each seed. The first is the run's.
        policies = [[episode.policy for episode in listed] for listed in firsts]
        is_known = all(None not in listed for listed in policies[1:])
        distinct = [set(listed) for listed in policies]
        do_baselines_agree = is_known and all(other == distinct[1] for other in distinct[2:])
        if len(baselines) > 1 and not do_baselines_agree:  # Their own spread shows the noise.
            return None
        is_same = is_known and distinct[0] == distinct[1]
        uses_episodes = is_same or max(map(len, distinct)) == 1
        # Seeds that share their weights are not independent training runs.
        repeats_policy = any(len(set(listed)) < len(listed) for listed in policies)
        if not uses_episodes and (len(baselines) > 1 or repeats_policy):
            return None
        sources.add("episodes" if uses_episodes else "training runs")
        for by_key, own_groups in zip(runs, groups, strict=True):
            own_groups[key] = []
            for episodes in by_key[key]:
                scores = [episode.score for episode in episodes]
                identity = key, episodes[0].policy if is_same else None
                own_groups[key].append(
                    (identity, scores if uses_episodes else [statistics.fmean(scores)])
                )
    if not sources:
        return None
    samples = [
        EpisodeSample(
            [group for listed in own_groups.values() for group in listed],
            functools.partial(_compute_metrics, document, agents, list(own_groups)),
        )
        for document, agents, own_groups in zip(documents, by_document, groups, strict=True)
    ]
    return EpisodeSamples(samples[0], samples[1:], " and ".join(sorted(sources)))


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
