"""The data, learning rate schedule and checkpoints of a pipeline stage, for all engines."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from mlscale.core.checkpoints import load_checkpoint, save_checkpoint
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.seeding import derive_seed
from mlscale.core.tasks.registry import make_task
from mlscale.core.training.optimizers import collect_training_state, load_training_state
from mlscale.core.training.sampler import EpochSampler
from mlscale.core.training.schedules import compute_warmup_decay_factor
from mlscale.interlock.config import parse_strategy_reach
from mlscale.interlock.partition import (
    build_auxiliary_head,
    choose_split_points,
    get_sequential_layers,
    split_into_stages,
)
from mlscale.interlock.routing import compute_gradient_routes
from mlscale.interlock.stage import PipelineStage

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from mlscale.core.tasks.base import Task
    from mlscale.interlock.config import TrainConfig
    from mlscale.interlock.routing import GradientRoute

BUFFER_KEY_PREFIX = "buffer"
STAGE_DIR_PREFIX = "stage-"


class PipelineSetup(NamedTuple):
    """The configuration, task and split points that all pipeline stages share.

    Attributes:
        split_points: For each stage but the last, the number of layers up to its end.
    """

    config: TrainConfig
    task: Task
    split_points: tuple[int, ...]

    @property
    def num_batches(self) -> int:
        """The number of batches per epoch. An incomplete last batch is dropped."""
        return len(self.task.train) // self.config.batch

    def get_routes(self, epoch: int) -> tuple[GradientRoute, ...]:
        """Return each stage's gradient route for the strategy of an epoch."""
        config = self.config
        is_finishing = config.finish is not None and epoch >= config.finish_at * config.epochs
        strategy = config.finish if is_finishing and config.finish else config.strategy
        return compute_gradient_routes(config.stages, parse_strategy_reach(strategy, config.stages))

    def build_network(self) -> tuple[nn.Module, list[nn.Module]]:
        """Build the initialized network, and return it with each stage's slice of it."""
        model = self.task.make_model(self.config.seed)
        return model, split_into_stages(get_sequential_layers(model), self.split_points)


