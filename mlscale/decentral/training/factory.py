"""Construction of the trainer of one rank, or of all replicas of a simulation."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from pathlib import Path

from torch import nn

from mlscale.core.resources.allocator import return_freed_memory
from mlscale.core.seeding import derive_seed
from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.diloco import DiLoCo
from mlscale.decentral.algorithms.local_sgd import LocalSGD
from mlscale.decentral.algorithms.outer_sync import OuterSync
from mlscale.decentral.algorithms.registry import make_algorithm
from mlscale.decentral.exchange.learned_buffers import LearnedBuffers
from mlscale.decentral.exchange.mixer import GossipMixer
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.training.all_reduce import BucketedAllReduce, GlobalBatchAllReduce
from mlscale.decentral.training.initial_weights import load_initial_weights
from mlscale.decentral.training.optimizer import FlatOptimizer, ReplicaOptimizer, make_optimizer
from mlscale.decentral.training.replica import ModuleReplicas
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.decentral.training.stacked import StackedReplicas
from mlscale.decentral.training.trainer import Replicas, Trainer
from mlscale.supervised.distributed.gloo_threads import stop_gloo_from_preempting
from mlscale.supervised.tasks.batch import Batch


def build_rank_trainer(
    setup: TrainingSetup,
    rank: int,
    mixer: GossipMixer,
    device: str = "cpu",
    initial_checkpoints: Sequence[Path] = (),
) -> Trainer:
    """Build the trainer of a replica that has its own process. See `load_initial_weights`."""
    stop_gloo_from_preempting()
    config = setup.config
    task = setup.task
    model = task.make_model(config.seed, device)
    # In timed rounds, the step is the index of the batch, which any replica may process.
    seeds = [derive_seed(config.seed, "dropout", 0 if config.round_seconds else rank)]
    replica = ModuleReplicas(
        [model], seeds, task.compute_loss, config.dtype, split_batch=_make_splitter(setup)
    )
    load_initial_weights(replica, initial_checkpoints)
    if config.algorithm == "allreduce" and config.gpus > 1 and isinstance(mixer, ProcessMixer):
        algorithm = BucketedAllReduce(replica, mixer, is_uniform=not task.is_custom)
        if config.micro_batch_size:  # a gradient is complete only after the last micro-batch
            replica.members[0].on_gradient = None
        return _build_trainer(setup, replica, algorithm)
    return _build_trainer(setup, replica, _make_algorithm(setup, replica, mixer))


def build_simulated_trainer(
    setup: TrainingSetup,
    mixer: GossipMixer,
    device: str = "cpu",
    initial_checkpoints: Sequence[Path] = (),
) -> Trainer:
    """Build the trainer of all replicas of a simulation. See `load_initial_weights`."""
    config = setup.config
    task = setup.task
    replicas: Replicas
    if task.is_custom or config.micro_batch_size or config.dtype != "float32":
        seeds = [derive_seed(config.seed, "dropout", rank) for rank in range(config.gpus)]
        models = _build_models(setup, device)
        replicas = ModuleReplicas(
            models,
            seeds,
            task.compute_loss,
            config.dtype,
            stacked=True,
            split_batch=_make_splitter(setup),
        )
    else:
        replicas = StackedReplicas(
            task.make_model(config.seed), config.gpus, task.loss, device, vmap_safe=task.vmap_safe
        )
    load_initial_weights(replicas, initial_checkpoints)
    return _build_trainer(setup, replicas, _make_algorithm(setup, replicas, mixer))


def _make_splitter(setup: TrainingSetup) -> Callable[[Batch], list[Batch]] | None:
    size = setup.config.micro_batch_size
    return functools.partial(setup.task.split_batch, size=size) if size else None


def _build_models(setup: TrainingSetup, device: str) -> list[nn.Module]:
    """Build one model per replica. They share the memory of their frozen parameters."""
    models: list[nn.Module] = []
    for _ in range(setup.config.gpus):
        models.append(setup.task.make_model(setup.config.seed, device))
        for first, param in zip(models[0].parameters(), models[-1].parameters(), strict=True):
            if not param.requires_grad and param is not first:
                param.data = first.data
    return models


def _make_algorithm(setup: TrainingSetup, replicas: Replicas, mixer: GossipMixer) -> Algorithm:
    config = setup.config
    if config.algorithm == "allreduce":
        return GlobalBatchAllReduce(replicas.x.detach(), mixer)
    return make_algorithm(
        config.algorithm,
        replicas.x.detach(),
        mixer,
        sync=config.sync_options,
        **config.algorithm_options,
    )


def _build_optimizers(setup: TrainingSetup, replicas: Replicas) -> list[ReplicaOptimizer]:
    config = setup.config
    if isinstance(replicas, StackedReplicas) and replicas.x.is_cuda and config.decay_batch_norm:
        return [FlatOptimizer(config, replicas.model, replicas.x, replicas.g)]
    return [
        ReplicaOptimizer(
            parameters,
            setup.task.make_optimizer(parameters, config.lr)
            or make_optimizer(config, parameters, model),
            model,
            config.dtype,
        )
        for model, parameters in replicas.get_parameter_sets()
    ]


def _build_trainer(setup: TrainingSetup, replicas: Replicas, algorithm: Algorithm) -> Trainer:
    config = setup.config
    optimizers = _build_optimizers(setup, replicas)
    # Built-in models learn no buffers, and the members of an elastic run share theirs themselves.
    if setup.task.is_custom and not config.elastic:
        models = [model for model, _ in replicas.get_parameter_sets()]
        buffers = LearnedBuffers(models, algorithm.mixer, replicas.x.device)
        if isinstance(algorithm, GlobalBatchAllReduce):
            algorithm.buffers = buffers
        elif isinstance(algorithm, LocalSGD | DiLoCo | OuterSync):
            algorithm.on_global_average = buffers.follow
    return_freed_memory()  # the parameters' original storage
    seed = derive_seed(config.seed, "optimizer")
    return Trainer(replicas, algorithm, optimizers, config.max_grad_norm, seed)
