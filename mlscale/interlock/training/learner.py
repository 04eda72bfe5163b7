"""A stage in training: its data, its learning rate and its checkpoints, whoever drives it."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.checkpoints import checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.seeding import derive_seed
from mlscale.core.tasks.registry import make_task
from mlscale.core.training.optimizers import restore, stored
from mlscale.core.training.order import Order
from mlscale.core.training.schedules import rise_and_fall
from mlscale.interlock.config import reach_of
from mlscale.interlock.cut import cut, layers_of, make_head, stages_of
from mlscale.interlock.routing import routes
from mlscale.interlock.stage import Stage

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from mlscale.core.tasks.base import Task
    from mlscale.interlock.config import TrainConfig
    from mlscale.interlock.routing import Route

BUFFER = "buffer"


class Pipeline(NamedTuple):
    """What all stages have in common.

    Attributes:
        config: The settings.
        task: What is learned.
        places: After how many layers each stage but the last ends.
    """

    config: TrainConfig
    task: Task
    places: tuple[int, ...]

    @property
    def num_batches(self) -> int:
        """Of an epoch; what is left at its end is dropped."""
        return len(self.task.train) // self.config.batch

    def table(self, epoch: int) -> tuple[Route, ...]:
        """Return what each stage does in an epoch."""
        config = self.config
        is_late = config.finish is not None and epoch >= config.finish_at * config.epochs
        strategy = config.finish if is_late and config.finish else config.strategy
        return routes(config.stages, reach_of(strategy, config.stages))

    def network(self) -> tuple[nn.Module, list[nn.Module]]:
        """Return the network with its first weights, and the parts of it that stages have."""
        model = self.task.make_model(self.config.seed)
        return model, stages_of(layers_of(model), self.places)


def make_pipeline(config: TrainConfig, places: Sequence[int] = ()) -> Pipeline:
    """Return what all stages have in common.

    Args:
        config: The settings.
        places: Where an earlier process has cut; timing might cut elsewhere now.

    Raises:
        UserError: The task's data cannot be had, or its network not be cut so.
    """
    import numpy as np

    task = make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )
    if len(task.train) < config.batch:
        raise UserError(
            f"{config.task} has {len(task.train)} training examples, fewer than a batch",
            f"use --batch {len(task.train)} or smaller",
        )
    layers = layers_of(task.make_model(config.seed))
    example, _ = task.train.take(np.arange(config.batch // config.micro_batches))
    chosen = cut(layers, config.stages, example, places or config.cut, config.balance)
    return Pipeline(config, task, chosen)


class Learner:
    """A stage that learns.

    Args:
        pipeline: What all stages have in common.
        number: Of the stage, from 0.
        folder: For its checkpoints; None for none.
        device: Where it computes.
    """

    def __init__(
        self, pipeline: Pipeline, number: int, folder: Path | None, device: str = "cpu"
    ) -> None:
        import torch

        config, task = pipeline.config, pipeline.task
        self._pipeline, self._folder, self.device = pipeline, folder, device
        self._order = Order(len(task.train), config.seed)
        _, bodies = pipeline.network()
        # Heads of both strategies, if there are two
        tables = [pipeline.table(epoch)[number] for epoch in (0, config.epochs - 1)]
        head = None
        if any(route.has_head for route in tables):
            hidden, _ = task.train.take(self._order.take(0, 2))
            with torch.no_grad(), torch.random.fork_rng(devices=[]):
                torch.manual_seed(derive_seed(config.seed, "head", number))
                for body in bodies[: number + 1]:
                    hidden = body.eval()(hidden)
                head = make_head(hidden, task.num_classes, config.head_layers).to(device)
        body = bodies[number].train().to(device)
        self._modules = {"body": body} | ({} if head is None else {"head": head})
        self.parameters = {
            f"{part}.{name}": one
            for part, module in self._modules.items()
            for name, one in module.named_parameters()
        }
        self._optimizer = _make_optimizer(config, list(self.parameters.values()))
        self.stage = Stage(
            number, tables[0], body, head, task.loss, config.micro_batches, self._optimizer
        )

    def begin_epoch(self, epoch: int) -> None:
        """Follow the strategy of an epoch."""
        self.stage.route = self._pipeline.table(epoch)[self.stage.number]

    def examples(self, epoch: int, batch: int, part: int) -> tuple[Tensor, Tensor]:
        """Return a micro-batch, the same in every stage."""
        import torch

        config, task = self._pipeline.config, self._pipeline.task
        size = config.batch // config.micro_batches
        begin = epoch * len(task.train) + batch * config.batch + part * size
        x_B, y_B = task.train.take(self._order.take(begin, size))
        rng = torch.Generator().manual_seed(derive_seed(config.seed, "augment", begin))
        return task.augment(x_B, rng).to(self.device), y_B.to(self.device)

    def step(self, epoch: int, batch: int) -> float:
        """Change the weights at the schedule's learning rate, and return the own mean loss.

        Raises:
            WorkFailed: That loss is no finite number.
        """
        config, num = self._pipeline.config, self._pipeline.num_batches
        share = (epoch * num + batch + 0.5) / (config.epochs * num)
        lr = config.lr * rise_and_fall(share, warmup=config.warmup, fall=config.schedule)
        for group in self._optimizer.param_groups:
            group["lr"] = lr
        loss = self.stage.step()
        if self.stage.route.has_loss and not math.isfinite(loss):
            raise WorkFailed("its loss is no finite number any more", "try a lower --lr")
        return loss

    def save(self, epochs: int) -> None:
        """Write a checkpoint after so many epochs."""
        if self._folder is not None:
            tensors = stored(self.parameters, self._optimizer)
            save_checkpoint(self._folder, epochs, tensors | self._buffers(), {"epochs": epochs})

    def load(self, epochs: int) -> None:
        """Put back the checkpoint after so many epochs."""
        if self._folder is not None:
            tensors, _ = load_checkpoint(self._folder, epochs)
            restore(self.parameters, self._optimizer, tensors)
            for name, one in self._buffers().items():
                one.copy_(tensors[name])

    def _buffers(self) -> dict[str, Any]:
        return {
            f"{BUFFER}/{part}.{name}": one
            for part, module in self._modules.items()
            for name, one in module.named_buffers()
        }


def _make_optimizer(config: TrainConfig, parameters: list[Any]) -> Optimizer:
    from mlscale.core.training import eager

    if config.optimizer == "adamw":
        return eager.AdamW(parameters, lr=config.lr, weight_decay=config.weight_decay)
    return eager.SGD(parameters, lr=config.lr, momentum=0.9, weight_decay=config.weight_decay)


def stage_folder(checkpoints: Path, number: int) -> Path:
    """Return where a stage's checkpoints are."""
    return checkpoints / f"stage-{number}"


def last_common(checkpoints: Path, num_stages: int, logged: int) -> int:
    """Return after how many epochs there is a checkpoint of every stage, at most those logged."""
    common = set(range(1, logged + 1))
    for number in range(num_stages):
        common &= set(checkpoint_steps(stage_folder(checkpoints, number)))
    return max(common, default=0)
