"""`mlscale batch study`: one training job per method, learning rate and seed.

All methods get the same seeds, learning rates and sample budget, and are scored by their final
loss, not their best. An interrupted job restarts from scratch and reproduces the same numbers.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from mlscale.batching.config import (
    DEFAULT_FIXED_BATCH_SIZES,
    FIXED_BATCH_NAME_PREFIX,
    StudyConfig,
    TrainConfig,
)
from mlscale.batching.memory import make_training_estimator
from mlscale.batching.study.report import write_report
from mlscale.batching.study.results import compare_methods, make_batch_size_sweep
from mlscale.batching.training.batch_sizes import count_training_samples, fit_batch_sizes
from mlscale.batching.training.metrics import TaskMetrics
from mlscale.batching.training.run import prepare_task
from mlscale.batching.training.trainer import (
    PROJECTED_WORKER_COUNTS,
    AdaptiveBatchTrainer,
    resolve_controller,
)
from mlscale.core.config.serialization import from_dict, to_dict
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import JobFiles, JobOutput, Progress, Record
from mlscale.core.errors import DivergenceError
from mlscale.core.resources.devices import set_torch_threads
from mlscale.core.resources.size_checks import fit_sweep
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.baselines import compare_with_baseline
from mlscale.core.sweeps.custom_methods import select_custom_methods
from mlscale.core.sweeps.models import ModelSelection
from mlscale.core.sweeps.seed_sweep import run_sweep
from mlscale.core.system.files import to_json
from mlscale.core.system.shell import format_shell_command
from mlscale.supervised.sweeps.lr_tuning import run_tuned_sweep
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.baselines import compute_trivial_baseline, describe_accuracy
from mlscale.supervised.tasks.devices import get_task_support, start_on_engine
from mlscale.supervised.tasks.registry import load_task
from mlscale.supervised.tasks.saving import serialize_model

TRAINING_JOB_FUNCTION = "mlscale.batching.study.run:run_training_job"
RECOMMENDED_CONFIG_FILE = "recommended.json"
PROGRESS_INTERVAL_S = 0.5
"""Time between a job's progress reports, which are also its heartbeats."""


def run(config: StudyConfig, run: Run) -> Result:
    """Run the missing training jobs and compare the controllers with the fixed batch sizes.

    Raises:
        UserError: A controller is unknown, the task is invalid or unavailable, or a batch size
            does not fit the micro-batch size or the dataset.
        WorkFailed: A training run failed; `partial` holds the results of the others.
    """
    for name in config.controllers:
        resolve_controller(name, 1)  # fail before the task is loaded
    engine = make_job_engine(config, preload=("torch",), support=get_task_support(config))
    config = start_on_engine(config, engine, run)
    config, task = prepare_task(config, run)
    config = _drop_oversized_defaults(config, task, run)
    sweep = make_batch_size_sweep(config)
    metrics = TaskMetrics.from_task(task)
    estimate = make_training_estimator(config, task, engine.device or "cpu")
    jobs_per_seed = len(sweep.axes["method"]) * len(config.lrs)
    engine = fit_sweep(config, run, engine, estimate, jobs_per_seed=jobs_per_seed)
    methods = {name: _configure_method(config, name, task, run) for name in sweep.axes["method"]}
    num_samples = count_training_samples(config, task)
    baseline = compute_trivial_baseline(task)
    accuracy = describe_accuracy(task)
    del task  # each job loads its own
    jobs = [
        replace(job, methods=select_custom_methods([job.payload["name"]]))
        for job in sweep.make_jobs(partial(_make_payload, methods))
    ]
    grid = sweep.make_grid(TRAINING_JOB_FUNCTION, jobs)
    models = ModelSelection(config.save_models, method_fields=("method",))
    run_jobs = partial(
        run_sweep, run, engine=engine, unit="samples", job_size=num_samples, models=models
    )
    outcome = run_tuned_sweep(run, sweep, grid, run_jobs, num_tuning_seeds=config.tuning_seeds)
    result = compare_methods(config, run, metrics, status=outcome.status)
    result = replace(result, protocol={**result.protocol, **accuracy})
    rows = {row["name"]: row for row in result.tables["methods"]}
    result = compare_with_baseline(run, result, baseline, rows)
    if run.path is not None and (choice := result.tables["recommendation"]):
        settings = replace(
            methods[choice["method"]], lr=choice["lr"], seed=config.seed, holds_out_validation=False
        )
        run.write(RECOMMENDED_CONFIG_FILE, to_json(to_dict(settings)) + "\n")
        file = run.path / RECOMMENDED_CONFIG_FILE
        choice["command"] = format_shell_command(["mlscale", "batch", "train", "--config", file])
    if run.path is not None and rows:
        write_report(run, result, metrics.loss_unit)
    result = outcome.raise_on_failure(result)
    if not rows:
        error = DivergenceError("every training run diverged", "try lower --lrs")
        error.partial = replace(result, status="failed")
        raise error
    return result


