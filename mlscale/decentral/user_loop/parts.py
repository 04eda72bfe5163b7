"""The assembly of the objects that make up one rank's replica in a custom training loop."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.seeding import derive_seed
from mlscale.core.training.sharding import Sharding
from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.registry import get_algorithm_name, get_mixing_transform
from mlscale.decentral.algorithms.sync_options import SyncOptions
from mlscale.decentral.exchange.digests import compute_digests
from mlscale.decentral.exchange.flat import FlatModel, get_trainable_parameters
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.exchange.sharded import ShardedFlatModel
from mlscale.decentral.user_loop.calls import RankCalls
from mlscale.decentral.user_loop.checkpointer import GossipCheckpointer
from mlscale.decentral.user_loop.mean_model import MeanModel
from mlscale.decentral.user_loop.model_tensors import broadcast_model
from mlscale.decentral.user_loop.stepper import AlgorithmStepper
from mlscale.decentral.user_loop.topology import LoopTopology
from mlscale.supervised.distributed.tensor_specs import (
    check_ranks_have_same_tensors,
    describe_tensors,
)


@dataclass(frozen=True, slots=True)
class ReplicaParts:
    """What `Gossip` and the framework integrations work with.

    Attributes:
        group: The gossip group, or None for the default group. Messages use `mixer.group`.
    """

    model: nn.Module
    algorithm_class: type[Algorithm]
    sync: SyncOptions
    sharding: Sharding | None
    group: dist.ProcessGroup | None
    flat: FlatModel
    calls: RankCalls
    mixer: ProcessMixer
    stepper: AlgorithmStepper
    mean: MeanModel
    checkpointer: GossipCheckpointer

    @property
    def name(self) -> str:
        """The name of the algorithm."""
        return get_algorithm_name(self.algorithm_class)


def assemble_parts(
    model: nn.Module,
    algorithm_class: type[Algorithm],
    topology: LoopTopology,
    *,
    sync: SyncOptions,
    sharding: Sharding | None,
    group: dist.ProcessGroup | None,
    seed: int,
    broadcast: bool,
    settings: Mapping[str, Any],
) -> ReplicaParts:
    """Flatten the parameters and connect the ranks. All of them must call this.

    `settings` are keyword arguments of `make_algorithm`. `Gossip` describes the others.

    Raises:
        UserError: The ranks' models differ, or the process group cannot send their tensors.
    """
    flat = FlatModel(model) if sharding is None else ShardedFlatModel(model, sharding)
    device = flat.x.device
    if sharding is not None:  # stochastic rounding must be independent between shards
        seed = derive_seed(seed, "shard", sharding.shard_index)
    get_mixing = topology.schedule.prepare_mixing(get_mixing_transform(algorithm_class))
    calls = RankCalls(group, device)
    rank, num_ranks = dist.get_rank(group), dist.get_world_size(group)
    mixer = make_mixer(device, rank, num_ranks, get_mixing, seed=seed, group=calls.group)
    calls.connect(mixer.monitor)
    check_ranks_have_same_tensors(describe_tensors(get_trainable_parameters(model)), device, group)
    topology.connect(mixer, flat, sharding)
    changed = broadcast_model(model, device, group, sharding) if broadcast else []
    overwritten = _digest_saved_tensors(model, changed)

    stepper = AlgorithmStepper(
        algorithm_class,
        model,
        flat,
        mixer,
        calls=calls,
        topology=topology,
        sharding=sharding,
        sync=sync,
        settings={**settings, "is_sharded": sharding is not None},
    )
    # Replicas that average in every step stay close, so their mean statistics fit the mean.
    has_local_rounds = algorithm_class.period_steps != 1
    mean = MeanModel(model, flat, mixer, sharding, has_local_rounds=has_local_rounds)
    checkpointer = GossipCheckpointer(
        stepper,
        calls,
        mean,
        rank=None if algorithm_class.averages_gradients else rank,
        overwritten=overwritten,
    )
    return ReplicaParts(
        model=model,
        algorithm_class=algorithm_class,
        sync=sync,
        sharding=sharding,
        group=group,
        flat=flat,
        calls=calls,
        mixer=mixer,
        stepper=stepper,
        mean=mean,
        checkpointer=checkpointer,
    )


def _digest_saved_tensors(model: nn.Module, tensors: list[Tensor]) -> dict[Tensor, int]:
    """Return the digests of those tensors that are part of the model's state dict."""
    if not tensors:
        return {}
    saved_ids = set(map(id, model.state_dict(keep_vars=True).values()))
    saved = [tensor for tensor in tensors if id(tensor) in saved_ids]
    return dict(zip(saved, compute_digests(saved), strict=True))
