"""Score the recorded episodes of `mlscale atari eval`."""

from __future__ import annotations

import functools
import hashlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from mlscale.core.engine.jobs import Record
from mlscale.core.errors import UserError
from mlscale.core.report.exports import ExportTable, to_csv
from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.grid import JobGrid
from mlscale.rl.atari.agents.base import AgentEntry
from mlscale.rl.atari.agents.registry import BUILTIN_AGENTS
from mlscale.rl.atari.agents.suspect_scores import (
    note_minimal_action_indices,
    note_random_like_scores,
)
from mlscale.rl.atari.checkpoint_curves import build_checkpoint_curves
from mlscale.rl.atari.config import EvalConfig, ScoringOptions
from mlscale.rl.atari.episode_record import CONDITION_FIELDS, EpisodeRecord
from mlscale.rl.atari.evaluated_weights import describe_lr_restarts, get_policy_id
from mlscale.rl.atari.metrics.agent_runs import (
    AgentRuns,
    RunEpisodes,
    filter_games,
    find_train_frames,
)
from mlscale.rl.atari.metrics.origins import (
    EVALUATED_ORIGIN_PREFIX,
    FIXED_WEIGHTS_ORIGIN_SUFFIX,
    describe_episodes,
)
from mlscale.rl.atari.metrics.published_baselines import score_published_baselines
from mlscale.rl.atari.metrics.scoring import describe_scoring_options
from mlscale.rl.atari.records import ReferenceScores
from mlscale.rl.atari.results import build_scoring_result
from mlscale.rl.atari.stored_agents import EPISODES_FILE
from mlscale.rl.atari.stored_scores import describe_budgets
from mlscale.rl.atari.training_runs import TrainingRun


def index_episodes(records: Sequence[Record], config: EvalConfig) -> dict[int, Record]:
    """Index a job's records by episode, dropping duplicates and those beyond `--episodes`."""
    by_number = {int(record["episode"] or 0): record for record in records}
    return {number: r for number, r in by_number.items() if number < config.episodes}


def collect_agent(
    config: EvalConfig,
    run: Run,
    grid: JobGrid,
    reference: ReferenceScores,
    entry: AgentEntry,
    protocol: Mapping[str, Any],
) -> list[AgentRuns]:
    """Collect every (game, seed) pair whose episodes are all complete.

    Returns:
        The agent, or nothing if no pair is complete.
    """
    finished = _get_finished_episodes(config, run, grid)
    complete: dict[str, list[RunEpisodes]] = {}
    played: list[Record] = []
    checkpoint_scores: dict[tuple[str, int, int | None], float] = {}
    identify_policy = functools.cache(functools.partial(_identify_policy, entry))
    for job in sorted(grid.jobs, key=lambda job: (job.payload["game"], job.payload["seed"])):
        if episodes := finished.get(job.key):
            game = job.payload["game"]
            key = game, job.payload["seed"], job.payload.get("step")
            checkpoint_scores[key] = float(np.mean([record["score"] for record in episodes]))
            if "step" in job.payload:
                continue
            known = {
                "protocol": protocol["name"],
                "policy": identify_policy(game, job.payload["agent"]),
                "train_frames": entry.get_train_frames([game]),
                "training_seed": entry.weights.get(game, {}).get("seed"),
            }
            if entry.policy_files:
                known["training_seed"] = job.payload["seed"]
            complete.setdefault(game, []).append(
                [EpisodeRecord.from_played(record, **known) for record in episodes]
            )
            played += episodes
    if not complete:
        return []

    agent = _build_agent(entry.name, complete, _describe_origin(config, protocol))
    scores = {game: runs_R.tolist() for game, runs_R in agent.scores.items()}
    if entry.is_custom:
        for note in note_minimal_action_indices(played):
            run.note(note)
        shortened = {r["game"] for r in played if config.max_frames and r["end"] == "frame cap"}
        excluded = shortened | agent.variants.keys()
        whole = {game: runs for game, runs in scores.items() if game not in excluded}
        for note in note_random_like_scores(whole, reference):
            run.note(note)
    if agent.frames and entry.get_train_frames(scores) is None:
        frames_by_game = {game: entry.train_frames_by_game[game] for game in scores}
        run.note(
            f"using the mean training budget; each game has {describe_budgets(frames_by_game)}"
        )
    return [
        replace(
            agent,
            origin=agent.origin + (FIXED_WEIGHTS_ORIGIN_SUFFIX if "weights" in protocol else ""),
            caveats=describe_lr_restarts(protocol.get("weights", {}).values()),
            curves=build_checkpoint_curves(entry, checkpoint_scores),
            curve_unit="steps",
        )
    ]


