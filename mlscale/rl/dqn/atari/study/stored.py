"""Locates the training runs in the directory of an `atari study` run."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import NamedTuple

from mlscale.core.config.serialization import from_dict
from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.runs.stored import read_run
from mlscale.core.user_code.trust import format_resume_command
from mlscale.rl.atari.games import parse_games
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig

STUDY_NAME = "atari.study"
MAX_LISTED_RUNS = 5


class StudyRuns(NamedTuple):
    """The training runs of a study that can be evaluated.

    Attributes:
        paths: The run directories by agent and game, in the order of their seeds.
        notes: A warning about any runs that are omitted.
    """

    paths: dict[tuple[str, str], list[Path]]
    notes: list[str]


def find_study_runs(path: Path, agent: str = "") -> StudyRuns | None:
    """Return the training runs of a study, or of one of its agents; None if `path` is no study.

    In an unfinished study, only the seeds that have trained longest on a game are comparable.

    Raises:
        UserError: The study did not train `agent`, or has no checkpoint yet.
    """
    if not (path / "result.json").is_file():
        return None
    stored = read_run(path)
    if stored.study != STUDY_NAME:
        return None
    config = from_dict(AtariStudyConfig, stored.config, where=str(path / "config.json"))
    if agent and agent not in config.agents:
        raise UserError(
            f"{path} trained {', '.join(config.agents)}, not {agent!r}",
            "omit --agent, or choose one of them",
        )
    games = [game.rom_id for game in parse_games(config.games)]
    seeds = range(config.seed, config.seed + config.seeds)
    checkpoints = _find_last_checkpoints(path)
    paths: dict[tuple[str, str], list[Path]] = {}
    omitted = []
    for name, game in itertools.product([agent] if agent else config.agents, games):
        by_seed = {seed: checkpoints.get((name, game, seed)) for seed in seeds}
        last_step = max((found[1] for found in by_seed.values() if found), default=0)
        for seed, found in by_seed.items():
            if found and found[1] == last_step:
                paths.setdefault((name, game), []).append(found[0])
            else:
                omitted.append(f"{name} on {game} with seed {seed}")
    if not paths:
        raise UserError(
            f"{path} has no checkpoint yet",
            f"resume it with `{format_resume_command(path, stored.config)}`",
        )
    listed = format_truncated_list(omitted, MAX_LISTED_RUNS)
    warning = WarningNote(f"{path}: skipped the unfinished training runs of {listed}")
    return StudyRuns(paths, [warning] if omitted else [])


def _find_last_checkpoints(path: Path) -> dict[tuple[str, str, int], tuple[Path, int]]:
    """Return each training run's directory and last step, by its agent, game and seed."""
    checkpoints = {}
    for file in sorted(path.glob("*-s*[0-9]/result.json")):
        stored = read_run(file.parent)
        steps = list_checkpoint_steps(file.parent / "checkpoints")
        if stored.study == "atari.train" and steps:
            key = stored.config["agent"], stored.config["game"], stored.config["seed"]
            checkpoints[key] = file.parent, steps[-1]
    return checkpoints
