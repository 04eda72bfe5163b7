"""Entry point of `mlscale batch train`."""

from __future__ import annotations

import math

from mlscale.batching.config import TrainConfig, TrainingRecipe
from mlscale.batching.memory import make_training_estimator
from mlscale.batching.training.batch_sizes import count_training_samples, fit_batch_sizes
from mlscale.batching.training.checkpoints import choose_initial_checkpoint
from mlscale.batching.training.metrics import TaskMetrics
from mlscale.batching.training.projection import describe_projection
from mlscale.batching.training.trainer import (
    PROJECTED_WORKER_COUNTS,
    AdaptiveBatchTrainer,
    resolve_controller,
)
from mlscale.core.errors import WorkFailed
from mlscale.core.resources.devices import set_torch_threads
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.training.loop import run_training_loop
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.devices import start_on_device
from mlscale.supervised.tasks.fingerprint import report_task
from mlscale.supervised.tasks.reference_scores import InitialLoss, add_reference_scores
from mlscale.supervised.tasks.registry import apply_task_lr, load_task
from mlscale.supervised.tasks.saving import save_model


def run(config: TrainConfig, run: Run) -> Result:
    """Train with an adaptive batch size, resuming from the last checkpoint if there is one.

    Raises:
        UserError: The task is invalid or unavailable, or the batch sizes are inconsistent.
        WorkFailed: The loss is not finite. Earlier checkpoints are kept.
    """
    set_torch_threads()
    config = start_on_device(config, config.device, run)
    device = run.device
    resolve_controller(config.controller_spec, 1)  # fail before the task is loaded
    config, task = prepare_task(config, run)
    check_sizes(config, make_training_estimator(config, task, device))
    controller = resolve_controller(config.controller_spec, count_training_samples(config, task))
    config = fit_batch_sizes(config, task, controller, run)
    checkpoint = choose_initial_checkpoint(config, run)
    with AdaptiveBatchTrainer(
        config, task, device, run.log, controller, initial_checkpoint=checkpoint
    ) as trainer:
        initial_loss = InitialLoss(task, run)
        if initial_loss.is_pending:  # the trainer has not loaded a checkpoint yet
            trainer.on_progress = lambda: run.reporter.progress(0, trainer.last_step, "evaluating")
            initial_loss.record(trainer.evaluate_initial_model())
        try:
            train_and_save(trainer, config, task, run)
        except WorkFailed as error:
            error.partial = build_train_result(config, run, trainer, task, "failed")
            raise
    result = build_train_result(config, run, trainer, task, "complete")
    return add_reference_scores(result, task, initial_loss)


def prepare_task[RecipeT: TrainingRecipe](
    config: RecipeT, run: Run
) -> tuple[RecipeT, TrainingTask]:
    """Load the task, show its notes, and return it after the config with its learning rate."""
    task = load_task(config)
    report_task(run, task)
    return apply_task_lr(config, task), task


def train_and_save(
    trainer: AdaptiveBatchTrainer, config: TrainConfig, task: TrainingTask, run: Run
) -> None:
    """Train to the end with progress and checkpoints, and save the final model."""

    def report_progress() -> None:
        plan = trainer.batching.plan
        parts = [f"batch size {plan.parts * config.micro_batch_size:,}"]
        if run.records and (loss := run.records[-1].get("loss")) is not None:
            parts.append(f"loss {loss:.3g}")
        if trainer.is_evaluating:
            parts.append("evaluating")
        elif plan.noise_scale is not None and math.isfinite(plan.noise_scale):
            parts.append(f"noise scale {plan.noise_scale:,.0f}")
        run.reporter.progress(trainer.step, trainer.last_step, ", ".join(parts))

    trainer.on_progress = report_progress
    run_training_loop(
        trainer, run, trainer.last_step, every_s=config.checkpoint_every_s, unit="sample"
    )
    save_model(task, trainer.get_final_model(), run)


def build_train_result(
    config: TrainConfig,
    run: Run,
    trainer: AdaptiveBatchTrainer,
    task: TrainingTask,
    status: RunStatus,
) -> Result:
    """Collect the final test metrics, step count and projected times of a training run."""
    steps = trainer.batching.plan.steps
    metrics = TaskMetrics.from_task(task).collect_final(run.records)
    if (
        task.is_custom
        and "test_loss" in metrics
        and (loss := metrics["test_loss"].value) is not None
    ):
        for name, value in task.derived(loss).items():
            metrics.setdefault(name, Metric(value, "on the test set", 1))
    if steps:
        metrics["steps"] = Metric(steps, "optimizer steps", 1)
        metrics["mean_batch"] = Metric(trainer.batching.plan.samples / steps, "samples", steps)
        for workers, seconds in project_training_times(trainer).items():
            unit = f"seconds, projected for {workers} worker{'s' if workers > 1 else ''}"
            metrics[f"time_{workers}"] = Metric(seconds, unit, 1)
    protocol = {
        "samples": trainer.step,
        "data": task.source.name,
        "learning_rate": config.lr,
        "projected_time": (
            "sequential micro-batches per worker times the measured mean time per micro-batch. "
            + describe_projection(config.micro_batch_size)
        ),
    }
    return Result(study=run.study, metrics=metrics, protocol=protocol, status=status)


def project_training_times(trainer: AdaptiveBatchTrainer) -> dict[int, float]:
    """Return the projected training time in seconds for each worker count."""
    micro_batch_s = trainer.seconds / max(1, trainer.rounds[1])
    return {workers: trainer.rounds[workers] * micro_batch_s for workers in PROJECTED_WORKER_COUNTS}
