"""Lower bounds of the memory and processes that decentralized training takes."""

from __future__ import annotations

import torch
from torch import nn

from mlscale.core.resources.allocations import Allocation, in_workers
from mlscale.core.resources.size_checks import Estimator
from mlscale.core.system.torchrun import torchrun_world
from mlscale.decentral.algorithms.registry import make_algorithm
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.graphs.topology import ADA_GRAPH_NAME, get_default_ada_k0
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.supervised.tasks.memory import estimate_loader_workers, measure_task

REPLICA_BYTES = 1_000
"""Memory for a replica's example indices and its row of a sparse graph."""
EDGE_BYTES = 32
"""Memory for the indices and the weight of an edge while a graph is built."""
REPLICA_SETTINGS = ("gpus", "n")
"""The number of replicas in `decentral train` and in `decentral bench`."""


def estimate_topology(config: TrainConfig) -> list[Allocation]:
    """Estimate the task-independent resources of the replicas and their graph."""
    degree = config.gpus if config.graph == "complete" else 0
    if config.graph == ADA_GRAPH_NAME:
        degree = min(config.gpus, config.k0 or get_default_ada_k0(config.gpus))
    num_bytes = config.gpus * (REPLICA_BYTES + degree * EDGE_BYTES)
    has_workers = config.engine != "simulate" and torchrun_world() is None and not config.elastic
    return [
        Allocation("the replicas and their graph", num_bytes, ("gpus", "k0")),
        *in_workers([], config.gpus if has_workers else 0, "gpus"),
    ]


def make_replica_estimator(
    setup: TrainingSetup, device: str, model: nn.Module | None = None
) -> Estimator[TrainConfig]:
    """Measure the task and return the estimator for the replicas on this machine.

    It counts weights, gradients, activations, and the state of the algorithm and of a built-in
    optimizer, but not communication buffers. Given a `model`, it omits the activations.
    """
    footprint = measure_task(setup.task, setup.config, device, setup.batch_size, model)
    algorithm = make_algorithm(
        setup.config.algorithm, torch.zeros(2), SimulatedMixer(setup.get_mixing)
    )
    momentum = 0 if algorithm.has_builtin_momentum else setup.config.momentum
    num_copies = 2 + sum(len(tensor) == 2 for tensor in algorithm.state_dict().values())
    num_copies += footprint.count_optimizer_states(setup.config.optimizer, momentum)
    world = torchrun_world()

    def estimate(config: TrainConfig) -> list[Allocation]:
        num_simulated = config.gpus if config.engine == "simulate" else 1
        batch_size = min(config.batch_size, footprint.num_examples // setup.config.gpus)
        batch_size = min(batch_size, config.micro_batch_size or batch_size)
        num_bytes = footprint.count_model_bytes(config, num_simulated * num_copies)
        replicas = [
            Allocation("the replicas and their optimizers", num_bytes, REPLICA_SETTINGS, device),
            footprint.estimate_activations(config, batch_size, device, "batch_size"),
            *estimate_loader_workers(config),
        ]
        if world is not None:
            replicas = in_workers(replicas, 1 if device.startswith("cuda") else world.local_size)
        elif config.engine != "simulate" and not config.elastic:
            replicas = in_workers(replicas, config.gpus, *REPLICA_SETTINGS)
        mean_bytes = footprint.count_model_bytes(config, 1)
        if footprint.causal is not None and setup.task.shares_frozen_weights:
            mean_bytes, _ = footprint.causal.count_weight_bytes(config)
        # The mean model shares the device of rank 0, also if the parent process holds it.
        return [*replicas, Allocation("the mean model", mean_bytes, device=device)]

    return estimate
