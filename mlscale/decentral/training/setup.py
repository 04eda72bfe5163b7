"""The task, data partition and topology, which every process derives from the configuration."""

from __future__ import annotations

import functools
import itertools
import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed, make_rng
from mlscale.core.training.schedules import compute_decay_factor
from mlscale.core.user_code.trust import is_class_reference
from mlscale.decentral.algorithms.compatibility import (
    check_fault_tolerant,
    check_schedule_compatible,
)
from mlscale.decentral.algorithms.registry import (
    find_algorithm,
    get_mixing_transform,
    list_algorithm_options,
)
from mlscale.decentral.graphs.function_schedule import FunctionSchedule
from mlscale.decentral.graphs.mixing import MixingMatrix, check_connected
from mlscale.decentral.graphs.names import is_graph_function, parse_graph_name
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.graphs.topology import (
    ADA_GRAPH_NAME,
    TopologySchedule,
    build_ada_schedule,
    build_idle_schedule,
    get_default_ada_gamma,
    get_default_ada_k0,
)
from mlscale.decentral.training.config import DEFAULT_ALPHA, LrScalingRule, TrainConfig
from mlscale.decentral.training.graph_function import build_function_schedule
from mlscale.decentral.training.partition import (
    compute_batch_size_and_steps,
    compute_largest_class_fraction,
    make_batch_indices,
    partition_dirichlet,
    partition_iid,
)
from mlscale.decentral.training.records import is_task_metric
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.batch import Batch
from mlscale.supervised.tasks.loader import BatchLoader, BatchRequest
from mlscale.supervised.tasks.registry import apply_task_lr, load_task

STEP_SCHEDULE_EPOCHS = 90
STEP_SCHEDULE_MILESTONES = (30, 60, 80)


