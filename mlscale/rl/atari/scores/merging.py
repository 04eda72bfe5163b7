"""Merge evaluations of separate policy files into the training runs of one agent.

    evals/pong_seed1   evals/pong_seed2   evals/breakout_seed1

With `--merge-as dqn`, these become two runs of Pong and one of Breakout. The seeds within one
evaluation played the same weights, so they are averaged into one run. A run's training seed comes
from `--training-seeds`, e.g. `pong_seed1=7`, from the evaluated `atari train` run, or else from its
path.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.metrics.origins import EVALUATED_ORIGIN_PREFIX, describe_episodes
from mlscale.rl.atari.scores.evaluations import check_same_conditions
from mlscale.rl.atari.scores.names import SEED_PATTERN, ParsedRunPath, match_cleanrl_name
from mlscale.rl.atari.scores.pooling import MERGE_HINT, ScoredRun

_GENERATED_NAME = re.compile(r"\d{8}T\d{6}Z-.*")
_POLICY_KEYS = ("agent", "weights", "choice", "policy_files", "training_runs")
"""Settings that identify the evaluated weights. An epsilon is part of `choice`."""


def suggest_merging(runs: Sequence[ScoredRun]) -> list[str]:
    """Return a note if the evaluations of policy files have become separate agents."""
    evaluations = (run for run in runs if run.source.is_evaluation)
    agents = {run.agent for run in evaluations if Path(_get_policy(run)).suffix}
    return [MERGE_HINT] if len(agents) > 1 else []


def merge_evaluations(
    runs: Sequence[ScoredRun], agent: str, training_seeds: Mapping[str, int], notes: list[str]
) -> list[ScoredRun]:
    """Give all `atari eval` runs one agent name, and a training seed each.

    Raises:
        UserError: There are no evaluations, two are of one training run, or `training_seeds` does
            not fit them.
    """
    evaluations = [run for run in runs if run.source.is_evaluation]
    if not evaluations:
        raise UserError(
            "--training-seeds applies to `atari eval` runs, but there are none",
            "pass the directory that contains them",
        )
    check_same_conditions(agent, evaluations)
    by_evaluation: dict[tuple[int, str], list[ScoredRun]] = {}
    for run in evaluations:
        by_evaluation.setdefault((run.game, run.file), []).append(run)
    assigned = _match_training_seeds(evaluations, training_seeds)
    trained = [
        run
        for group in by_evaluation.values()
        for run in _get_training_runs(group, assigned.get(_get_directory(group[0])))
    ]
    merged: list[ScoredRun] = []
    repeats: list[tuple[str, str]] = []
    for game in sorted({run.game for run in trained}):
        by_seed = _assign_seeds([run for run in trained if run.game == game], repeats)
        for seed, run in _drop_repeated_weights(by_seed, notes).items():
            notes.append(f"{get_benchmark_games()[game].display_name}, seed {seed}: {run.file}")
            settings = {
                key: value
                for key, value in run.source.settings.items()
                if key.partition(".")[0] not in _POLICY_KEYS
            }
            source = replace(run.source, name=ParsedRunPath(agent=agent), settings=settings)
            episodes = [replace(episode, training_seed=seed) for episode in run.episodes]
            merged.append(replace(run, agent=agent, seed=seed, source=source, episodes=episodes))
    if repeats:
        notes.append(_describe_repeats(repeats))
    return merged + [run for run in runs if not run.source.is_evaluation]


def _get_policy(run: ScoredRun) -> str:
    """Return the hash of a run's weights, or else its `--agent`."""
    return str(_get_weights_entry(run, "sha256") or run.source.settings.get("agent") or "")


def _get_weights_entry(run: ScoredRun, name: str) -> Any:
    """Return an evaluation's record of the weights for a run's game, or None."""
    return run.source.settings.get(f"weights.{get_benchmark_games()[run.game].rom_id}.{name}")


def _get_weights_id(run: ScoredRun) -> str | None:
    """Return the hash of the weights that played, or None for code, which may load any."""
    agent = str(run.source.settings.get("agent"))
    policy = run.episodes[0].policy if run.episodes else None
    return None if policy == agent or agent.endswith(".py") else policy


def _has_training_seeds(run: ScoredRun) -> bool:
    """Return whether the seeds of an evaluation are training seeds already."""
    return not run.source.settings.keys().isdisjoint(("policy_files", "training_runs"))


def _get_directory(run: ScoredRun) -> Path:
    return run.source.files[0].parent


