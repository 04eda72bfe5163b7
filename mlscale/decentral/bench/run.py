"""`mlscale decentral bench` (DBench): compare topologies, world sizes and algorithms.

At each world size, all topologies train with the same seeds, examples and batches, and are compared
with all-reduce, paired by seed.

Source: the research questions follow Xie, Yin, Zhou, Oral and Wang 2025 (arXiv 2509.12213). Their
protocol is unpublished, so mlscale defines its own.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from mlscale.core.config import to_dict
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import Job, Record
from mlscale.core.resources.size_checks import fit_sweep, override
from mlscale.core.runs.results import Result
from mlscale.core.seeding import derive_seed
from mlscale.core.sweeps.baselines import compare_with_baseline
from mlscale.core.sweeps.grid import JobGrid
from mlscale.core.sweeps.lr_tuning import warn_if_lr_at_edge
from mlscale.core.sweeps.models import ModelSelection
from mlscale.core.sweeps.seed_sweep import get_seeds, run_sweep
from mlscale.core.tasks.baselines import compute_trivial_baseline
from mlscale.core.tasks.fingerprint import report_task
from mlscale.core.tasks.registry import apply_task_lr, load_task
from mlscale.decentral.bench.config import BASELINE_ALGORITHM, BenchConfig
from mlscale.decentral.bench.report import write_report
from mlscale.decentral.bench.results import build_bench_result
from mlscale.decentral.bench.training_runs import (
    build_bench_cells,
    compute_training_length,
)
from mlscale.decentral.bench.tuning import (
    GRID_LR_KEY,
    build_tuning_rows,
    collect_reported_runs,
    select_lrs,
)
from mlscale.decentral.training.memory import make_replica_estimator
from mlscale.decentral.training.run import choose_device
from mlscale.decentral.training.setup import build_training_setup, describe_label_skew

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from mlscale.core.engine.jobs import JobEngine
    from mlscale.core.resources.allocations import Allocation
    from mlscale.core.runs.run import Run
    from mlscale.core.sweeps.grid import GridOutcome
    from mlscale.core.tasks.base import TrainingTask
    from mlscale.decentral.bench.training_runs import BenchCell, TrainingLength

WORKER_ENTRY_POINT = "mlscale.decentral.bench.job:train_job"
PRELOADED_MODULES = ("torch._dynamo",)
"""Modules that the first `torch.func` gradient would otherwise import."""
UNFINISHED_RUNS_DIR = "unfinished"
"""The directory for the checkpoints of training runs in progress."""
MEMORY_MARGIN = 2
"""The assumed ratio of a job's peak memory to its lower bound."""
JOB_KEY_FIELDS = ("algorithm", "graph", "n", "seed")


def run(config: BenchConfig, run: Run) -> Result:
    """Run the missing training runs, and compare all of them.

    Raises:
        UserError: The task, topologies and algorithms are incompatible.
        WorkFailed: A training run failed. `partial` contains the result of the others.
    """
    task = load_task(config)
    config = apply_task_lr(config, task)
    report_task(run, task)

    # Equalize the examples seen across world sizes, and skip unsupported topologies.
    scales = {n: compute_training_length(config, task, n) for n in config.n}
    model = task.make_skeleton(config.seed)
    cells = build_bench_cells(config, task, model, run)
    engine = make_bench_engine(config, task, len(cells), run)
    baseline = compute_trivial_baseline(task)
    partitioned = [
        config.training(BASELINE_ALGORITHM, None, n, seed=config.seed, epochs=1) for n in config.n
    ]
    label_skew = describe_label_skew(task, partitioned)
    del task, model  # each job loads its own
    if config.max_evaluated_replicas < max(config.n):
        run.note(
            f"per-replica accuracy is evaluated on at most {config.max_evaluated_replicas} evenly "
            "spaced replicas"
        )

    # One job per configuration and seed. Its checkpoints are kept until it finishes.
    directory = (
        None if run.path is None or config.engine == "ray" else run.path / UNFINISHED_RUNS_DIR
    )
    lrs = _tune_learning_rates(config, run, engine, cells, scales, directory)
    jobs = make_jobs(config, cells, scales, directory, lrs=lrs)
    models = ModelSelection(config.save_models, method_fields=("algorithm", "graph", "n"))
    ended = _run_jobs(run, engine, jobs, models)
    if directory is not None:
        with suppress(OSError):  # failed runs keep their checkpoints
            directory.rmdir()

    # Compare each topology with all-reduce, paired by seed.
    training_runs = collect_reported_runs(run.records, config)
    result = build_bench_result(
        run.study,
        training_runs,
        config,
        scales=list(scales.values()),
        status=ended.status,
        tuning=build_tuning_rows(run.records, config),
    )
    result = replace(result, protocol={**result.protocol, **label_skew})
    rows = {_format_cell_name(row): row for row in result.tables["cells"]}
    result = compare_with_baseline(run, result, baseline, rows)
    if config.report and run.path is not None:
        plotted_configs = config.drawn(scales[min(config.n)].epochs)
        write_report(run, result, plotted_configs, title=f"DBench on {config.task_label}")
    return ended.raise_on_failure(result)