def build_pipeline_setup(config: TrainConfig, split_points: Sequence[int] = ()) -> PipelineSetup:
    """Load the task and choose the split points of the pipeline.

    Args:
        config: The training configuration.
        split_points: Split points of an earlier process. They are reused because balancing by time
            is not
            deterministic.

    Raises:
        UserError: The data is unavailable, or the network cannot be split as requested.
    """
    task = make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )
    if len(task.train) < config.batch:
        raise UserError(
            f"{config.task} has {len(task.train)} training examples, fewer than the batch size",
            f"use --batch-size {len(task.train)} or smaller",
        )
    layers = get_sequential_layers(task.make_model(config.seed))
    example, _ = task.train.take(np.arange(config.batch // config.micro_batches))
    chosen_points = choose_split_points(
        layers, config.stages, example, split_points or config.cut, config.balance
    )
    return PipelineSetup(config, task, chosen_points)


class StageTrainer:
    """Owns one pipeline stage with its optimizer, data order and checkpoints.

    Args:
        pipeline: The task and the split points.
        stage_index: The zero-based stage index.
        checkpoint_dir: The stage's checkpoint directory, or None to disable checkpoints.
        device: The compute device.
    """

    def __init__(
        self,
        pipeline: PipelineSetup,
        stage_index: int,
        checkpoint_dir: Path | None,
        device: str = "cpu",
    ) -> None:
        config, task = pipeline.config, pipeline.task
        self._pipeline, self._checkpoint_dir, self.device = pipeline, checkpoint_dir, device
        self._order = EpochSampler(len(task.train), config.seed)
        _, bodies = pipeline.build_network()
        # With --finish, the stage needs an auxiliary head if either strategy uses one.
        stage_routes = [pipeline.get_routes(epoch)[stage_index] for epoch in (0, config.epochs - 1)]
        head = None
        if any(route.has_head for route in stage_routes):
            hidden, _ = task.train.take(self._order.take(0, 2))
            with torch.no_grad(), torch.random.fork_rng(devices=[]):
                torch.manual_seed(derive_seed(config.seed, "head", stage_index))
                for body in bodies[: stage_index + 1]:
                    hidden = body.eval()(hidden)
                head = build_auxiliary_head(hidden, task.num_classes, config.head_layers).to(device)
        body = bodies[stage_index].train().to(device)
        self._modules = {"body": body} | ({} if head is None else {"head": head})
        self.parameters = {
            f"{prefix}.{name}": param
            for prefix, module in self._modules.items()
            for name, param in module.named_parameters()
        }
        self._optimizer = _make_optimizer(config, list(self.parameters.values()))
        self.stage = PipelineStage(
            stage_index,
            stage_routes[0],
            body,
            head,
            task.loss,
            config.micro_batches,
            self._optimizer,
        )

    def begin_epoch(self, epoch: int) -> None:
        """Switch the stage to the gradient route of an epoch."""
        self.stage.route = self._pipeline.get_routes(epoch)[self.stage.number]

    def get_micro_batch(self, epoch: int, batch: int, micro_batch: int) -> tuple[Tensor, Tensor]:
        """Return the inputs and targets of a micro-batch, which are identical on all stages."""
        config, task = self._pipeline.config, self._pipeline.task
        size = config.batch // config.micro_batches
        offset = epoch * len(task.train) + batch * config.batch + micro_batch * size
        x_B, y_B = task.train.take(self._order.take(offset, size))
        rng = torch.Generator().manual_seed(derive_seed(config.seed, "augment", offset))
        return task.augment(x_B, rng).to(self.device), y_B.to(self.device)

    def step(self, epoch: int, batch: int) -> float:
        """Take an optimizer step at the scheduled learning rate, and return the stage's mean loss.

        Raises:
            WorkFailed: The loss is NaN or infinite.
        """
        config, num_batches = self._pipeline.config, self._pipeline.num_batches
        progress = (epoch * num_batches + batch + 0.5) / (config.epochs * num_batches)
        lr = config.lr * compute_warmup_decay_factor(
            progress, warmup=config.warmup, decay=config.schedule
        )
        for group in self._optimizer.param_groups:
            group["lr"] = lr
        loss = self.stage.step()
        if self.stage.route.has_loss and not math.isfinite(loss):
            raise WorkFailed("training diverged: the loss is NaN or infinite", "try a lower --lr")
        return loss

    def save_checkpoint(self, epochs: int) -> None:
        """Save the stage's checkpoint after the given number of epochs."""
        if self._checkpoint_dir is not None:
            tensors = collect_training_state(self.parameters, self._optimizer)
            save_checkpoint(
                self._checkpoint_dir, epochs, tensors | self._named_buffers(), {"epochs": epochs}
            )

    def load_checkpoint(self, epochs: int) -> None:
        """Load the stage's checkpoint after the given number of epochs."""
        if self._checkpoint_dir is not None:
            tensors, _ = load_checkpoint(self._checkpoint_dir, epochs)
            load_training_state(self.parameters, self._optimizer, tensors)
            for name, buffer in self._named_buffers().items():
                buffer.copy_(tensors[name])

    def _named_buffers(self) -> dict[str, Any]:
        return {
            f"{BUFFER_KEY_PREFIX}/{prefix}.{name}": buffer
            for prefix, module in self._modules.items()
            for name, buffer in module.named_buffers()
        }


def _make_optimizer(config: TrainConfig, parameters: list[Any]) -> Optimizer:
    """Build a stage's optimizer from `eager`, which starts faster by avoiding `torch._dynamo`."""
    from mlscale.core.training import eager

    if config.optimizer == "adamw":
        return eager.AdamW(parameters, lr=config.lr, weight_decay=config.weight_decay)
    return eager.SGD(parameters, lr=config.lr, momentum=0.9, weight_decay=config.weight_decay)


def get_stage_checkpoint_dir(checkpoints: Path, stage_index: int) -> Path:
    """Return the checkpoint directory of a pipeline stage."""
    return checkpoints / f"{STAGE_DIR_PREFIX}{stage_index}"
