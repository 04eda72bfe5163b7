"""`mlscale interlock bench`: one training job per strategy, learning rate and seed.

A job trains all stages in one process, which gives the same numbers as one process per stage. An
interrupted job restarts from scratch and reproduces the same numbers.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

import torch
from torch import nn

from mlscale.core.config.serialization import from_dict, to_dict
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import JobFiles, JobOutput, Progress, Record
from mlscale.core.errors import DivergenceError
from mlscale.core.resources.devices import set_torch_threads
from mlscale.core.resources.size_checks import check_sizes, fit_sweep
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.seeding import derive_seed
from mlscale.core.sweeps.baselines import compare_with_baseline
from mlscale.core.sweeps.models import ModelSelection
from mlscale.core.sweeps.seed_sweep import run_sweep
from mlscale.core.training.precision import check_dtype_supported
from mlscale.interlock.bench.costs import measure_costs
from mlscale.interlock.bench.report import write_report
from mlscale.interlock.bench.results import compare_strategies_with_1f1b, make_sweep
from mlscale.interlock.config import BenchConfig, TrainConfig
from mlscale.interlock.training.evaluation import (
    evaluate_stages,
    evaluate_whole_model,
    needs_whole_model,
)
from mlscale.interlock.training.learner import (
    StageTrainer,
    build_stage_trainers,
    check_stages,
    load_eval_weights,
)
from mlscale.interlock.training.loop import SingleProcessRunner, train_steps
from mlscale.interlock.training.memory import estimate_stages, make_pipeline_estimator
from mlscale.interlock.training.observer import summarize_activations
from mlscale.interlock.training.processes import list_preloaded_modules
from mlscale.interlock.training.setup import (
    PipelineSetup,
    build_pipeline_setup,
    choose_local_loss_weight,
)
from mlscale.supervised.distributed.local import call_with_heartbeats
from mlscale.supervised.sweeps.lr_tuning import run_tuned_sweep
from mlscale.supervised.tasks.baselines import compute_trivial_baseline, describe_accuracy
from mlscale.supervised.tasks.devices import get_task_support, start_on_engine
from mlscale.supervised.tasks.evaluation import check_test_metrics
from mlscale.supervised.tasks.fingerprint import report_task
from mlscale.supervised.tasks.registry import apply_task_lr, load_task
from mlscale.supervised.tasks.saving import serialize_model
from mlscale.supervised.tasks.validation_split import get_validation_loss, make_validation_task

WORKER_ENTRY_POINT = "mlscale.interlock.bench.run:train_job"


def run(config: BenchConfig, run: Run) -> Result:
    """Run the missing training jobs, compare the strategies and measure their costs.

    Raises:
        UserError: The task or the device is invalid, or the network cannot be split into that many
            stages.
        WorkFailed: A training run failed; `partial` holds the results of the others.
    """
    check_sizes(config, estimate_stages)
    engine = make_job_engine(config, list_preloaded_modules(), support=get_task_support(config))
    config = start_on_engine(config, engine, run)
    task = load_task(config, lazy=True)
    config = apply_task_lr(config, task)
    if config.local_loss_weight is None:
        config = replace(config, local_loss_weight=choose_local_loss_weight(task))
    estimate = make_pipeline_estimator(config, task, engine.device or "cpu")
    jobs_per_seed = len(config.strategies) * len(config.lrs)
    engine = fit_sweep(config, run, engine, estimate, jobs_per_seed=jobs_per_seed)
    pipeline = build_pipeline_setup(
        config.training("end-to-end", config.lrs[0], config.seed), task=task
    )
    _check_strategies(config, pipeline, run)
    baseline = compute_trivial_baseline(task)

    def make_payload(strategy: str, lr: float, seed: int) -> dict[str, Any]:
        return {
            "name": strategy,
            "settings": to_dict(config.training(strategy, lr, seed)),
            "split_points": list(pipeline.split_points),
            "checks": pipeline.describe_checks(),
            "evaluations_per_epoch": config.evaluations_per_epoch,
        }

    sweep = make_sweep(config)
    grid = sweep.make_grid(WORKER_ENTRY_POINT, sweep.make_jobs(make_payload))
    models = ModelSelection(config.save_models, method_fields=("strategy",))
    run_jobs = partial(
        run_sweep, run, engine=engine, unit="epochs", job_size=config.epochs, models=models
    )
    outcome = run_tuned_sweep(run, sweep, grid, run_jobs, num_tuning_seeds=config.tuning_seeds)
    result = compare_strategies_with_1f1b(
        config,
        run,
        measure_costs(config, pipeline),
        status=outcome.status,
        has_accuracy=task.has_accuracy,
        accuracy_protocol=describe_accuracy(task),
        metric_names=[name for name in task.metrics if name != "accuracy"],
        loss_unit=task.loss_unit,
        trivial=baseline,
        num_test_examples=len(task.test),
    )
    rows = {row["strategy"]: row for row in result.tables["strategies"]}
    result = compare_with_baseline(run, result, baseline, rows)
    if run.path is not None and rows:
        write_report(run, result)
    return outcome.raise_on_failure(result)


def _check_strategies(config: BenchConfig, pipeline: PipelineSetup, run: Run) -> None:
    """Validate the stages of each strategy before any job starts, and report the notes."""
    report_task(run, pipeline.task)
    for strategy in config.strategies:
        settings = config.training(strategy, config.lrs[0], config.seed)
        for note in check_stages(pipeline._replace(config=settings)):
            run.note(note)
        if "@" in strategy and not settings.supports_local_loss:
            run.note(f"{strategy}: the local loss weight has no effect with {config.stages} stages")
        if strategy != "end-to-end" and settings.reaches == {config.stages}:
            run.note(f"with {config.stages} stages, {strategy} is the same as end-to-end training")
        twin = strategy.partition("@")[0]
        is_listed_twice = twin != strategy and twin in config.strategies
        if is_listed_twice and settings.local_loss_weight == config.local_loss_weight:
            run.note(
                f"{strategy} equals {twin}, whose local loss weight is "
                f"{config.local_loss_weight:g}; {twin}@0 trains without the local loss"
            )
    if config.micro_batches < config.stages:
        run.note(
            f"1F1B needs at least {config.stages} micro-batches; with {config.micro_batches}, the "
            "baseline schedule is GPipe, which is predicted to take the same time"
        )


def train_job(payload: Mapping[str, Any], finished: Sequence[Record]) -> Iterator[JobOutput]:
    """Train one model and yield the evaluations that are not yet logged; see `Work`."""
    set_torch_threads()
    config = from_dict(TrainConfig, payload["settings"], where="job settings")
    device = payload["device"]
    check_dtype_supported(config.dtype, device)
    job_fields: Record = {"strategy": payload["name"], "lr": config.lr, "seed": config.seed}
    pipeline = yield from call_with_heartbeats(
        lambda: build_pipeline_setup(config, payload["split_points"], checks=payload.get("checks"))
    )
    learners = build_stage_trainers(pipeline, pipeline.build_network(), device)
    runner = SingleProcessRunner([learner.stage for learner in learners])
    build_network = cache(pipeline.build_network)

    def assemble_model() -> nn.Module:
        for learner, body in zip(learners, build_network().bodies, strict=True):
            load_eval_weights(pipeline, body, learner.get_eval_weights())
        return build_network().model

    torch.manual_seed(derive_seed(config.seed, "stages"))
    pending_steps = _list_evaluation_steps(pipeline, payload["evaluations_per_epoch"])
    pending_steps = pending_steps[len(finished) :]
    try:
        for event in train_steps(pipeline, learners, runner):
            epochs = event.num_steps / pipeline.num_batches
            if event.num_steps in pending_steps:
                if needs_whole_model(pipeline):
                    metrics = yield from evaluate_whole_model(pipeline, assemble_model(), device)
                else:
                    metrics = yield from evaluate_stages(pipeline, learners)
                    metrics = check_test_metrics(pipeline.task, metrics, is_final=True)
                record = {**job_fields, "epoch": epochs, **metrics}
                if event.reports is not None:
                    record |= {"epoch": event.epoch + 1} | summarize_activations(event.reports)
                if event.num_steps == pipeline.num_steps:
                    record["validation_loss"] = yield from _validate(pipeline, learners)
                    record["outcome"] = "complete"
                    if payload["model_dir"]:
                        files = serialize_model(pipeline.task, assemble_model())
                        yield JobFiles(files, payload["model_dir"])
                yield record
            yield Progress({"epochs": epochs})
    except DivergenceError as error:
        yield {**job_fields, "outcome": "diverged", "why": error.message}


def _validate(
    pipeline: PipelineSetup, learners: Sequence[StageTrainer]
) -> Generator[None, None, float]:
    """Return the loss on the validation set, yielding after each batch."""
    validation = pipeline._replace(task=make_validation_task(pipeline.task))
    return get_validation_loss((yield from evaluate_stages(validation, learners)))


def _list_evaluation_steps(pipeline: PipelineSetup, evaluations_per_epoch: int) -> list[int]:
    """Return the evenly spaced steps after which to evaluate. They include each epoch's last."""
    count = min(evaluations_per_epoch, pipeline.num_batches)
    return [
        math.ceil(index * pipeline.num_batches / count)
        for index in range(1, pipeline.config.epochs * count + 1)
    ]