def _run_jobs(
    run: Run, engine: JobEngine, jobs: Sequence[Job], models: ModelSelection | None
) -> GridOutcome:
    """Run the reported training runs, or without `models`, those that select the rates."""
    grid = JobGrid(
        work=WORKER_ENTRY_POINT,
        jobs=jobs,
        get_job_key=_format_job_key,
        job_label="training runs" if models else "tuning runs",
    )
    epochs = {job.key: int(job.payload["training"]["epochs"]) for job in jobs}
    return run_sweep(run, grid, engine, unit="epoch", job_size=epochs, models=models)


def _tune_learning_rates(
    config: BenchConfig,
    run: Run,
    engine: JobEngine,
    cells: Sequence[BenchCell],
    scales: Mapping[int, TrainingLength],
    directory: Path | None,
) -> dict[BenchCell, float]:
    """Return each method's rate from `--lrs`, or nothing without that option.

    Raises:
        WorkFailed: A tuning run failed, other than by diverging.
    """
    if config.lrs and config.lr != BenchConfig().lr:
        run.note(f"--lrs replaces the learning rate of {config.lr:g}")
    if not (seeds := config.get_tuning_seeds()):
        return {cell: lr for cell in cells for lr in config.lrs}
    jobs = [
        job
        for lr in config.lrs
        for job in make_jobs(
            config, cells, scales, directory, lrs=dict.fromkeys(cells, lr), seeds=seeds
        )
    ]
    ended = _run_jobs(run, engine, jobs, None)
    ended.raise_on_failure(Result(study=run.study, status=ended.status))
    lrs = select_lrs(run.records, config)
    named = {
        _format_cell_name({**cell._asdict(), "label": cell.label}): lrs[cell] for cell in cells
    }
    warn_if_lr_at_edge(run, named, config.lrs)
    return lrs


def make_bench_engine(
    config: BenchConfig, task: TrainingTask, jobs_per_seed: int, run: Run
) -> JobEngine:
    """Create the engine, with no more parallel jobs than fit in this machine's memory.

    Raises:
        UserError: The device is not available, or the largest job does not fit in memory.
    """
    num_replicas = max(config.n)
    largest = config.training(BASELINE_ALGORITHM, None, num_replicas, seed=config.seed, epochs=1)
    num_processes = num_replicas if config.replica_engine == "processes" else 1
    if config.engine == "local":  # the jobs of a Ray cluster check their own machines
        config = replace(config, device=choose_device(largest))
    engine = make_job_engine(
        config, PRELOADED_MODULES, processes_per_job=num_processes, gpus_per_job=num_processes
    )
    setup = build_training_setup(largest, task)
    estimate_replicas = make_replica_estimator(setup, engine.device or "cpu")

    def estimate(bench: BenchConfig) -> Iterable[Allocation]:
        sizes = {name: getattr(bench, name) for name in ("batch_size", "seq_len", "loader_workers")}
        return estimate_replicas(override(largest, gpus=max(bench.n), **sizes))

    return fit_sweep(
        config, run, engine, estimate, jobs_per_seed=jobs_per_seed, margin=MEMORY_MARGIN
    )


def make_jobs(
    config: BenchConfig,
    cells: Sequence[BenchCell],
    scales: Mapping[int, TrainingLength],
    directory: Path | None,
    *,
    lrs: Mapping[BenchCell, float] | None = None,
    seeds: range | None = None,
) -> list[Job]:
    """Build one job per configuration and seed, ordered by seed.

    Args:
        config: The benchmark configuration.
        cells: The configurations to compare.
        scales: The training length for each world size.
        directory: The directory for checkpoints of unfinished runs, or None to disable them.
        lrs: The learning rate of each configuration. Default: `config.lr`.
        seeds: Default: the reported seeds.
    """
    jobs = []
    for seed in seeds or get_seeds(config):
        for cell in cells:
            names: Record = dict(
                zip(JOB_KEY_FIELDS, (cell.algorithm, cell.graph, cell.n, seed), strict=True)
            )
            training = config.training(
                cell.algorithm, cell.graph, cell.n, seed=seed, epochs=scales[cell.n].epochs
            )
            if lrs:
                names[GRID_LR_KEY] = lrs[cell]
                training = replace(training, lr=lrs[cell])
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
    lr = f", lr {names[GRID_LR_KEY]!r}" if GRID_LR_KEY in names else ""
    return f"{names['algorithm']}{graph}, n = {names['n']}{lr}, seed {names['seed']}"


def _format_cell_name(row: Mapping[str, Any]) -> str:
    algorithm = f"{row['algorithm']} on " if row["graph"] else ""
    return f"{algorithm}{row['label']} at n = {row['n']}"


def _make_directory_name(key: str) -> str:
    """Return a safe directory name for a job key, which may contain any edge list path."""
    words = re.sub(r"[^A-Za-z0-9]+", "-", key)[-60:].strip("-")
    return f"{words}-{derive_seed(0, key):08x}"
