"""Score the recorded episodes of `mlscale atari eval`."""

from __future__ import annotations

from statistics import mean
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.report.exports import ExportTable, to_csv
from mlscale.core.runs.results import Result
from mlscale.rl.atari.agents.suspect_scores import (
    note_minimal_action_indices,
    note_random_like_scores,
)
from mlscale.rl.atari.checkpoint_curves import build_checkpoint_curves
from mlscale.rl.atari.episode_notes import count_truncated_episodes
from mlscale.rl.atari.metrics.published_baselines import score_published_baselines
from mlscale.rl.atari.metrics.scoring import (
    FIXED_WEIGHTS_ORIGIN_SUFFIX,
    AgentRuns,
    describe_scoring_options,
)
from mlscale.rl.atari.results import build_scoring_result
from mlscale.rl.atari.stored_scores import describe_budgets

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.engine.jobs import Record
    from mlscale.core.runs.results import RunStatus
    from mlscale.core.runs.run import Run
    from mlscale.core.sweeps.grid import JobGrid
    from mlscale.rl.atari.agents.base import AgentEntry
    from mlscale.rl.atari.config import EvalConfig
    from mlscale.rl.atari.metrics.rows import EpisodeStats
    from mlscale.rl.atari.records import ReferenceScores

EPISODE_COLUMNS = ("game", "seed", "episode", "score")


def index_episodes(records: Sequence[Record], config: EvalConfig) -> dict[int, Record]:
    """Index a job's records by episode, dropping duplicates and those beyond `--episodes`."""
    by_number = {int(record["episode"] or 0): record for record in records}
    return {number: r for number, r in by_number.items() if number < config.episodes}


def score_evaluation(
    config: EvalConfig,
    run: Run,
    grid: JobGrid,
    reference: ReferenceScores,
    entry: AgentEntry,
    protocol: dict[str, Any],
    status: RunStatus,
) -> Result:
    """Score every (game, seed) pair whose episodes are all complete."""
    finished = {
        key: index_episodes(records, config) for key, records in grid.group_records(run).items()
    }
    complete: dict[str, list[list[Record]]] = {}
    checkpoint_scores: dict[tuple[str, int, int | None], float] = {}
    for job in sorted(grid.jobs, key=lambda job: (job.payload["game"], job.payload["seed"])):
        if len(finished[job.key]) == config.episodes:
            episodes = [finished[job.key][number] for number in range(config.episodes)]
            key = job.payload["game"], job.payload["seed"], job.payload.get("step")
            checkpoint_scores[key] = float(np.mean([record["score"] for record in episodes]))
            if "step" not in job.payload:
                complete.setdefault(job.payload["game"], []).append(episodes)
    if not complete:  # nothing to score
        protocol_info = protocol | describe_scoring_options(config, reference)
        return Result(study=run.study, protocol=protocol_info, status=status)

    # A seed's score is the mean of its episodes
    scores = {
        game: [float(np.mean([record["score"] for record in episodes])) for episodes in seeds]
        for game, seeds in complete.items()
    }
    if entry.is_custom:
        records = [record for seeds in complete.values() for seed in seeds for record in seed]
        for note in note_minimal_action_indices(records):
            run.note(note)
        shortened = {r["game"] for r in records if config.max_frames and r["end"] == "frame cap"}
        whole = {game: runs for game, runs in scores.items() if game not in shortened}
        for note in note_random_like_scores(whole, reference):
            run.note(note)
    run.write("scores.csv", _format_episodes_csv(entry.name, complete))
    frames = entry.get_train_frames(scores)
    if frames is None and scores.keys() == entry.stored_scores.keys():
        # dqn_mbe on all 57 games, where only Assault has another budget: match `atari compare`.
        frames_by_game = {game: entry.train_frames_by_game[game] for game in scores}
        frames = round(mean(frames_by_game.values()))
        run.note(
            f"using the mean training budget; each game has {describe_budgets(frames_by_game)}"
        )
    stats = {game: _summarize_episodes(seeds) for game, seeds in complete.items()}
    agent = AgentRuns(
        agent=entry.name,
        scores={game: np.array(runs_R) for game, runs_R in scores.items()},
        frames=frames,
        origin=f"evaluated with protocol {protocol['name']}, {config.episodes} episodes per seed"
        + (FIXED_WEIGHTS_ORIGIN_SUFFIX if "weights" in protocol else ""),
        truncated_games=frozenset(game for game in stats if count_truncated_episodes(stats[game])),
        curves=build_checkpoint_curves(entry, checkpoint_scores),
        curve_unit="steps",
        episode_stats={game: stats[game] | {"scores": scores[game]} for game in stats},
    )
    return build_scoring_result(
        run,
        [agent],
        config,
        reference,
        title=f"{entry.name} (evaluation protocol: {protocol['name']})",
        protocol=protocol,
        baselines=score_published_baselines(list(complete), config, reference),
        status=status,
    )


def _format_episodes_csv(agent: str, complete: Mapping[str, Sequence[Sequence[Record]]]) -> str:
    """Format one row per episode as CSV that `mlscale atari score` can read."""
    return to_csv(
        ExportTable.from_records(
            [
                {"agent": agent} | {name: record[name] for name in EPISODE_COLUMNS}
                for seeds in complete.values()
                for episodes in seeds
                for record in episodes
            ]
        )
    )


def _summarize_episodes(seeds: Sequence[Sequence[Record]]) -> EpisodeStats:
    """Count a game's episodes, emulator frames and episode end reasons.

    Raises:
        UserError: Only some episodes used an inferred action set.
    """
    records = [record for episodes in seeds for record in episodes]
    ends = [str(record["end"]) for record in records]
    stats: EpisodeStats = {
        "episodes": len(records),
        "frames": sum(int(record["frames"] or 0) for record in records),
        "ends": {end: ends.count(end) for end in sorted(set(ends))},
    }
    if num_actions := max(int(record.get("policy_actions") or 0) for record in records):
        stats["policy_actions"] = num_actions
    inferred = {int(record.get("inferred_actions") or 0) for record in records}
    if len(inferred) > 1:
        raise UserError(
            f"the episodes of {records[0]['game']} used different actions for the policy's outputs",
            "restart the evaluation with --overwrite",
        )
    if num_outputs := inferred.pop():
        stats["inferred_actions"] = num_outputs
    return stats
