"""Evaluation of several training runs per game: the agents and seeds of an `atari study`.

Every run plays the episodes that it would play if it were evaluated alone. A record names the
weights that played it, so the evaluation of a study that has grown plays only the new episodes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from mlscale.core.engine.jobs import Job
from mlscale.core.errors import UserError
from mlscale.core.gates.comparability import list_differences
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.stored import read_run
from mlscale.rl.atari.agents.base import AgentEntry
from mlscale.rl.atari.agents.registry import CHECKPOINTS_DIR, find_agent, find_checkpoint
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.evaluated_weights import get_policy_id
from mlscale.rl.atari.games import find_game

IGNORED_SETTINGS = ("seed", "game", "device", "threads", "checkpoint_every_frames")
"""Settings in which the seeds of one agent may differ. A game has several spellings."""


class TrainingRun(NamedTuple):
    """The checkpoint of one agent on one game with one training seed.

    Attributes:
        agent: Agent name.
        game: ROM ID.
        seed: The training seed.
        checkpoint: The checkpoint directory.
        weights: Its entry in `AgentEntry.weights`.
    """

    agent: str
    game: str
    seed: int
    checkpoint: Path
    weights: Mapping[str, Any]

    @property
    def policy(self) -> str:
        """Identifies the weights in records and job keys."""
        return get_policy_id(self.weights["sha256"])

    def describe(self) -> str:
        """Return the run's line in the protocol."""
        return (
            f"{self.agent}/{self.game}/{self.seed}: {self.weights['run']} after "
            f"{self.weights['frames']:,} frames, sha256 {self.policy}"
        )


def has_several_runs_per_game(paths: Sequence[Path]) -> bool:
    """Return whether the runs of `--ckpt` are more than one agent with one run per game."""
    if len(paths) < 2:
        return False
    stored = [read_run(find_checkpoint(path)[0]) for path in paths]
    if any(run.study != "atari.train" for run in stored):
        return False
    agents = {run.config.get("agent") for run in stored}
    games = {find_game(str(run.config.get("game"))).rom_id for run in stored}
    return len(agents) > 1 or len(games) < len(paths)


def is_in_study(path: Path) -> bool:
    """Return whether a path of `--ckpt` is in one of the training runs of an `atari study`."""
    directory = path.resolve()
    if directory.parent.name == CHECKPOINTS_DIR:
        directory = directory.parents[1]
    try:
        return read_run(directory.parent).study == "atari.study"
    except UserError:
        return False


def load_training_runs(config: EvalConfig) -> tuple[AgentEntry, list[TrainingRun]]:
    """Read the checkpoints of `--ckpt`, and return an entry that stands for all of them.

    Raises:
        UserError: A checkpoint is unreadable, or runs of one agent and game are not its seeds.
    """
    runs = []
    for path in config.ckpt:  # one by one, because an entry holds its weights
        entry = find_agent(config.agent, checkpoints=[path], deterministic=config.deterministic)
        ((game, weights),) = entry.weights.items()
        runs.append(
            TrainingRun(entry.name, game, weights["seed"], entry.checkpoints[game], weights)
        )
    by_cell: dict[tuple[str, str], dict[int, TrainingRun]] = {}
    for run in runs:
        seeds = by_cell.setdefault((run.agent, run.game), {})
        if seeds:
            _check_seeds_of_one_agent(seeds.get(run.seed) or next(iter(seeds.values())), run)
        seeds[run.seed] = run
    agents = list(dict.fromkeys(run.agent for run in runs))
    summary = dataclasses.replace(
        entry,
        name=", ".join(agents),
        games=tuple(dict.fromkeys(run.game for run in runs)),
        note=(
            f"--ckpt has {format_count(len(runs), 'training run')} of {', '.join(agents)}; weights "
            "are rounded to float16, like the bundled ones"
        ),
        weights={},
        checkpoints={},
    )
    return summary, [seeds[seed] for seeds in by_cell.values() for seed in sorted(seeds)]


def _check_seeds_of_one_agent(first: TrainingRun, second: TrainingRun) -> None:
    directories = [find_checkpoint(run.checkpoint)[0] for run in (first, second)]
    settings = [
        {**read_run(directory).config, "trained frames": run.weights["frames"]}
        for directory, run in zip(directories, (first, second), strict=True)
    ]
    differences = [
        f"differ in {row['setting']} ({row['run']} and {row['baseline']})"
        for row in list_differences(*settings)
        if row["setting"] not in IGNORED_SETTINGS
    ]
    if differences or first.seed == second.seed:
        cause = differences[0] if differences else f"both have seed {first.seed}"
        raise UserError(
            f"{directories[0]} and {directories[1]} are not two seeds of {first.agent} on "
            f"{first.game}: they {cause}",
            "evaluate them separately, and pass the evaluations to `mlscale atari compare` as "
            "LABEL=DIR",
        )


def make_training_run_jobs(
    runs: Sequence[TrainingRun], make_jobs: Callable[[list[str], Mapping[str, Path]], list[Job]]
) -> list[Job]:
    """Create the jobs of all runs. Runs with equal weights, such as untrained ones, share theirs.

    `make_jobs` creates the jobs of some games, given a checkpoint for each.
    """
    jobs = [
        add_policy(job, run.policy)
        for run in runs
        for job in make_jobs([run.game], {run.game: run.checkpoint})
    ]
    return list({job.key: job for job in jobs}.values())


def add_policy(job: Job, policy: str) -> Job:
    """Return a job whose key and records name the weights that it evaluates."""
    return Job(f"{job.key}/{policy}", {**job.payload, "policy": policy})
