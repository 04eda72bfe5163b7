"""`mlscale decentral bench` (DBench): compare topologies, world sizes and algorithms.

At each world size, all topologies train with the same seeds, examples and batches, and are compared
with all-reduce, paired by seed.

Source: the research questions follow Xie, Yin, Zhou, Oral and Wang 2025 (arXiv 2509.12213). Their
protocol is unpublished, so mlscale defines its own.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from mlscale.core.config import to_dict
from mlscale.core.engine.factory import make_engine
from mlscale.core.engine.jobs import Job, Record
from mlscale.core.environment import count_usable_cpus
from mlscale.core.grid import GridProgress, JobGrid, run_grid
from mlscale.core.seeding import derive_seed
from mlscale.decentral.bench.report import write_report
from mlscale.decentral.bench.results import build_bench_result
from mlscale.decentral.bench.training_runs import (
    build_bench_cells,
    collect_training_runs,
    compute_training_length,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.decentral.bench.config import BenchConfig
    from mlscale.decentral.bench.training_runs import BenchCell, TrainingLength

WORKER_ENTRY_POINT = "mlscale.decentral.bench.job:train_job"
PRELOADED_MODULES = ("torch._dynamo",)
"""Modules that the first `torch.func` gradient would otherwise import."""
UNFINISHED_RUNS_DIR = "unfinished"
"""The directory for the checkpoints of training runs in progress."""
JOB_KEY_FIELDS = ("algorithm", "graph", "n", "seed")


def run(config: BenchConfig, run: Run) -> Result:
    """Run the missing training runs, and compare all of them.

    Raises:
        UserError: The task, topologies and algorithms are incompatible.
        WorkFailed: A training run failed. `partial` contains the result of the others.
    """
    # Equalize the examples seen across world sizes, and skip unsupported topologies.
    scales = {n: compute_training_length(config, n) for n in config.n}
    cells = build_bench_cells(config, run)
    if config.judged < max(config.n):
        run.note(
            f"per-replica accuracy is evaluated on at most {config.judged} evenly spaced replicas"
        )

    # One job per configuration and seed. Its checkpoints are kept until it finishes.
    directory = (
        None if run.path is None or config.engine == "ray" else run.path / UNFINISHED_RUNS_DIR
    )
    jobs = make_jobs(config, cells, scales, directory)
    processes_per_job = max(config.n) if config.replicas == "processes" else 1
    engine = make_engine(
        config.engine,
        num_workers=config.workers
        or (None if processes_per_job == 1 else max(1, count_usable_cpus() // processes_per_job)),
        threads_per_worker=1,
        silence_limit_s=config.silence_limit_s,
        preload=PRELOADED_MODULES,
    )
    grid = JobGrid(work=WORKER_ENTRY_POINT, jobs=jobs, get_job_key=_format_job_key)
    finished = grid.group_records(run)
    epochs = {
        job.key: int(job.payload["training"]["epochs"])
        for job in jobs
        if not grid.is_done(job, finished[job.key])
    }
    ended = run_grid(run, grid, engine, take=GridProgress(run, "epoch", epochs).take)
    if directory is not None:
        with suppress(OSError):  # failed runs keep their checkpoints
            directory.rmdir()

    # Compare each topology with all-reduce, paired by seed.
    training_runs = collect_training_runs(run.records, config)
    result = build_bench_result(
        run.study, training_runs, config, scales=list(scales.values()), status=ended.status
    )
    if config.report and run.path is not None:
        plotted_configs = config.drawn(scales[min(config.n)].epochs)
        write_report(run, result, plotted_configs, title=f"DBench on {config.task}")
    return ended.raise_on_failure(result)


def make_jobs(
    config: BenchConfig,
    cells: Sequence[BenchCell],
    scales: Mapping[int, TrainingLength],
    directory: Path | None,
) -> list[Job]:
    """Build one job per configuration and seed, ordered by seed.

    Args:
        config: The benchmark configuration.
        cells: The configurations to compare.
        scales: The training length for each world size.
        directory: The directory for checkpoints of unfinished runs, or None to disable them.
    """
    jobs = []
    for seed in range(config.seed, config.seed + config.seeds):
        for cell in cells:
            names: Record = dict(
                zip(JOB_KEY_FIELDS, (cell.algorithm, cell.graph, cell.n, seed), strict=True)
            )
            training = config.training(
                cell.algorithm, cell.graph, cell.n, seed=seed, epochs=scales[cell.n].epochs
            )
            key = _format_job_key(names)
            job_dir = (
                None
                if directory is None
                else str((directory / _make_directory_name(key)).absolute())
            )
            payload = {"cell": names, "training": to_dict(training), "folder": job_dir}
            jobs.append(Job(key, payload))
    return jobs


def _format_job_key(names: Mapping[str, Any]) -> str:
    graph = f" on {names['graph']}" if names["graph"] else ""
    return f"{names['algorithm']}{graph}, n = {names['n']}, seed {names['seed']}"


def _make_directory_name(key: str) -> str:
    """Return a safe directory name for a job key, which may contain any edge list path."""
    words = re.sub(r"[^A-Za-z0-9]+", "-", key)[-60:].strip("-")
    return f"{words}-{derive_seed(0, key):08x}"
