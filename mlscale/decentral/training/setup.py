"""What every process of a training works out from the configuration alone, all the same.

Shape letters: N replicas; B examples of a batch.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed, generator
from mlscale.core.tasks.base import Task
from mlscale.core.tasks.registry import make_task
from mlscale.core.training.schedules import fallen
from mlscale.decentral.algorithms.diloco import OUTER_LR, OUTER_MOMENTUM
from mlscale.decentral.algorithms.fits import check_fits, check_goes_on, check_optimizer_fits
from mlscale.decentral.algorithms.registry import find_algorithm, make_algorithm
from mlscale.decentral.graphs.mixing import check_connected
from mlscale.decentral.graphs.names import parse_name
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.graphs.topology import ADA, Topology, default_gamma, default_k0, stages
from mlscale.decentral.training.config import LrRule, TrainConfig
from mlscale.decentral.training.partition import (
    batch_indices,
    common_steps,
    dirichlet,
    iid,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    import torch
    from torch import Tensor

    from mlscale.decentral.exchange.mixer import Mixer
    from mlscale.decentral.graphs.mixing import Mixing
    from mlscale.decentral.training.trainer import Replicas, Trainer


@dataclass(frozen=True, slots=True, eq=False)
class Setup:
    """A training before its first step.

    Args:
        config: The settings.
        task: What is learned.
        parts: The examples of each replica.
        batch: Examples of a batch.
        steps_per_epoch: Steps of an epoch, the same for all replicas.
        topology: The graphs.
        warnings: What the user should know of them.
    """

    config: TrainConfig
    task: Task
    parts: Sequence[NDArray[np.int64]]
    batch: int
    steps_per_epoch: int
    topology: Topology
    warnings: tuple[str, ...]

    @property
    def round_at(self) -> Callable[[int], Mixing]:
        """The round of a step with the weights that the algorithm uses."""
        return self.topology.prepared(find_algorithm(self.config.algorithm).prepared)

    def lr(self, step: int) -> float:
        """Return the learning rate of a step, from 0: warmed up on a line, then as scheduled."""
        config, epoch = self.config, step / self.steps_per_epoch
        full = scaled_lr(config.lr, config.gpus, config.lr_scaling)
        if epoch < config.warmup_epochs:
            return config.lr + (full - config.lr) * epoch / config.warmup_epochs
        done = (epoch - config.warmup_epochs) / max(config.epochs - config.warmup_epochs, 1e-9)
        return full * fallen(done, config.schedule)

    def judged(self, epoch: int) -> list[int]:
        """Return the replicas whose own accuracy is measured after an epoch, from 0."""
        config = self.config
        if (epoch + 1) % config.judged_every_epochs and epoch + 1 < config.epochs:
            return []
        return evenly(config.gpus, config.judged)

    def trainer(self, replicas: Replicas, mixer: Mixer) -> Trainer:
        """Return what takes the steps of some replicas."""
        from mlscale.decentral.training.trainer import Trainer

        config = self.config
        algorithm = make_algorithm(
            config.algorithm,
            replicas.x.detach(),
            mixer,
            codec=config.codec,
            inner_steps=config.inner_steps,
            outer_lr=config.outer_lr,
            outer_momentum=config.outer_momentum,
        )
        optimizer = make_optimizer(config, replicas.parameters)
        return Trainer(replicas, algorithm, optimizer, config.max_grad_norm)

    def batches(self, rank: int, epoch: int) -> Batches:
        """Return the batches of a replica's epoch."""
        return Batches(self, rank, epoch)


class Batches:
    """The batches of one replica in one epoch."""

    def __init__(self, setup: Setup, rank: int, epoch: int) -> None:
        import torch

        seed = setup.config.seed
        self._task = setup.task
        self._index = batch_indices(setup.parts[rank], epoch, seed, rank, setup.batch)
        self._rng = torch.Generator()
        self._rng.manual_seed(derive_seed(seed, "augment", rank, epoch))

    def take(self, step: int) -> tuple[Tensor, Tensor]:
        """Return inputs and targets of a step of the epoch, to be taken in order."""
        x_B, y_B = self._task.train.take(self._index[step])
        return self._task.augment(x_B, self._rng), y_B


def make_setup(config: TrainConfig) -> Setup:
    """Return a training before its first step.

    Raises:
        UserError: The task, the graph or how they go together is wrong.
    """
    check_optimizer_fits(config.algorithm, config.optimizer)
    task = make_task(
        config.task, data_dir=config.data_dir, max_train=config.max_train, seed=config.seed
    )
    parts = split_examples(config, task)
    batch, steps = common_steps(parts, config.batch)
    topology = topology_of(config, steps)
    warnings = check_fits(config.algorithm, [graph for _, graph in topology.stages])
    warnings += _without_effect(config, config.epochs * steps)
    if config.on_failure == "continue":
        check_goes_on(config.algorithm)
    return Setup(config, task, parts, batch, steps, topology, tuple(warnings))


