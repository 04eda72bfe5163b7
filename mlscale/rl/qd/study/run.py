"""`mlscale qd study`: runs a search with several batch sizes and the same evaluation budget."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import Job, JobWorkspace
from mlscale.core.resources.allocations import Allocation
from mlscale.core.resources.devices import describe_device, list_job_devices
from mlscale.core.resources.size_checks import fit_sweep, override
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.seed_sweep import run_sweep
from mlscale.rl.qd.driver import make_search_loop
from mlscale.rl.qd.memory import estimate_search
from mlscale.rl.qd.study.config import StudyConfig
from mlscale.rl.qd.study.report import write_report
from mlscale.rl.qd.study.results import compare_batch_sizes, make_sweep
from mlscale.rl.qd.tasks.base import QdTask
from mlscale.rl.qd.tasks.devices import get_task_support
from mlscale.rl.qd.tasks.quadruped import QuadrupedTask, check_same_physics, get_physics_name
from mlscale.rl.qd.tasks.registry import make_task
from mlscale.rl.qd.tasks.user_task import UserTask

JOB_FUNCTION_PATH = "mlscale.rl.qd.study.job:search_job"
UNFINISHED_DIR = "unfinished"
"""Holds a directory of checkpoints for each search that has not finished."""


def run(config: StudyConfig, run: Run) -> Result:
    """Run the unfinished searches and compare QD-scores across batch sizes.

    Raises:
        UserError: The task is invalid, a batch or the archive does not fit in memory, or earlier
            searches used another physics backend.
        WorkFailed: A search failed; `partial` holds the results of the others.
    """
    # Check the settings here, so that they do not fail in every job.
    engine = make_job_engine(config, ("torch",), support=get_task_support(config.task))
    device = engine.device or "cpu"
    run.reporter.note(describe_device("float32", device))
    largest = config.make_run_config(max(config.batch_sizes), config.seed)
    task = make_task(largest)
    if not engine.is_remote:
        task.set_device(device)

    def estimate(study: StudyConfig) -> list[Allocation]:
        search = override(
            largest, batch_size=max(study.batch_sizes), cells=study.cells, genes=study.genes
        )
        return estimate_search(search, task, device)

    engine = fit_sweep(config, run, engine, estimate, jobs_per_seed=len(config.batch_sizes))
    if not engine.is_remote:
        make_search_loop(largest, list_job_devices(device)[0]).close()
    for note in task.notes if isinstance(task, UserTask) else ():
        run.note(note)
    task_protocol = _get_task_protocol(task, device, run)

    # Run one search per batch size and seed.
    def make_payload(batch_size: int, seed: int) -> dict[str, Any]:
        settings = to_dict(config.make_run_config(batch_size, seed))
        return {"settings": settings, "folder": None}

    sweep = make_sweep(config)
    jobs = sweep.make_jobs(make_payload)
    if run.path is not None:
        jobs = [_add_checkpoint_dir(job, run.path.absolute()) for job in jobs]
    grid = sweep.make_grid(JOB_FUNCTION_PATH, jobs)
    outcome = run_sweep(run, grid, engine, unit="evaluations", job_size=config.evaluations)
    if run.path is not None:
        with contextlib.suppress(OSError):  # absent, or a failed search left its checkpoints
            (run.path / UNFINISHED_DIR).rmdir()

    result = compare_batch_sizes(config, run, task, task_protocol, status=outcome.status)
    if config.report and run.path is not None and result.tables["batch_sizes"]:
        write_report(run, result)
    return outcome.raise_on_failure(result)


def _get_task_protocol(task: QdTask, device: str, run: Run) -> dict[str, Any]:
    """Return the task's protocol on the jobs' device, which may be on another machine.

    Raises:
        UserError: The run's earlier searches used another physics backend.
    """
    protocol = dict(task.protocol)
    if isinstance(task, QuadrupedTask):
        protocol["physics"] = get_physics_name(device)
        for record in run.records:
            check_same_physics(record, protocol["physics"])
    return protocol


def _add_checkpoint_dir(job: Job, run_dir: Path) -> Job:
    settings = job.payload["settings"]
    name = f"{UNFINISHED_DIR}/batch-{settings['batch_size']}-s{settings['seed']}"
    return replace(
        job,
        payload={**job.payload, "folder": str(run_dir / name)},
        workspace=JobWorkspace(run_dir=run_dir, output=name),
    )
