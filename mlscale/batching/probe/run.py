"""`mlscale batch probe`: train at a fixed batch size and measure gradient noise at every step."""

from __future__ import annotations

from mlscale.batching.config import ProbeConfig, TrainConfig
from mlscale.batching.controllers.schedules import FixedBatchSize
from mlscale.batching.memory import make_training_estimator
from mlscale.batching.probe.branches import BatchSizeBranches
from mlscale.batching.probe.report import write_report
from mlscale.batching.probe.results import build_probe_result
from mlscale.batching.training.batch_sizes import fit_batch_sizes
from mlscale.batching.training.metrics import TaskMetrics
from mlscale.batching.training.run import prepare_task, train_and_save
from mlscale.batching.training.trainer import AdaptiveBatchTrainer
from mlscale.core.resources.devices import set_torch_threads
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.supervised.tasks.devices import start_on_device


def run(config: ProbeConfig, run: Run) -> Result:
    """Train while measuring gradient noise, then run the requested batch size branches.

    Raises:
        UserError: The task is invalid or unavailable, or its dataset is too small.
        WorkFailed: The loss is not finite.
    """
    set_torch_threads()
    config = start_on_device(config, config.device, run)
    device = run.device
    config, task = prepare_task(config, run)
    check_sizes(config, make_training_estimator(config, task, device))
    controller = FixedBatchSize(measures=True)
    settings = make_train_config(config)
    fit_batch_sizes(settings, task, controller, run)
    branches = BatchSizeBranches(config, settings, task, run) if config.branches else None

    with AdaptiveBatchTrainer(settings, task, device, run.log, controller) as trainer:
        train_and_save(trainer, settings, task, run)
    del trainer  # frees the device's memory for the branches
    if branches is not None:
        branches.train()
    result = build_probe_result(config, run, task.source.name, TaskMetrics.from_task(task))
    if run.path is not None:
        write_report(run, result)
    return result


def make_train_config(config: ProbeConfig) -> TrainConfig:
    """Build the config of the training run that the probe measures."""
    return TrainConfig(
        **config.get_recipe(),
        controller="fixed",
        seed=config.seed,
        batch_size=config.batch_size,
        lr=config.lr,
        max_batch_size=config.batch_size * max((1, *config.branches)),
        checkpoint_every_s=config.checkpoint_every_s,
    )