def _without_effect(config: TrainConfig, num_steps: int) -> list[str]:
    """Return a warning for each setting that changes nothing."""
    warnings = []
    kind = find_algorithm(config.algorithm)
    period = kind.period_steps
    if period > 1 and config.inner_steps:
        period = config.inner_steps
    if period > num_steps:
        warnings.append(
            f"{config.algorithm} first exchanges after {period} steps, and there are {num_steps}: "
            "replicas train alone; a smaller --batch gives more steps"
        )
    if config.inner_steps and not kind.takes_means:
        warnings.append(f"{config.algorithm} takes no means of all: inner_steps changes nothing")
    outer = config.outer_lr, config.outer_momentum
    if config.algorithm != "diloco" and outer != (OUTER_LR, OUTER_MOMENTUM):
        warnings.append(f"{config.algorithm} has no outer steps: their settings change nothing")
    if config.algorithm == "sgp" and (config.form, config.weights) != ("plain", "default"):
        warnings.append("sgp splits values evenly: --form and --weights change nothing")
    return warnings


def scaled_lr(base_lr: float, num_replicas: int, rule: LrRule) -> float:
    """Return the learning rate for a number of replicas, that of one being given.

    Source: the linear rule and its warm-up are of Goyal et al. 2017 (arXiv 1706.02677, sections
    2.1 and 2.2); the square root keeps the variance of a step (Krizhevsky 2014, arXiv 1404.5997).
    """
    return base_lr * {"none": 1.0, "sqrt": math.sqrt(num_replicas), "linear": num_replicas}[rule]


def topology_of(config: TrainConfig, steps_per_epoch: int = 1) -> Topology:
    """Return the graphs of a training.

    Raises:
        UserError: There is no such graph, or some ranks' values never reach others.
    """
    num_ranks, num_epochs = config.gpus, config.epochs
    named: Sequence[tuple[int, str]] = [(0, config.graph)]
    if config.graph == ADA:
        k0 = default_k0(num_ranks) if config.k0 is None else config.k0
        gamma = default_gamma(k0, num_epochs) if config.gamma is None else config.gamma
        named = stages(num_epochs, num_ranks, k0, gamma)
    else:
        parse_name(config.graph, more=(ADA,))
        if config.k0 is not None or config.gamma is not None:
            raise UserError(f"{config.graph} does not shrink", "k0 and gamma are for --graph ada")
    seed = derive_seed(config.seed, "graph")
    graphs = [
        (epoch, make_graph(name, num_ranks, weights=config.weights, form=config.form, seed=seed))
        for epoch, name in named
    ]
    for _, graph in graphs:
        check_connected(graph)
    return Topology(graphs, steps_per_epoch)


def split_examples(config: TrainConfig, task: Task) -> list[NDArray[np.int64]]:
    """Return which training examples each replica has.

    Raises:
        UserError: There are too few, or no labels to skew them by.
    """
    rng = generator(config.seed, "split")
    if config.split == "iid":
        return iid(len(task.train), config.gpus, rng)
    if task.train.labels is None:
        raise UserError(f"the examples of {task.name} have no labels", "use --split iid")
    return dirichlet(task.train.labels, config.gpus, config.alpha, rng)


def make_optimizer(config: TrainConfig, parameters: Sequence[Tensor]) -> torch.optim.Optimizer:
    """Return the optimizer of some replicas; plain SGD where the algorithm has a momentum."""
    from mlscale.core.training import eager

    common: dict[str, Any] = {"lr": config.lr, "weight_decay": config.weight_decay}
    if config.optimizer == "sgd":
        has_own = find_algorithm(config.algorithm).own_momentum
        momentum = 0.0 if has_own else config.momentum
        return eager.SGD(parameters, momentum=momentum, **common)
    kind = eager.Adam if config.optimizer == "adam" else eager.AdamW
    return kind(parameters, **common)


def evenly(num_replicas: int, most: int) -> list[int]:
    """Return at most so many replicas, spread evenly from rank 0 on; all where they are fewer."""
    count = min(num_replicas, most)
    return [k * num_replicas // count for k in range(count)]


def stacked(batches: Sequence[Batches], step: int) -> tuple[Tensor, Tensor]:
    """Return the batches of all replicas in one step, (N, B, ...) each."""
    import torch

    inputs, targets = zip(*(one.take(step) for one in batches), strict=True)
    return torch.stack(inputs), torch.stack(targets)