def _match_training_seeds(
    evaluations: Sequence[ScoredRun], training_seeds: Mapping[str, int]
) -> dict[Path, int]:
    """Return the seeds of the run directories that `--training-seeds` names.

    Raises:
        UserError: A name matches no evaluation, or one that has another training seed already.
    """
    assigned: dict[Path, int] = {}
    by_directory = {_get_directory(run): run for run in evaluations}
    by_resolved = {directory.resolve(): directory for directory in by_directory}
    by_name: dict[str, list[Path]] = {}
    for directory in by_directory:
        by_name.setdefault(directory.absolute().name.casefold(), []).append(directory)
    for name, seed in training_seeds.items():
        path = Path(name)
        is_pattern = not set(path.name).isdisjoint("*?[")
        candidates = by_directory if is_pattern else by_name.get(path.name.casefold(), ())
        matches = [item for item in candidates if path.parts and item.absolute().match(name)]
        matches += [by_resolved[path.resolve()]] if path.resolve() in by_resolved else []
        if not matches:
            names = [directory.as_posix() for directory in by_directory]
            raise UserError(
                f"--training-seeds: {name} matches no evaluation",
                f"evaluations: {format_truncated_list(names, 10)}",
            )
        for directory in matches:
            if _has_training_seeds(by_directory[directory]):
                raise UserError(
                    f"--training-seeds: {directory} evaluated a directory of checkpoints, which "
                    "has its own training seeds",
                    f"omit {name}",
                )
            if assigned.setdefault(directory, seed) != seed:
                raise UserError(
                    f"--training-seeds for {directory}: both {assigned[directory]} and {seed}",
                    "name each evaluation once",
                )
    return assigned


def _get_training_runs(seeds: Sequence[ScoredRun], seed: int | None) -> Sequence[ScoredRun]:
    """Return the training runs behind one evaluation of one game; `seed` is the user's choice."""
    first = seeds[0]
    if other := next((run for run in seeds if run.agent != first.agent), None):
        raise UserError(
            f"{first.file} has several agents, such as {first.agent} and {other.agent}",
            "omit --merge-as, or evaluate one of them with --agent",
        )
    if _has_training_seeds(first):
        return seeds
    totals = [total for run in seeds for total in run.totals]
    # A run directory that mlscale named ends with the evaluation seed, as in `-s0`.
    directory = _get_directory(first)
    names = [] if _GENERATED_NAME.fullmatch(directory.name) else [directory.name]
    if seed is None:
        seed = _get_weights_entry(first, "seed")
    if seed is None:
        seed = _find_seed([*names, directory.parent.name, *Path(_get_policy(first)).parts[::-1]])
    episodes = [episode for run in seeds for episode in run.episodes]
    evaluation = first.evaluation
    if evaluation:
        origin = f"{episodes[0].protocol}, {describe_episodes(len(episodes))} per training run"
        evaluation = replace(evaluation, origin=EVALUATED_ORIGIN_PREFIX + origin)
    return [replace(first, seed=seed, totals=totals, episodes=episodes, evaluation=evaluation)]


def _find_seed(names: Iterable[str]) -> int | None:
    for name in names:
        if cleanrl := match_cleanrl_name(name):
            return int(cleanrl["seed"])
        if match := SEED_PATTERN.search(name):
            return int(match[1] or match[2])
    return None


def _assign_seeds(
    runs: Sequence[ScoredRun], repeats: list[tuple[str, str]]
) -> dict[int, ScoredRun]:
    """Index the runs of one game by seed. Those without one get the next free number.

    `repeats` receives the files of labeled runs that name the code of an earlier one.
    """
    by_seed: dict[int, ScoredRun] = {}
    by_policy: dict[str, ScoredRun] = {}
    for run in runs:
        first = by_policy.setdefault(_get_policy(run), run)
        is_unlabeled = first.seed is None or run.seed is None
        other = run if run.seed is None else by_seed.setdefault(run.seed, run)
        if is_unlabeled and first is not run:
            other = first
        if other is not run:
            raise UserError(
                f"{other.file} and {run.file} evaluate the same training run",
                "keep one of them, or assign their seeds with --training-seeds DIR=SEED,DIR=SEED",
            )
        if first is not run and not _has_training_seeds(first) and not _get_weights_id(run):
            repeats.append((first.file, run.file))
    free_seeds = (seed for seed in itertools.count() if seed not in by_seed)
    for run in runs:
        if run.seed is None:
            by_seed[next(free_seeds)] = run
    return dict(sorted(by_seed.items()))


def _drop_repeated_weights(
    by_seed: Mapping[int, ScoredRun], notes: list[str]
) -> dict[int, ScoredRun]:
    """Keep one evaluation of the same weights, since further ones would narrow the intervals."""
    kept: dict[int, ScoredRun] = {}
    by_weights: dict[str, ScoredRun] = {}
    for seed, run in by_seed.items():
        weights = _get_weights_id(run)
        first = by_weights.setdefault(weights, run) if weights else run
        if first.file == run.file:
            kept[seed] = run
        else:
            game = get_benchmark_games()[run.game].display_name
            notes.append(f"{game}: skipped {run.file}, which has the same weights as {first.file}")
    return kept


def _describe_repeats(repeats: Sequence[tuple[str, str]]) -> WarningNote:
    first, second = repeats[0]
    note = f"{first} and {second} name the same policy, but count as separate training runs"
    if others := {file for _, file in repeats} - {first, second}:
        note += f"; so do {format_count(len(others), 'more evaluation')}"
    return WarningNote(note)
