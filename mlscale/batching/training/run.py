"""Entry point of `mlscale batch train`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.batching.training.trainer import PROJECTED_WORKER_COUNTS, AdaptiveBatchTrainer
from mlscale.core.devices import describe_compute_setup, resolve_device, set_torch_threads
from mlscale.core.errors import WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.tasks.registry import make_task
from mlscale.core.training.loop import run_training_loop

if TYPE_CHECKING:
    from mlscale.batching.config import TrainConfig
    from mlscale.core.results import RunStatus
    from mlscale.core.runs import Run


def run(config: TrainConfig, run: Run) -> Result:
    """Train with an adaptive batch size, resuming from the last checkpoint if there is one.

    Raises:
        UserError: The task's dataset is unavailable, or the batch sizes are inconsistent.
        WorkFailed: The loss is not finite. Earlier checkpoints are kept.
    """
    set_torch_threads()
    run.device = device = resolve_device(config.device)
    task = make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )

    def log(record: dict[str, Any]) -> None:
        run.log(record)
        noise = record["noise_scale"]
        message = f"batch size {record['batch']:,.0f}, loss {record['loss']:.3g}"
        message += f", noise scale {noise:,.0f}" if noise is not None else ""
        run.reporter.progress(record["step"], trainer.last_step, message)

    trainer = AdaptiveBatchTrainer(config, task, device, log)
    run.reporter.note(describe_compute_setup("float32", run.device))
    try:
        run_training_loop(
            trainer, run, trainer.last_step, every_s=config.checkpoint_every_s, unit="sample"
        )
    except WorkFailed as error:
        error.partial = build_train_result(run, trainer, task.source.name, "failed")
        raise
    return build_train_result(run, trainer, task.source.name, "complete")


def build_train_result(
    run: Run, trainer: AdaptiveBatchTrainer, data_name: str, status: RunStatus
) -> Result:
    """Collect the final test metrics, step count and projected times of a training run."""
    evaluations = [record for record in run.records if "accuracy" in record]
    steps = trainer.batching.plan.steps
    metrics = {}
    if evaluations:
        metrics["accuracy"] = Metric(evaluations[-1]["accuracy"], "of the test's targets", 1)
        metrics["test_loss"] = Metric(evaluations[-1]["test_loss"], "nats", 1)
    if steps:
        metrics["steps"] = Metric(steps, "of the optimizer", 1)
        metrics["mean_batch"] = Metric(trainer.step / steps, "samples", steps)
        for workers, seconds in project_training_times(trainer).items():
            unit = f"seconds, projected for {workers} worker{'s' if workers > 1 else ''}"
            metrics[f"time_{workers}"] = Metric(seconds, unit, 1)
    protocol = {
        "samples": trainer.step,
        "data": data_name,
        "projected_time": (
            "sequential micro-batches per worker times the measured mean time per micro-batch, "
            "ignoring communication; larger batches save no time on one worker"
        ),
    }
    return Result(study=run.study, metrics=metrics, protocol=protocol, status=status)


def project_training_times(trainer: AdaptiveBatchTrainer) -> dict[int, float]:
    """Return the projected training time in seconds for each worker count."""
    micro_batch_s = trainer.seconds / max(1, trainer.rounds[1])
    return {workers: trainer.rounds[workers] * micro_batch_s for workers in PROJECTED_WORKER_COUNTS}
