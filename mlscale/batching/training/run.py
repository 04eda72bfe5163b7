"""`mlscale batch train`: learn a task, the batch following a controller."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.batching.training.trainer import WORKERS, Trainer
from mlscale.core.devices import choice_in_words, resolve_device, use_threads
from mlscale.core.errors import WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.tasks.registry import make_task
from mlscale.core.training.loop import train

if TYPE_CHECKING:
    from mlscale.batching.config import TrainConfig
    from mlscale.core.results import Status
    from mlscale.core.runs import Run


def run(config: TrainConfig, run: Run) -> Result:
    """Train for all epochs, from the last checkpoint where there is one.

    Raises:
        UserError: The task's data cannot be had, or batches and micro-batches do not go together.
        WorkFailed: The loss became infinite; earlier checkpoints are kept.
    """
    use_threads()
    run.device = device = resolve_device(config.device)
    task = make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )

    def log(record: dict[str, Any]) -> None:
        run.log(record)
        noise = record["noise_scale"]
        words = f"batch {record['batch']:,.0f}, loss {record['loss']:.3g}"
        words += f", noise scale {noise:,.0f}" if noise is not None else ""
        run.reporter.progress(record["step"], trainer.last_step, words)

    trainer = Trainer(config, task, device, log)
    run.reporter.note(choice_in_words("float32", run.device))
    try:
        train(trainer, run, trainer.last_step, every_s=config.checkpoint_every_s, unit="sample")
    except WorkFailed as error:
        error.partial = result_of(run, trainer, task.source.name, "failed")
        raise
    return result_of(run, trainer, task.source.name, "complete")


def result_of(run: Run, trainer: Trainer, data: str, status: Status) -> Result:
    """Return what a training came to."""
    tested = [record for record in run.records if "accuracy" in record]
    steps = trainer.batching.plan.steps
    metrics = {}
    if tested:
        metrics["accuracy"] = Metric(tested[-1]["accuracy"], "of the test's targets", 1)
        metrics["test_loss"] = Metric(tested[-1]["test_loss"], "nats", 1)
    if steps:
        metrics["steps"] = Metric(steps, "of the optimizer", 1)
        metrics["mean_batch"] = Metric(trainer.step / steps, "samples", steps)
        for workers, seconds in projected(trainer).items():
            unit = f"seconds, projected for {workers} worker{'s' if workers > 1 else ''}"
            metrics[f"time_{workers}"] = Metric(seconds, unit, 1)
    protocol = {
        "samples": trainer.step,
        "data": data,
        "projected_time": "micro-batches that follow one another, times the mean time of one here; "
        "gradients cross for free. On one worker larger batches save no time",
    }
    return Result(study=run.study, metrics=metrics, protocol=protocol, status=status)


def projected(trainer: Trainer) -> dict[int, float]:
    """Return the seconds that so many workers would take, by their number."""
    each_s = trainer.seconds / max(1, trainer.rounds[1])
    return {workers: trainer.rounds[workers] * each_s for workers in WORKERS}
