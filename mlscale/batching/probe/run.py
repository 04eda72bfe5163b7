"""`mlscale batch probe`: train at a fixed batch size and measure gradient noise at every step.

The noise scale is only a proxy for the critical batch size. Branches test it directly: several
batch sizes train on the same number of samples from one checkpoint (following Merrill et al. 2025,
arXiv 2505.23971).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.batching.config import TrainConfig
from mlscale.batching.controllers.schedules import FixedBatchSize
from mlscale.batching.probe.report import write_report
from mlscale.batching.probe.results import build_probe_result
from mlscale.batching.training.trainer import AdaptiveBatchTrainer
from mlscale.core.config import to_dict
from mlscale.core.devices import describe_compute_setup, resolve_device, set_torch_threads
from mlscale.core.seeding import derive_seed
from mlscale.core.tasks.registry import make_task
from mlscale.core.training.loop import run_training_loop
from mlscale.core.training.sampler import EpochSampler

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import Tensor

    from mlscale.batching.config import ProbeConfig
    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.core.tasks.base import Task

    State = tuple[dict[str, Tensor], dict[str, Any]]


def run(config: ProbeConfig, run: Run) -> Result:
    """Train while measuring gradient noise, then run the requested batch size branches.

    Raises:
        UserError: The task's dataset is unavailable.
        WorkFailed: The loss is not finite.
    """
    set_torch_threads()
    run.device = device = resolve_device(config.device)
    task = make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )

    # Train at a fixed batch size
    def log(record: dict[str, Any]) -> None:
        run.log(record)
        noise = record["noise_scale"]
        message = f"loss {record['loss']:.3g}"
        message += f", noise scale {noise:,.0f}" if noise is not None else ""
        run.reporter.progress(record["step"], trainer.last_step, message)

    settings = make_train_config(config)
    trainer = AdaptiveBatchTrainer(settings, task, device, log, FixedBatchSize(measures=True))
    run.reporter.note(describe_compute_setup("float32", run.device))
    run_training_loop(trainer, run, trainer.last_step, every_s=60.0, unit="sample")

    # Branch into several batch sizes from one checkpoint
    if config.branches:
        for record in run_branches(config, task, device, run):
            run.log(record)
    result = build_probe_result(config, run, task.source.name)
    if run.path is not None:
        write_report(run, result)
    return result


def make_train_config(config: ProbeConfig) -> TrainConfig:
    """Build the config of the training run that the probe measures."""
    shared = {
        name: value for name, value in to_dict(config).items() if name in SHARED_CONFIG_FIELDS
    }
    return TrainConfig(
        **{**shared, "data_dir": config.data_dir},
        max_batch=config.batch * max((1, *config.branches)),
    )


SHARED_CONFIG_FIELDS = (
    "task", "max_train", "epochs", "micro_batch", "optimizer", "momentum", "weight_decay",
    "schedule", "warmup", "lr_rule", "max_grad_norm", "evaluations", "seed", "batch", "lr",
    "device",
)  # fmt: skip


def run_branches(
    config: ProbeConfig, task: Task, device: str, run: Run
) -> Iterator[dict[str, Any]]:
    """Train each batch size on the same number of samples and yield its test metrics.

    The branch point is reached by retraining. This is deterministic, and an interrupted run needs
    no extra checkpoint.
    """
    settings = make_train_config(config)
    trunk = AdaptiveBatchTrainer(
        settings, task, device, lambda _: None, FixedBatchSize(measures=False)
    )
    trunk.until = branch_point = _round_to_micro_batches(config.branch_at * trunk.last_step, config)
    while trunk.step < trunk.until:
        trunk.advance()
        run.reporter.progress(trunk.step, trunk.until, "training to the branch point")
    state = trunk.state_dict()
    length = _round_to_micro_batches(config.branch_epochs * len(task.train), config)
    sizes = (1, *config.branches)
    pairs = [(size, order) for order in range(config.branch_seeds) for size in sizes]
    for number, (size, order) in enumerate(pairs, start=1):
        trainer = AdaptiveBatchTrainer(settings, task, device, lambda _: None, FixedBatchSize(size))
        trainer.load_state_dict(*state)
        trainer.order = EpochSampler(len(task.train), derive_seed(config.seed, "branch", order))
        trainer.batching.plan.batch = float(size * config.batch)
        trainer.until = min(branch_point + length, trainer.last_step)
        while trainer.step < trainer.until:
            trainer.advance()
        run.reporter.progress(number, len(pairs), f"branch with batch size {size * config.batch}")
        yield {"branch": size * config.batch, "order": order, **trainer.evaluate_test_set()}


def _round_to_micro_batches(samples: float, config: ProbeConfig) -> int:
    return max(1, int(samples / config.micro_batch)) * config.micro_batch