def _drop_oversized_defaults(config: StudyConfig, task: TrainingTask, run: Run) -> StudyConfig:
    """Omit the default fixed batch sizes that exceed a custom task's dataset."""
    fitting = tuple(size for size in config.fixed_batch_sizes if size <= len(task.train))
    is_default = (
        config.fixed_batch_sizes == DEFAULT_FIXED_BATCH_SIZES[: len(config.fixed_batch_sizes)]
    )
    if not (task.is_custom and is_default and fitting) or fitting == config.fixed_batch_sizes:
        return config
    run.note(f"skipping fixed batch sizes that exceed the {len(task.train):,} training examples")
    return replace(config, fixed_batch_sizes=fitting)


def _configure_method(
    config: StudyConfig, method: str, task: TrainingTask, run: Run
) -> TrainConfig:
    """Return a method's validated settings. Controllers start at the smallest fixed batch size."""
    fixed_sizes = {f"{FIXED_BATCH_NAME_PREFIX}{size}": size for size in config.fixed_batch_sizes}
    batch_size = fixed_sizes.get(method, min(config.fixed_batch_sizes))
    settings = TrainConfig(
        **config.get_recipe(),
        controller="fixed" if method in fixed_sizes else method,
        simigrad_target=config.simigrad_target,
        batch_size=batch_size,
        holds_out_validation=True,
        max_batch_size=config.max_batch_size and max(config.max_batch_size, batch_size),
    )
    controller = resolve_controller(settings.controller_spec, 1)
    return fit_batch_sizes(settings, task, controller, run, "--fixed-batch-sizes")


def _make_payload(
    methods: Mapping[str, TrainConfig], *, method: str, lr: float, seed: int
) -> dict[str, Any]:
    return {"name": method, "settings": to_dict(replace(methods[method], lr=lr, seed=seed))}


def run_training_job(payload: Mapping[str, Any], finished: Sequence[Record]) -> Iterator[JobOutput]:
    """Train one model and yield the test evaluations that are not yet logged; see `Work`."""
    set_torch_threads()
    config = from_dict(TrainConfig, payload["settings"], where="job settings")
    job_fields: Record = {
        "method": payload["name"],
        "lr": config.lr,
        "seed": config.seed,
        "first_batch_size": config.batch_size,
    }
    task = load_task(config)
    yield None
    logged_keys = ("step", "steps", "batch", *task.metric_names)
    records: list[dict[str, Any]] = []
    num_evaluations = 0
    reported_s = -math.inf
    with AdaptiveBatchTrainer(config, task, payload["device"], records.append) as trainer:
        try:
            while trainer.step < trainer.last_step:
                for _ in trainer.iter_advance():
                    if time.monotonic() - reported_s >= PROGRESS_INTERVAL_S:
                        reported_s = time.monotonic()
                        yield Progress({"samples": trainer.step})
                if records and "test_loss" in (record := records[-1]):
                    if not math.isfinite(record["test_loss"]):
                        raise DivergenceError("the test loss is not finite")
                    num_evaluations += 1
                    if num_evaluations > len(finished):
                        yield {**job_fields, **{key: record.get(key) for key in logged_keys}}
                records.clear()
            validation_loss = yield from trainer.iter_validation_loss()
        except DivergenceError as error:
            yield {**job_fields, "outcome": "diverged", "why": error.message}
            return
    if payload["model_dir"]:
        yield JobFiles(serialize_model(task, trainer.get_final_model()), payload["model_dir"])
    yield {
        **job_fields,
        "outcome": "complete",
        "validation_loss": validation_loss,
        "seconds": trainer.seconds,
        **{f"rounds_{workers}": trainer.rounds[workers] for workers in PROJECTED_WORKER_COUNTS},
    }
