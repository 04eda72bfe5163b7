"""`mlscale decentral bench` (DBench): compare topologies, world sizes and algorithms.

At each world size, all topologies train with the same seeds, examples and batches, and are compared
with all-reduce, paired by seed.

Source: the research questions follow Xie, Yin, Zhou, Oral and Wang 2025 (arXiv 2509.12213). Their
protocol is unpublished, so mlscale defines its own.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import Job, JobEngine, Record
from mlscale.core.report.answers import name_accuracy
from mlscale.core.resources.allocations import Allocation
from mlscale.core.resources.size_checks import fit_sweep, override
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.seeding import derive_seed
from mlscale.core.sweeps.baselines import compare_with_baseline
from mlscale.core.sweeps.custom_methods import select_custom_methods
from mlscale.core.sweeps.grid import GridOutcome, JobGrid
from mlscale.core.sweeps.models import ModelSelection
from mlscale.core.sweeps.names import name_methods
from mlscale.core.sweeps.seed_sweep import get_seeds, run_sweep
from mlscale.core.user_code.trust import is_class_reference
from mlscale.decentral.algorithms.registry import find_algorithm, list_algorithm_options
from mlscale.decentral.bench.comparison import Comparison, make_comparison
from mlscale.decentral.bench.config import BASELINE_ALGORITHM, CLASS_OPTIONS_KEY, BenchConfig
from mlscale.decentral.bench.report import write_report
from mlscale.decentral.bench.results import build_bench_result
from mlscale.decentral.bench.training_runs import (
    BenchCell,
    TrainingLength,
    build_bench_cells,
    compute_training_length,
)
from mlscale.decentral.bench.tuning import (
    GRID_LR_KEY,
    build_tuning_rows,
    collect_reported_runs,
    select_lrs,
)
from mlscale.decentral.training.config import DEFAULT_LR, TrainConfig
from mlscale.decentral.training.devices import place_replicas
from mlscale.decentral.training.memory import make_replica_estimator
from mlscale.decentral.training.setup import build_training_setup, describe_label_skew
from mlscale.supervised.sweeps.lr_tuning import warn_if_lr_at_edge
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.baselines import compute_trivial_baseline, describe_accuracy
from mlscale.supervised.tasks.devices import get_task_support, start_on_engine
from mlscale.supervised.tasks.fingerprint import report_task
from mlscale.supervised.tasks.registry import apply_task_lr, load_task

WORKER_ENTRY_POINT = "mlscale.decentral.bench.job:train_job"
PRELOADED_MODULES = ("torch._dynamo",)
"""Modules that the first `torch.func` gradient would otherwise import."""
UNFINISHED_RUNS_DIR = "unfinished"
"""The directory for the checkpoints of training runs in progress."""
MEMORY_MARGIN = 2
"""The assumed ratio of a job's peak memory to its lower bound."""


def run(config: BenchConfig, run: Run) -> Result:
    """Run the missing training runs, and compare all of them.

    Raises:
        UserError: The task, topologies and algorithms are incompatible.
        WorkFailed: A training run failed. `partial` contains the result of the others.
    """
    algorithms = (name for name in config.algorithms if name != BASELINE_ALGORITHM)
    names = name_methods([*algorithms, *config.graphs], config.names)
    engine = make_bench_engine(config)
    config = start_on_engine(config, engine, run)
    task = load_task(config)
    if config.lrs and config.lr != DEFAULT_LR and not config.use_task_lr:
        run.note(f"--lrs replaces the learning rate of {config.lr:g}")
    config = apply_task_lr(config, task)
    report_task(run, task)

    # Equalize the examples seen across world sizes, and skip unsupported topologies.
    scales = {n: compute_training_length(config, task, n) for n in config.n}
    model = task.make_skeleton(config.seed)
    cells = build_bench_cells(config, task, model, run)
    comparison = replace(
        make_comparison(cells, names, config.versus, run.note),
        accuracy_name=name_accuracy("accuracy", describe_accuracy(task)),
    )
    engine = fit_bench_engine(config, engine, task, len(cells), run)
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
    ended = _train_cells(config, run, engine, cells, comparison, scales, directory)
    if directory is not None:
        with suppress(OSError):  # failed runs keep their checkpoints
            directory.rmdir()

    # Compare each configuration with the reference, paired by seed.
    training_runs = collect_reported_runs(run.records, config)
    result = build_bench_result(
        run.study,
        training_runs,
        config,
        scales=list(scales.values()),
        status=ended.status,
        tuning=build_tuning_rows(run.records, config, comparison),
        comparison=comparison,
    )
    result = replace(result, protocol={**result.protocol, **label_skew})
    rows = {
        comparison.format_cell(BenchCell.from_record(row)): row for row in result.tables["cells"]
    }
    result = compare_with_baseline(run, result, baseline, rows)
    if config.report and run.path is not None:
        plotted_configs = config.drawn(scales[min(config.n)].epochs)
        write_report(run, result, plotted_configs, title=f"DBench on {config.task_label}")
    return ended.raise_on_failure(result)


