"""The task, split points and network that all pipeline stages share."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.core.distributed.tensor_specs import (
    TensorSpecs,
    sort_by_name,
)
from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed, seed_global_rngs
from mlscale.core.tasks.loader import BatchRequest
from mlscale.core.tasks.registry import apply_task_lr, load_task
from mlscale.core.training.sampler import EpochSampler
from mlscale.interlock.local_loss import get_default_local_loss_weight
from mlscale.interlock.partition import (
    build_stage_head,
    choose_split_points,
    get_sequential_layers,
    resolve_tied_weights,
    split_into_stages,
)
from mlscale.interlock.routing import compute_gradient_routes

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from torch import nn

    from mlscale.core.tasks.base import TrainingTask
    from mlscale.interlock.config import TrainConfig
    from mlscale.interlock.partition import TiedWeight
    from mlscale.interlock.routing import GradientRoute

NUM_INSPECTED_EXAMPLES = 2
"""Size of the batch on which a model's layers are verified and its heads are sized."""


class PartitionedNetwork(NamedTuple):
    """An initialized model on the CPU, and its pipeline stages.

    Attributes:
        model: The complete model.
        layers: Its sequential layers.
        bodies: Each stage's slice of the layers. They share the model's parameters.
        ties: The weights that several stages share.
        notes: Remarks on tied weights for the user.
    """

    model: nn.Module
    layers: list[nn.Module]
    bodies: list[nn.Module]
    ties: list[TiedWeight]
    notes: list[str]

    def describe(self) -> TensorSpecs:
        """Return each parameter's shape and stages, which must be equal in all processes.

        Weights are copied by name. Their order matters only if stages share some, because each
        process initializes its own copy.
        """
        uses: dict[int, list[str]] = {}
        for number, body in enumerate(self.bodies, start=1):
            for key, param in sort_by_name(body.named_parameters()):
                uses.setdefault(id(param), []).append(f"{key} of stage {number}")
        specs = [
            [name, f"{' and '.join(uses[id(param)])}, with shape {tuple(param.shape)}"]
            for name, param in self.model.named_parameters()
            if id(param) in uses
        ]
        return specs if self.ties else sorted(specs)


class PipelineSetup(NamedTuple):
    """The configuration, task and split points that all pipeline stages share.

    Attributes:
        split_points: For each stage but the last, the number of layers up to its end.
        num_layers: The number of sequential layers in the model.
    """

    config: TrainConfig
    task: TrainingTask
    split_points: tuple[int, ...]
    num_layers: int

    @property
    def num_batches(self) -> int:
        """The number of batches per epoch. An incomplete last batch is dropped."""
        return len(self.task.train) // self.config.batch

    @property
    def num_steps(self) -> int:
        """The number of optimizer steps in all epochs."""
        return self.config.epochs * self.num_batches

    @property
    def layer_ranges(self) -> list[range]:
        """The indices of each stage's layers."""
        ends = (0, *self.split_points, self.num_layers)
        return list(itertools.starmap(range, itertools.pairwise(ends)))

    def get_routes(self, epoch: int) -> tuple[GradientRoute, ...]:
        """Return each stage's gradient route for the strategy of an epoch."""
        return compute_gradient_routes(self.config.stages, self.config.get_reach(epoch))

    def iter_requests(self, start_step: int = 0) -> Iterator[BatchRequest]:
        """Yield the request for each micro-batch from a step on. Its seed also augments it."""
        config, num_examples = self.config, len(self.task.train)
        order, size = EpochSampler(num_examples, config.seed), config.batch // config.micro_batches
        for step in range(start_step, self.num_steps):
            epoch, batch = divmod(step, self.num_batches)
            start = epoch * num_examples + batch * config.batch
            for offset in range(start, start + config.batch, size):
                seed = derive_seed(config.seed, "augment", offset)
                yield BatchRequest(order.take(offset, size), seed)

    def build_network(self) -> PartitionedNetwork:
        """Build the initialized model, and split it into stages.

        Raises:
            UserError: The model's tied weights cannot be handled as requested.
        """
        config = self.config
        model, layers = _build_layers(self.task, config.seed)
        bodies = split_into_stages(layers, self.split_points)
        ties, notes = resolve_tied_weights(
            model, bodies, config.tied_embeddings, is_end_to_end=config.reaches == {config.stages}
        )
        return PartitionedNetwork(model, layers, bodies, ties, notes)

    def build_head(self, network: PartitionedNetwork, stage_index: int) -> nn.Module | None:
        """Build a stage's auxiliary head on the CPU, or return None if no epoch uses one.

        Raises:
            UserError: No head can be built for the stage's output, or `Task.head` is invalid.
        """
        config = self.config
        epochs = (0, config.epochs - 1)
        if not any(self.get_routes(epoch)[stage_index].has_head for epoch in epochs):
            return None
        example = load_example_inputs(self.task)
        with seed_global_rngs(derive_seed(config.seed, "head", stage_index)):
            return build_stage_head(
                network.model,
                network.bodies,
                stage_index,
                example,
                num_layers=config.head_layers,
                head=self.task.head,
            )


def build_pipeline_setup(
    config: TrainConfig, split_points: Sequence[int] = (), task: TrainingTask | None = None
) -> PipelineSetup:
    """Load the task and choose the split points of the pipeline.

    Args:
        config: The training configuration.
        split_points: Split points of an earlier process. They are reused because balancing by time
            is not deterministic.
        task: The configuration's task, if it is already loaded.

    Raises:
        UserError: The task is invalid, or its model cannot be split as requested.
    """
    task = task or load_task(config)
    config = apply_task_lr(config, task)
    if len(task.train) < config.batch:
        raise UserError(
            f"{task.name} has {len(task.train)} training examples, fewer than the batch size",
            f"use --batch-size {len(task.train)} or smaller",
        )
    if not task.has_output_loss:
        raise UserError(
            f"cannot train {task.name} in a pipeline: its loss cannot be computed from the "
            "model's logits only",
            "pass Task(loss=...) with a function of the logits and the targets",
        )
    if config.local_loss_weight is None:
        weight = choose_local_loss_weight(task) if config.supports_local_loss else 0.0
        config = replace(config, local_loss_weight=weight)
    _, layers = _build_layers(task, config.seed)
    split_points = split_points or config.cut
    size = NUM_INSPECTED_EXAMPLES if split_points else config.batch // config.micro_batches
    example = load_example_inputs(task, size)
    chosen_points = choose_split_points(
        layers, config.stages, example, split_points, config.balance
    )
    return PipelineSetup(config, task, chosen_points, len(layers))


def choose_local_loss_weight(task: TrainingTask) -> float:
    """Return the default local loss weight for a task."""
    batch = task.get_batch(np.arange(min(NUM_INSPECTED_EXAMPLES, len(task.train))))
    return get_default_local_loss_weight(batch.inputs, batch.targets)


def load_example_inputs(task: TrainingTask, size: int = NUM_INSPECTED_EXAMPLES) -> Any:
    """Load the inputs of the first training examples, on the CPU."""
    return task.get_batch(np.arange(min(size, len(task.train)))).inputs


def _build_layers(task: TrainingTask, seed: int) -> tuple[nn.Module, list[nn.Module]]:
    model = task.make_model(seed)
    return model, get_sequential_layers(model, load_example_inputs(task), task.layers)