@dataclass(frozen=True, slots=True, eq=False)
class TrainingSetup:
    """Everything that decentralized training needs before its first step.

    Attributes:
        parts: Each replica's example indices.
        batch_size: The batch size per replica.
        steps_per_epoch: Steps per epoch, equal on all replicas.
        topology: The schedule of communication graphs.
        warnings: Warnings about the configuration.
        load_s: The time that loading the task took.
    """

    config: TrainConfig
    task: TrainingTask
    parts: Sequence[NDArray[np.int64]]
    batch_size: int
    steps_per_epoch: int
    topology: TopologySchedule | FunctionSchedule
    warnings: tuple[str, ...]
    load_s: float = 0.0

    @property
    def get_mixing(self) -> Callable[[int], MixingMatrix]:
        """A function from the step to its mixing matrix, with the algorithm's weights."""
        return self.topology.prepare_mixing(
            get_mixing_transform(find_algorithm(self.config.algorithm))
        )

    @property
    def period_steps(self) -> int:
        """The number of steps between communications."""
        return _get_period_steps(self.config)

    @property
    def score_key(self) -> str:
        """The metric on which replicas are evaluated: accuracy, or the test loss without it."""
        return "accuracy" if self.task.has_accuracy else "test_loss"

    @property
    def has_identical_replicas(self) -> bool:
        """Whether all replicas have the same parameters after every step."""
        return self.config.gpus == 1 or self.config.algorithm == "allreduce"

    @property
    def mean_model_equals_replicas(self) -> bool:
        """Whether evaluating the mean model makes it redundant to evaluate the replicas.

        This excludes built-in models with batch norm, whose statistics are recomputed.
        """
        if self.config.elastic:  # Epochs end with an outer step.
            return True
        return self.has_identical_replicas and (self.task.is_custom or self.task.vmap_safe)

    def describe_algorithm(self) -> dict[str, Any]:
        """Return the protocol entries with which reports need not import a custom algorithm."""
        name = self.config.algorithm
        custom = {"uses_graph": find_algorithm(name).uses_graph} if is_class_reference(name) else {}
        return {"algorithm": name, **custom}

    def get_lr(self, step: float) -> float:
        """Return the learning rate of a zero-based step: linear warmup, then the schedule.

        As in Goyal et al. 2017, a global batch that is k times the reference batch has a peak rate
        of k * lr under the linear rule, and the warmup rises from lr to that peak. Without scaling,
        such a warmup would be flat, so by default it starts from 0 instead.
        """
        config = self.config
        epoch = step / self.steps_per_epoch
        reference_batch_size = config.lr_batch_size or self.batch_size
        k = config.gpus * self.batch_size / reference_batch_size
        peak_lr = scale_lr(config.lr, k, config.lr_scaling)
        warmup = config.warmup_epochs
        if config.lr_batch_size and k <= 1:  # only batches above a given reference have a warmup
            warmup = 0.0
        if epoch < warmup:
            if peak_lr == config.lr and config.warmup_from_zero:
                return peak_lr * min(1.0, (step + 1) / (warmup * self.steps_per_epoch))
            return config.lr + (peak_lr - config.lr) * epoch / warmup
        if config.schedule == "step":
            # The milestones are epochs of a 90-epoch run, and are scaled to the length of this one.
            position = epoch * STEP_SCHEDULE_EPOCHS / config.epochs
            num_decays = sum(position >= milestone for milestone in STEP_SCHEDULE_MILESTONES)
            return peak_lr * 0.1**num_decays
        progress = (epoch - warmup) / max(config.epochs - warmup, 1e-9)
        return peak_lr * compute_decay_factor(progress, config.schedule)

    def get_evaluated_ranks(self, epoch: int) -> list[int]:
        """Return the ranks that are evaluated individually after a zero-based epoch."""
        config = self.config
        if (epoch + 1) % config.eval_every_epochs and epoch + 1 < config.epochs:
            return []
        return select_evenly_spaced_ranks(config.gpus, config.max_evaluated_replicas)

    def iter_batch_requests(self, rank: int, first_step: int = 0) -> Iterator[BatchRequest]:
        """Yield a replica's batch requests from a global step until the end of training."""
        seed = self.config.seed
        num_steps = self.steps_per_epoch
        for epoch in range(first_step // num_steps, self.config.epochs):
            parts = self.parts
            if self.config.reshuffle and self.config.split == "iid":
                parts = _partition_epoch(len(self.task.train), len(parts), seed, epoch)
            indices = make_batch_indices(parts[rank], epoch, seed, rank, self.batch_size)
            epoch_seed = derive_seed(seed, "transforms", rank, epoch)
            for step in range(max(0, first_step - epoch * num_steps), num_steps):
                yield BatchRequest(indices[step], epoch_seed + step)

    def load_batches(
        self,
        loader: BatchLoader,
        ranks: Sequence[int],
        first_step: int = 0,
        rngs: Sequence[torch.Generator] = (),
    ) -> Iterator[list[Batch]]:
        """Yield the batches of the given replicas for each step.

        Given a generator for each replica, a step's batches are augmented when it is requested.
        """
        steps = zip(*(self.iter_batch_requests(rank, first_step) for rank in ranks), strict=True)
        requests = itertools.chain.from_iterable(steps)
        if self.task.is_custom:
            for step in map(list, zip(*[loader.iterate(requests)] * len(ranks), strict=True)):
                yield list(map(self.task.augment_batch, step, rngs)) if rngs else step
            return
        # Built-in examples all have the same shape, so one batch serves all replicas.
        if self.task.has_random_transforms:  # which need each replica's seed
            batches = loader.iterate(requests, num_joined=len(ranks))
        else:
            batches = loader.iterate(
                BatchRequest(np.concatenate([item.indices for item in step])) for step in steps
            )
        for loaded in batches:
            batch = self.task.augment_batch(loaded, *rngs) if rngs else loaded
            pairs = zip(
                batch.inputs.split(self.batch_size),
                batch.targets.split(self.batch_size),
                strict=True,
            )
            yield [Batch(*pair, self.batch_size, batch.num_targets // len(ranks)) for pair in pairs]


def build_training_setup(config: TrainConfig, task: TrainingTask | None = None) -> TrainingSetup:
    """Load the task, partition its data, and build and validate the topology.

    Args:
        config: The configuration. The setup's copy has the learning rate of the task's optimizer.
        task: The configuration's task, if it has already been loaded.

    Raises:
        UserError: The task or topology is invalid, or incompatible with the algorithm.
    """
    start_s = time.monotonic()
    task = task or load_task(config)
    load_s = time.monotonic() - start_s
    config = apply_task_lr(config, task)
    for name in task.metrics:
        if name != "accuracy" and not is_task_metric(name):
            raise UserError(
                f"the name of Task.metrics[{name!r}] is reserved for a metric of mlscale decentral",
                f"rename it, e.g. to 'test_{name}'",
            )
    parts = partition_examples(config, task)
    batch, steps = compute_batch_size_and_steps(parts, config.batch_size)
    topology, warnings = build_checked_schedule(config, steps)
    warnings += _warn_about_unused_options(config, config.epochs * steps)
    if config.on_failure == "continue":
        check_fault_tolerant(config.algorithm)
    return TrainingSetup(config, task, parts, batch, steps, topology, tuple(warnings), load_s)


@functools.lru_cache(maxsize=1)  # simulated replicas share it
def _partition_epoch(
    num_examples: int, num_ranks: int, seed: int, epoch: int
) -> list[NDArray[np.int64]]:
    return partition_iid(num_examples, num_ranks, make_rng(seed, "split", epoch))


def _get_period_steps(config: TrainConfig) -> int:
    period = find_algorithm(config.algorithm).period_steps
    return config.inner_steps if period > 1 and config.inner_steps else period


def _warn_about_unused_options(config: TrainConfig, num_steps: int) -> list[str]:
    """Return a warning for each option that has no effect."""
    warnings = []
    options = list_algorithm_options(find_algorithm(config.algorithm))
    period = _get_period_steps(config)
    has_fixed_period = not (
        config.elastic or config.round_seconds or is_class_reference(config.algorithm)
    )
    if period > num_steps and has_fixed_period:
        warnings.append(
            f"{config.algorithm} first synchronizes after {period} steps, but training has only "
            f"{num_steps}: replicas never communicate; a smaller --batch-size gives more steps"
        )
    warnings += [
        f"{name} has no effect: {config.algorithm} does not take this option"
        for name in config.algorithm_options
        if name not in options
    ]
    has_momentum = config.momentum and not find_algorithm(config.algorithm).has_builtin_momentum
    if config.nesterov and not (config.optimizer == "sgd" and has_momentum):
        warnings.append("nesterov has no effect: the optimizer is not SGD with momentum")
    if config.reshuffle and config.split != "iid":
        warnings.append(f"reshuffle has no effect with --split {config.split}")
    if config.split == "iid" and (config.alpha, config.alpha_convention) != (
        DEFAULT_ALPHA,
        "total",
    ):
        warnings.append("--alpha and --alpha-convention have no effect without --split dirichlet")
    if config.algorithm == "sgp" and (config.form, config.weights) != ("plain", "default"):
        warnings.append("--form and --weights have no effect: sgp uses uniform push-sum weights")
    return warnings


def scale_lr(base_lr: float, growth: float, rule: LrScalingRule) -> float:
    """Scale a learning rate for a global batch size that is `growth` times as large.

    Source: Goyal et al. 2017 (arXiv 1706.02677, sections 2.1 and 2.2) for the linear rule and its
    warmup. The square-root rule preserves the update variance (Krizhevsky 2014, arXiv 1404.5997).
    """
    return base_lr * {"none": 1.0, "sqrt": math.sqrt(growth), "linear": growth}[rule]


def build_checked_schedule(
    config: TrainConfig, steps_per_epoch: int
) -> tuple[TopologySchedule | FunctionSchedule, list[str]]:
    """Build the schedule of any topology, and check it against the algorithm.

    Returns:
        The schedule, and warnings.

    Raises:
        UserError: The topology is invalid, or the algorithm does not support it.
    """
    if not is_graph_function(config.graph):
        schedule = build_topology_schedule(config, steps_per_epoch)
        graphs = [graph for _, graph in schedule.stages]
        return schedule, check_schedule_compatible(config.algorithm, graphs)
    _reject_ada_options(config)
    if not find_algorithm(config.algorithm).uses_graph:
        warning = f"--graph has no effect: {config.algorithm} averages across all replicas"
        return build_idle_schedule(config.graph, config.gpus), [warning]
    function_schedule = build_function_schedule(config, steps_per_epoch)
    if function_schedule.dispersion_interval and config.on_failure == "continue":
        raise UserError(
            f"--on-failure continue does not support {config.graph}, whose dispersion needs all "
            "replicas",
            "use --on-failure stop, or remove the function's dispersion parameter",
        )
    function_schedule.precheck()
    return function_schedule, list(function_schedule.warnings)


def build_topology_schedule(config: TrainConfig, steps_per_epoch: int = 1) -> TopologySchedule:
    """Build the schedule of a built-in topology or a file. This never runs the user's code.

    Raises:
        UserError: The topology is unknown, is a function, or is not strongly connected.
    """
    num_ranks = config.gpus
    num_epochs = config.epochs
    graph_names: Sequence[tuple[int, str]] = [(0, config.graph)]
    if config.graph == ADA_GRAPH_NAME:
        k0 = get_default_ada_k0(num_ranks) if config.k0 is None else config.k0
        gamma = get_default_ada_gamma(k0, num_epochs) if config.gamma is None else config.gamma
        graph_names = build_ada_schedule(num_epochs, num_ranks, k0, gamma)
    else:
        parse_graph_name(config.graph, extra_names=(ADA_GRAPH_NAME,))
        _reject_ada_options(config)
    seed = derive_seed(config.seed, "graph")
    graphs = [
        (epoch, make_graph(name, num_ranks, weights=config.weights, form=config.form, seed=seed))
        for epoch, name in graph_names
    ]
    for _, graph in graphs:
        check_connected(graph)
    return TopologySchedule(graphs, steps_per_epoch)


def _reject_ada_options(config: TrainConfig) -> None:
    if config.k0 is not None or config.gamma is not None:
        raise UserError(
            f"k0 and gamma do not apply to --graph {config.graph}",
            "use --graph ada, or remove k0 and gamma",
        )


def partition_examples(config: TrainConfig, task: TrainingTask) -> list[NDArray[np.int64]]:
    """Partition the training examples across the replicas.

    Raises:
        UserError: There are too few examples, or a Dirichlet split has no labels.
    """
    rng = make_rng(config.seed, "split")
    if config.split == "iid":
        return partition_iid(len(task.train), config.gpus, rng)
    if task.train.labels is None:
        raise UserError(
            f"--split dirichlet needs class labels, but {task.name} has none", "use --split iid"
        )
    return partition_dirichlet(
        task.train.labels, config.gpus, config.alpha, rng, convention=config.alpha_convention
    )


def describe_label_skew(task: TrainingTask, configs: Sequence[TrainConfig]) -> dict[str, Any]:
    """Return the protocol entries of a Dirichlet split, or none for an IID split.

    Args:
        task: The task whose training examples are partitioned.
        configs: One training run per world size, with the same split options and the seed that
            the task was loaded with, because `--max-train-samples` selects its examples by seed.
    """
    first = configs[0]
    if first.split == "iid" or (labels := task.train.labels) is None:
        return {}
    means = {
        str(config.gpus): statistics.fmean(
            compute_largest_class_fraction(labels[part])
            for part in partition_examples(config, task)
        )
        for config in configs
    }
    by_size = ", ".join(f"{mean:.0%} of its data at n = {n}" for n, mean in means.items())
    meaning = "times the class frequency" if first.alpha_convention == "total" else "per class"
    return {
        "alpha": first.alpha,
        "alpha_convention": first.alpha_convention,
        "largest_class_fraction": means,
        "label_skew": (
            f"Dirichlet with alpha {first.alpha:g} {meaning}; a replica's largest class averages "
            f"{by_size} (seed {first.seed}; whole training set: "
            f"{compute_largest_class_fraction(labels):.0%})"
        ),
    }


def select_evenly_spaced_ranks(num_replicas: int, max_count: int) -> list[int]:
    """Select at most `max_count` evenly spaced ranks, starting at rank 0."""
    count = min(num_replicas, max_count)
    return [k * num_replicas // count for k in range(count)]
