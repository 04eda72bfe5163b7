"""`mlscale atari study`: trains agents on several games with several seeds.

Every training run is a job and lies in a directory of its own below that of the study, where
`mlscale atari eval`, `watch` and `runs` take it. One that was cut off resumes from its checkpoint.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from mlscale.core.config import to_dict
from mlscale.core.devices import devices_for_jobs, resolve_device
from mlscale.core.engine.jobs import Job, Progressed
from mlscale.core.engine.make import make_engine
from mlscale.core.errors import UserError
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.rl.atari.games import parse_games
from mlscale.rl.dqn.atari.study.beside import read_curves
from mlscale.rl.dqn.atari.study.job import frames_of
from mlscale.rl.dqn.atari.study.results import outcome, trained_frames

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.engine.jobs import Event
    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.atari.study.config import AtariStudyConfig

WORK = "mlscale.rl.dqn.atari.study.job:train_job"


def run(config: AtariStudyConfig, run: Run) -> Result:
    """Train what is missing and sum all of it up.

    Args:
        config: The study.
        run: With a directory, which keeps the training runs.

    Raises:
        UserError: There is no such game or device, `beside` has no curves to show, or training
            runs have had more frames already.
        WorkFailed: A training run failed; `partial` holds the result of those that did not.
    """
    if run.path is None:
        raise ValueError("a study needs a run with a directory")
    games = [game.rom_id for game in parse_games(config.games)]
    beside = read_curves(config.beside, games, config.frames, run) if config.beside else []
    run.device = resolve_device(config.device)
    devices = devices_for_jobs(run.device)

    # One job for each agent, game and seed
    grid = Grid(
        work=WORK,
        jobs=make_jobs(config, games, run.path.absolute(), devices),
        key_of=lambda record: config.name_of(record["agent"], record["game"], record["seed"]),
        is_done=lambda _, records: trained_frames(records) == config.frames,
        tidy=lambda _: None,  # their checkpoints are what they were trained for
    )
    finished = grid.finished(run)
    _check_frames(config, max(map(trained_frames, finished.values()), default=0), run)

    # Train what is not finished, then sum up everything that is
    sizes = {
        job.key: job.payload["frames"]
        for job in grid.jobs
        if not grid.is_done(job, finished[job.key])
    }
    engine = make_engine(
        config.engine,
        num_workers=config.workers or (None if run.device == "cpu" else len(devices)),
        threads_per_worker=config.threads,
        silence_limit_s=config.silence_limit_s,
        preload=("torch.optim",),
    )
    ended = run_grid(run, grid, engine, take=StudyProgress(run, "frames", sizes).take)
    result = outcome(config, games, grid.finished(run), run, status=ended.status, beside=beside)
    return ended.checked(result)


class StudyProgress(GridProgress):
    """Tells a study's reporter how far all training runs are, and what they note, each once."""

    def __init__(self, run: Run, unit: str, sizes: Mapping[str, int]) -> None:
        super().__init__(run, unit, sizes)
        self._run = run
        self._noted: set[object] = set()

    def take(self, event: Event) -> None:
        """Take in an event of the engine."""
        super().take(event)
        text = event.values.get("note") if isinstance(event, Progressed) else None
        if text and text not in self._noted:
            self._noted.add(text)
            self._run.note(f"{event.job.key}: {text}")


def make_jobs(
    config: AtariStudyConfig, games: Sequence[str], folder: Path, devices: Sequence[str]
) -> list[Job]:
    """Return one job for each agent, game and seed; all games come before the next seed.

    Args:
        config: The study.
        games: ROM ids.
        folder: The study's directory, from the root.
        devices: Where the jobs take turns.
    """
    seeds = range(config.seed, config.seed + config.seeds)
    jobs = []
    for (seed, game, agent), device in zip(
        itertools.product(seeds, games, config.agents), itertools.cycle(devices), strict=False
    ):
        name, training = config.name_of(agent, game, seed), config.training(agent, game, seed)
        payload: Mapping[str, Any] = {
            "config": {**to_dict(training), "device": device},
            "folder": str(folder / name),
            "frames": frames_of(training),
        }
        jobs.append(Job(name, payload))
    return jobs


def _check_frames(config: AtariStudyConfig, trained: int, run: Run) -> None:
    """Refuse a budget that finished training runs are beyond: they could not be compared.

    Raises:
        UserError: They are.
    """
    if trained > config.frames:
        raise UserError(
            f"{run.path} has training runs of {trained:,} frames already",
            "ask for at least as many, or choose another directory with --out DIR",
        )
