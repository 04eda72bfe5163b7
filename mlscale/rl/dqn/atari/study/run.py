"""`mlscale atari study`: trains agents on several games with several seeds.

Each training run is a job with its own subdirectory, which `mlscale atari eval`, `atari watch` and
`runs` accept. An interrupted job resumes from its checkpoint.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.engine.dtype_probe import resolve_job_dtype
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import Job, JobEvent, JobProgressed, JobWorkspace
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import DeviceSupport, describe_device
from mlscale.core.resources.size_checks import fit_sweep
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import read_run
from mlscale.core.sweeps.grid import GridProgress, JobGrid
from mlscale.core.sweeps.seed_sweep import run_sweep
from mlscale.core.system.files import rename_path, translate_write_errors
from mlscale.rl.atari.games import parse_games
from mlscale.rl.dqn.atari.memory import estimate_training
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig
from mlscale.rl.dqn.atari.study.job import compute_curve_steps, count_training_frames
from mlscale.rl.dqn.atari.study.reference_curves import read_reference_curves
from mlscale.rl.dqn.atari.study.report import write_report
from mlscale.rl.dqn.atari.study.results import (
    collect_agents,
    compare_agents,
    get_trained_frames,
    make_sweep,
)
from mlscale.rl.dqn.atari.study.stored_returns import update_stored_returns
from mlscale.rl.dqn.config import AgentName

JOB_FUNCTION_PATH = "mlscale.rl.dqn.atari.study.job:train_job"


def run(config: AtariStudyConfig, run: Run) -> Result:
    """Run the unfinished Atari training jobs and compare the agents; `run` needs a directory.

    Raises:
        UserError: A game or device is unknown, `--compare-with` has no usable curves, or existing
            runs already exceed the frame budget.
        WorkFailed: A training run failed; `partial` holds the results of the others.
    """
    if run.path is None:
        raise ValueError("atari study needs a run with an output directory")
    games = [game.rom_id for game in parse_games(config.games)]
    references = (
        read_reference_curves(config.compare_with, games, config.frames, run)
        if config.compare_with
        else []
    )
    engine = make_job_engine(
        dataclasses.replace(config, device=config.device or "auto"),
        ("torch.optim",),
        threads_per_worker=config.threads,
        support=DeviceSupport(mps=bool(config.device)),
    )
    device = engine.device or "cpu"
    run.reporter.note(describe_device(resolve_job_dtype(config.dtype, engine), device))
    run.store_choices(device=device)
    engine = fit_sweep(
        config,
        run,
        engine,
        lambda sizes: estimate_training(sizes, config.agents, device),
        jobs_per_seed=len(games) * len(config.agents),
    )
    jobs = make_jobs(config, games, run.path.absolute())
    grid = make_sweep(config, games).make_grid(JOB_FUNCTION_PATH, jobs)
    grid = dataclasses.replace(grid, cleanup=lambda _: None)  # the checkpoints are the output
    _check_frame_budget(
        config, max(map(get_trained_frames, grid.group_records(run).values()), default=0), run
    )
    rename_training_runs(config, run.path, run)
    num_frames = jobs[0].payload["frames"]
    outcome = run_sweep(
        run, grid, engine, unit="frames", job_size=num_frames, progress_type=StudyProgress
    )
    update_stored_returns(config, compute_curve_steps(config.steps).tolist(), run)
    agents = collect_agents(config, games, run)
    result = compare_agents(
        config, agents, games, run, status=outcome.status, references=references
    )
    write_report(run, result, agents)
    return outcome.raise_on_failure(result)


class StudyProgress(GridProgress):
    """Reports the combined progress of all training runs and forwards each distinct note once."""

    def __init__(
        self, run: Run, grid: JobGrid, unit: str, job_size: int | Mapping[str, int]
    ) -> None:
        super().__init__(run, grid, unit, job_size)
        self._run = run
        self._noted: set[object] = set()

    def take(self, event: JobEvent) -> None:
        """Update the progress from an engine event and forward any new note."""
        super().take(event)
        text = event.values.get("note") if isinstance(event, JobProgressed) else None
        if text and text not in self._noted:
            self._noted.add(text)
            self._run.note(f"{event.job.key}: {text}")


def make_jobs(config: AtariStudyConfig, games: Sequence[str], study_dir: Path) -> list[Job]:
    """Create one job per seed, game and agent, in subdirectories of the absolute `study_dir`."""

    def make_payload(game: str, agent: AgentName, seed: int) -> dict[str, Any]:
        training = config.make_train_config(agent, game, seed)
        return {
            "config": to_dict(training),
            "folder": str(study_dir / config.get_run_name(agent, game, seed)),
            "frames": count_training_frames(training),
        }

    return [
        dataclasses.replace(
            job, workspace=JobWorkspace(run_dir=study_dir, output=Path(job.payload["folder"]).name)
        )
        for job in make_sweep(config, games).make_jobs(make_payload)
    ]


def rename_training_runs(config: AtariStudyConfig, study_dir: Path, run: Run) -> None:
    """Give the stored training runs the directory names that they have with the present agents.

    A name omits the agent if the study has only that one. Each rename is atomic and follows from
    the training run's own config, so a repetition completes an interrupted call.

    Raises:
        UserError: Another directory has the new name.
    """
    renames: dict[Path, Path] = {}
    for directory in sorted(study_dir.glob("*-s*[0-9]")):
        with contextlib.suppress(UserError, KeyError):  # not a training run
            stored = read_run(directory).config
            agent, game, seed = stored["agent"], stored["game"], stored["seed"]
            name = config.get_run_name(agent, game, seed)
            if directory.name in {f"{game}-s{seed}", f"{game}-{agent}-s{seed}"} - {name}:
                renames[directory] = study_dir / name
    for target in renames.values():
        if target.exists() and target not in renames:
            raise UserError(f"cannot rename a training run to {target}, which exists", "move it")
    # The short names are vacated first, because another agent may take them.
    for directory in sorted(renames, key=lambda path: len(path.name)):
        with translate_write_errors(directory):
            rename_path(directory, renames[directory])
    if renames:
        old, new = next(iter(renames.items()))
        run.note(f"renamed the training runs to match --agents, e.g. {old.name} to {new.name}")


def _check_frame_budget(config: AtariStudyConfig, trained: int, run: Run) -> None:
    """Raise UserError if finished runs exceed the frame budget, making them incomparable."""
    if trained > config.frames:
        raise UserError(
            f"{run.path} already contains runs trained for {trained:,} frames",
            f"set --frames to at least {trained}, or choose another directory with --out DIR",
        )