def collect_training_runs(
    config: EvalConfig,
    run: Run,
    grid: JobGrid,
    training_runs: Sequence[TrainingRun],
    protocol: Mapping[str, Any],
) -> list[AgentRuns]:
    """Collect the training runs whose episodes are all complete by agent.

    A training run gives one score, the mean over all evaluation seeds. For an agent with a single
    run per game, each evaluation seed gives one, as if the agent were evaluated alone.
    """
    finished = _get_finished_episodes(config, run, grid)
    seeds = range(config.seed, config.seed + config.seeds)
    agents = []
    for name in dict.fromkeys(trained.agent for trained in training_runs):
        own_runs = [trained for trained in training_runs if trained.agent == name]
        has_training_seeds = len({trained.game for trained in own_runs}) < len(own_runs)
        complete: dict[str, list[RunEpisodes]] = {}
        for trained in sorted(own_runs, key=lambda trained: trained.game):
            keys = [f"{trained.game}/{seed}/{trained.policy}" for seed in seeds]
            if not all(key in finished for key in keys):
                continue
            runs = [finished[key] for key in keys]
            known = {
                "protocol": protocol["name"],
                "policy": trained.policy,
                "train_frames": trained.weights["frames"],
                "training_seed": trained.seed,
            }
            for episodes in [itertools.chain(*runs)] if has_training_seeds else runs:
                complete.setdefault(trained.game, []).append(
                    [EpisodeRecord.from_played(record, **known) for record in episodes]
                )
        if not complete:
            continue
        origin = _describe_origin(config, protocol) + FIXED_WEIGHTS_ORIGIN_SUFFIX
        if has_training_seeds:
            played = describe_episodes(config.episodes * config.seeds)
            origin = f"{_describe_protocol(protocol)}, {played} per training run"
        weights = [trained.weights for trained in own_runs if trained.game in complete]
        agents.append(
            replace(
                _build_agent(name, complete, origin),
                caveats=describe_lr_restarts(weights),
            )
        )
    return agents


def _write_episodes(run: Run, agents: Sequence[AgentRuns], *, has_training_runs: bool) -> None:
    """Write `scores.csv`, with one row per episode."""
    rows = [
        {
            "agent": agent.agent,
            "game": game,
            "seed": seed,
            **({"frames": episode.train_frames} if has_training_runs else {}),
            "episode": number,
            "score": episode.score,
            "num_truncated": int(episode.is_truncated),
            **{name: getattr(episode, name) for name in CONDITION_FIELDS},
        }
        for agent in agents
        for game in agent.episodes
        for seed, episodes in agent.index_runs(game, has_training_runs=has_training_runs)
        for number, episode in enumerate(episodes)
    ]
    run.write(EPISODES_FILE, to_csv(ExportTable.from_records(rows)))


def score_evaluation(
    config: EvalConfig,
    run: Run,
    agents: Sequence[AgentRuns],
    reference: ReferenceScores,
    protocol: dict[str, Any],
    status: RunStatus,
) -> Result:
    """Write and score the episodes. The report compares a single agent with the published ones."""
    if not agents:
        protocol_info = protocol | describe_scoring_options(config, reference)
        return Result(study=run.study, protocol=protocol_info, status=status)
    _write_episodes(run, agents, has_training_runs="training_runs" in protocol)
    agents = filter_games(agents, config.games)
    baselines = None
    if len(agents) == 1 and not agents[0].variants:
        baselines = score_published_baselines(list(agents[0].scores), config, reference)
    names = " vs. ".join(agent.agent for agent in agents)
    return build_scoring_result(
        run,
        agents,
        # `--seed` selects the episodes. Their intervals are those that `atari score` computes.
        replace(config, seed=ScoringOptions().seed),
        reference,
        title=f"{names} (evaluation protocol: {protocol['name']})",
        protocol=protocol,
        baselines=baselines,
        status=status,
    )


def _get_finished_episodes(config: EvalConfig, run: Run, grid: JobGrid) -> dict[str, list[Record]]:
    """Return the episodes of each job that has played all of them, in order, by job key."""
    finished = {}
    for key, records in grid.group_records(run).items():
        episodes = index_episodes(records, config)
        if len(episodes) == config.episodes:
            finished[key] = [episodes[number] for number in range(config.episodes)]
    return finished


def _identify_policy(entry: AgentEntry, game: str, agent: str) -> str | None:
    """Identify the weights of a job's `agent`, or return None for code, which may load any."""
    if game in entry.weights:
        return get_policy_id(entry.weights[game]["sha256"])
    if agent in BUILTIN_AGENTS:
        return agent
    try:
        with Path(agent).open("rb") as file:
            return get_policy_id(hashlib.file_digest(file, "sha256").hexdigest())
    except OSError:
        return None


def _describe_protocol(protocol: Mapping[str, Any]) -> str:
    return f"{EVALUATED_ORIGIN_PREFIX}{protocol['name']}"


def _describe_origin(config: EvalConfig, protocol: Mapping[str, Any]) -> str:
    return f"{_describe_protocol(protocol)}, {describe_episodes(config.episodes)} per seed"


def _build_agent(
    name: str, episodes: Mapping[str, Sequence[RunEpisodes]], origin: str
) -> AgentRuns:
    """Build an agent from the episodes of each game's runs.

    Raises:
        UserError: Only some episodes of a game used an inferred action set.
    """
    for game, runs in episodes.items():
        if len({episode.inferred_actions or 0 for run in runs for episode in run}) > 1:
            raise UserError(
                f"the episodes of {game} used different actions for the policy's outputs",
                "restart the evaluation with --overwrite",
            )
    return AgentRuns(
        agent=name, episodes=episodes, frames=find_train_frames(episodes), origin=origin
    )