def _train_cells(
    config: BenchConfig,
    run: Run,
    engine: JobEngine,
    cells: Sequence[BenchCell],
    comparison: Comparison,
    scales: Mapping[int, TrainingLength],
    directory: Path | None,
) -> GridOutcome:
    """Select each configuration's rate from `--lrs`, if needed, and train the reported seeds.

    Raises:
        WorkFailed: A tuning run failed, other than by diverging.
    """
    rates = config.lrs or (config.lr,)
    make = functools.partial(make_jobs, config, cells, scales, directory)

    def get_job_key(record: Mapping[str, Any]) -> str:
        return _format_job_key({GRID_LR_KEY: config.lr, **record})

    def run_jobs(jobs: Sequence[Job], models: ModelSelection | None, **options: Any) -> GridOutcome:
        grid = JobGrid(work=WORKER_ENTRY_POINT, jobs=jobs, get_job_key=get_job_key, **options)
        epochs = {job.key: int(job.payload["training"]["epochs"]) for job in jobs}
        return run_sweep(run, grid, engine, unit="epoch", job_size=epochs, models=models)

    lrs = dict.fromkeys(cells, rates[0])
    if seeds := config.get_tuning_seeds():
        jobs = [job for lr in rates for job in make(lrs=dict.fromkeys(cells, lr), seeds=seeds)]
        ended = run_jobs(jobs, None, job_label="tuning runs", is_tuning=True)
        ended.raise_on_failure(Result(study=run.study, status=ended.status))
        lrs = select_lrs(run.records, config)
        warn_if_lr_at_edge(run, {comparison.format_cell(cell): lrs[cell] for cell in cells}, rates)
    jobs = make(lrs=lrs)
    covered_keys = {
        _format_job_key(_identify_job(cell, lr, seed))
        for cell, lr, seed in itertools.product(cells, rates, (*get_seeds(config), *seeds))
    }
    models = ModelSelection(config.save_models, method_fields=("algorithm", "graph", "n"))
    return run_jobs(jobs, models, unreported_keys=covered_keys.difference(job.key for job in jobs))


def make_bench_engine(config: BenchConfig) -> JobEngine:
    """Create the engine on the device that the largest training run can use.

    Raises:
        UserError: The device is not available.
    """
    num_processes = 1
    if config.replica_engine == "processes":
        num_processes = max(config.n)
        config = replace(config, device=place_replicas(_make_largest_training(config)).device)
    return make_job_engine(
        config,
        PRELOADED_MODULES,
        processes_per_job=num_processes,
        gpus_per_job=num_processes,
        support=get_task_support(config),
    )


def _make_largest_training(config: BenchConfig) -> TrainConfig:
    return config.training(BASELINE_ALGORITHM, None, max(config.n), seed=config.seed, epochs=1)


def fit_bench_engine(
    config: BenchConfig, engine: JobEngine, task: TrainingTask, jobs_per_seed: int, run: Run
) -> JobEngine:
    """Return the engine with no more parallel jobs than fit in this machine's memory.

    Raises:
        UserError: The largest job does not fit in memory.
    """
    largest = _make_largest_training(config)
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
            lr = lrs[cell] if lrs else config.lr
            names = _identify_job(cell, lr, seed)
            class_options = None
            if is_class_reference(cell.algorithm):
                class_options = ",".join(
                    sorted(list_algorithm_options(find_algorithm(cell.algorithm)))
                )
                names[CLASS_OPTIONS_KEY] = class_options
            training = config.training(
                cell.algorithm,
                cell.graph,
                cell.n,
                seed=seed,
                epochs=scales[cell.n].epochs,
                class_options=class_options,
            )
            key = _format_job_key(names)
            job_dir = (
                None
                if directory is None
                else str((directory / _make_directory_name(key)).absolute())
            )
            payload = {
                "cell": names,
                "training": to_dict(replace(training, lr=lr)),
                "folder": job_dir,
            }
            methods = select_custom_methods([cell.algorithm, cell.graph or ""])
            jobs.append(Job(key, payload, methods=methods))
    return jobs


def _identify_job(cell: BenchCell, lr: float, seed: int) -> Record:
    """Return the fields that start a job's records. With the rate, `--lrs` can reuse any job."""
    return {**cell.to_record(), "seed": seed, GRID_LR_KEY: lr}


def _format_job_key(names: Mapping[str, Any]) -> str:
    cell = BenchCell.from_record(names)
    graph = f" on {cell.graph}" if cell.graph else ""
    return f"{cell.algorithm}{graph}, n = {cell.n}, lr {names[GRID_LR_KEY]!r}, seed {names['seed']}"


def _make_directory_name(key: str) -> str:
    """Return a safe directory name for a job key, which may contain any edge list path."""
    words = re.sub(r"[^A-Za-z0-9]+", "-", key)[-60:].strip("-")
    return f"{words}-{derive_seed(0, key):08x}"
