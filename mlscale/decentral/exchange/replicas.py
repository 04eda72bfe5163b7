"""Find and validate the gossip group, which has one rank of each replica, and its graph.

A replica is one rank, or with FSDP2 the ranks of one shard group. Each rank then gossips its shard
with the ranks that hold the same shard of the other replicas.
"""

from __future__ import annotations

import warnings
import weakref
import zlib
from typing import TYPE_CHECKING, Any, cast

import torch.distributed as dist
from torch import nn

from mlscale.core.distributed.launch import get_device_id
from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed
from mlscale.core.training.sharding import Sharding
from mlscale.decentral.graphs.mixing import Graph, check_connected
from mlscale.decentral.graphs.names import MixingFormName, WeightingRuleName
from mlscale.decentral.graphs.registry import make_graph
from mlscale.supervised.distributed.tensor_specs import gather_integers

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


MESH_HINT = (
    'create mesh = init_device_mesh(device_type, (replicas, shards), mesh_dim_names=("gossip", '
    '"shard")), and call fully_shard(model, mesh=mesh["shard"])'
)

_INFERRED_GROUPS: weakref.WeakKeyDictionary[Any, dict[Any, dist.ProcessGroup]] = (
    weakref.WeakKeyDictionary()
)
"""Gossip groups by default process group and rank layout, since groups are never freed."""


def resolve_gossip_group(
    group: dist.ProcessGroup | DeviceMesh | None, model: nn.Module, sharding: Sharding | None
) -> dist.ProcessGroup | None:
    """Return this rank's gossip group, or None for the default group. All ranks must call this.

    Raises:
        UserError: The group is invalid, or does not connect equal shards of the same model.
    """
    resolved = None if group is None else _parse_group(group)
    if sharding is not None:
        resolved = resolved or _infer_group(sharding)
        _check_shards_match(resolved, model, sharding)
        if group is None and resolved.size() == 1 and dist.get_world_size() > 1:
            warnings.warn(
                f"the model is sharded over all ranks, so its only replica has no neighbors; "
                f"{MESH_HINT}",
                stacklevel=3,
            )
    return None if resolved is dist.group.WORLD else resolved


def resolve_graph(
    graph: str | Graph, num_ranks: int, weights: WeightingRuleName, form: MixingFormName, seed: int
) -> Graph:
    """Build a graph from its name, or validate a custom one.

    Raises:
        UserError: The graph is unknown, is not strongly connected, or does not match the number
            of replicas.
    """
    if isinstance(graph, str):
        seed = derive_seed(seed, "graph")
        graph = make_graph(graph, num_ranks, weights=weights, form=form, seed=seed)
    elif graph.num_ranks != num_ranks:
        raise UserError(
            f"graph {graph.name} has {graph.num_ranks} ranks, but the world size is {num_ranks}"
        )
    check_connected(graph)
    return graph


def _parse_group(group: Any) -> dist.ProcessGroup:
    if getattr(group, "ndim", None) == 1 and hasattr(group, "get_group"):
        group = group.get_group()
    if not isinstance(group, dist.ProcessGroup):
        raise UserError(
            "group must be a process group or a 1-D device mesh that contains this rank, got "
            f"{group!r}",
            'pass the gossip dimension of the device mesh, e.g. group=mesh["gossip"]',
        )
    return group


def _infer_group(sharding: Sharding) -> dist.ProcessGroup:
    """Create one group per shard index from all ranks, and return this rank's."""
    rows = gather_integers([sharding.num_shards, sharding.shard_index], None, sharding.device)
    if len({num_shards for num_shards, _ in rows}) > 1:
        raise UserError("the replicas are sharded over different numbers of ranks", MESH_HINT)
    indices = tuple(index for _, index in rows)
    groups = _INFERRED_GROUPS.setdefault(dist.group.WORLD, {})
    if indices not in groups:
        for shard in range(sharding.num_shards):  # all ranks must create all groups
            ranks = [rank for rank, index in enumerate(indices) if index == shard]
            group = dist.new_group(ranks, device_id=get_device_id(str(sharding.device)))
            if shard == sharding.shard_index:
                groups[indices] = cast("dist.ProcessGroup", group)  # this rank is a member
    return groups[indices]


def _check_shards_match(group: dist.ProcessGroup, model: nn.Module, sharding: Sharding) -> None:
    """Check that all shards of a replica have the same neighbors, with the same parameters."""
    layout = [
        (name, tuple(param.shape), param.dtype, getattr(param, "placements", None))
        for name, param in model.named_parameters()
        if param.requires_grad
    ]
    replica = min(dist.get_process_group_ranks(sharding.shard_group))
    row = [replica, sharding.shard_index, sharding.num_shards, _digest(layout)]
    replicas, indices, sizes, layouts = zip(
        *gather_integers(row, group, sharding.device), strict=True
    )
    row = [_digest(replicas), len({*zip(indices, sizes, strict=True)}), len(set(layouts))]
    orders, num_positions, num_layouts = zip(
        *gather_integers(row, sharding.shard_group, sharding.device), strict=True
    )
    if len(set(orders)) > 1 or max(num_positions) > 1:
        raise UserError(
            "the gossip group must contain the rank that holds the same shard in each replica, "
            "with the replicas in the same order for all shards",
            f'{MESH_HINT}; pass group=mesh["gossip"]',
        )
    if max(num_layouts) > 1:
        raise UserError(
            "the trainable parameters, their order or their sharding differ between replicas",
            "build the same model on every rank; if some ranks hold other pipeline stages, pass "
            'group=mesh["gossip"]',
        )


def _digest(value: object) -> int:
    return zlib.crc32(repr(value).encode())
