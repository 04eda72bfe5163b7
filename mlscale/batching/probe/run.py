"""`mlscale batch probe`: a training at one batch size, measured at every step.

The noise scale is only a proxy for how large batches may be. Branches test it: from one checkpoint
on, several batch sizes learn from the same number of samples (after Merrill et al. 2025, arXiv
2505.23971).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.batching.config import TrainConfig
from mlscale.batching.controllers.schedules import Fixed
from mlscale.batching.probe.results import result_of
from mlscale.batching.training.trainer import Trainer
from mlscale.core.config import to_dict
from mlscale.core.devices import choice_in_words, resolve_device, use_threads
from mlscale.core.seeding import derive_seed
from mlscale.core.tasks.registry import make_task
from mlscale.core.training.loop import train
from mlscale.core.training.order import Order

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import Tensor

    from mlscale.batching.config import ProbeConfig
    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.core.tasks.base import Task

    State = tuple[dict[str, Tensor], dict[str, Any]]


def run(config: ProbeConfig, run: Run) -> Result:
    """Train, measure, and go on from the middle with other batches if asked to.

    Raises:
        UserError: The task's data cannot be had.
        WorkFailed: The loss became infinite.
    """
    use_threads()
    run.device = device = resolve_device(config.device)
    task = make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )

    # Learn in batches of one size
    def log(record: dict[str, Any]) -> None:
        run.log(record)
        noise = record["noise_scale"]
        words = f"loss {record['loss']:.3g}"
        words += f", noise scale {noise:,.0f}" if noise is not None else ""
        run.reporter.progress(record["step"], trainer.last_step, words)

    settings = train_config(config)
    trainer = Trainer(settings, task, device, log, Fixed(measures=True))
    run.reporter.note(choice_in_words("float32", run.device))
    train(trainer, run, trainer.last_step, every_s=60.0, unit="sample")

    # Go on with several sizes from the same state
    if config.branches:
        for record in branch(config, task, device, run):
            run.log(record)
    return result_of(config, run, task.source.name)


def train_config(config: ProbeConfig) -> TrainConfig:
    """Return the settings of the training that is measured."""
    shared = {name: value for name, value in to_dict(config).items() if name in SHARED}
    return TrainConfig(
        **{**shared, "data_dir": config.data_dir},
        max_batch=config.batch * max((1, *config.branches)),
    )


SHARED = (
    "task", "max_train", "epochs", "micro_batch", "optimizer", "momentum", "weight_decay",
    "schedule", "warmup", "lr_rule", "max_grad_norm", "evaluations", "seed", "batch", "lr",
    "device",
)  # fmt: skip


def branch(config: ProbeConfig, task: Task, device: str, run: Run) -> Iterator[dict[str, Any]]:
    """Yield how the model does after the same samples in batches of each size.

    The state that branches begin with is trained anew: it is the same, and then a run that was cut
    off needs no other checkpoints.
    """
    settings = train_config(config)
    trunk = Trainer(settings, task, device, lambda _: None, Fixed(measures=False))
    trunk.until = begin = _whole(config.branch_at * trunk.last_step, config)
    while trunk.step < trunk.until:
        trunk.advance()
        run.reporter.progress(trunk.step, trunk.until, "to where branches begin")
    state = trunk.saved()
    length = _whole(config.branch_epochs * len(task.train), config)
    sizes = (1, *config.branches)
    pairs = [(size, order) for order in range(config.branch_seeds) for size in sizes]
    for number, (size, order) in enumerate(pairs, start=1):
        one = Trainer(settings, task, device, lambda _: None, Fixed(size))
        one.load(*state)
        one.order = Order(len(task.train), derive_seed(config.seed, "branch", order))
        one.batching.plan.batch = float(size * config.batch)
        one.until = min(begin + length, one.last_step)
        while one.step < one.until:
            one.advance()
        run.reporter.progress(number, len(pairs), f"branches, batch {size * config.batch}")
        yield {"branch": size * config.batch, "order": order, **one.tested()}


def _whole(samples: float, config: ProbeConfig) -> int:
    return max(1, int(samples / config.micro_batch)) * config.micro_batch
