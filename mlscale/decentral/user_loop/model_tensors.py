"""The tensors of a replica, and their first broadcast."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.training.sharding import Sharding, get_local, is_dtensor
from mlscale.decentral.exchange.digests import compute_digests
from mlscale.decentral.exchange.group import broadcast_tensors
from mlscale.supervised.distributed.tensor_specs import (
    check_ranks_have_same_tensors,
    describe_tensors,
    gather_integers,
    sort_by_name,
)


def get_persistent_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that are part of the state dict, sorted by name."""
    saved_ids = set(map(id, model.state_dict(keep_vars=True).values()))
    return dict(sort_by_name(item for item in model.named_buffers() if id(item[1]) in saved_ids))


@torch.no_grad()
def broadcast_model(
    model: nn.Module,
    device: torch.device,
    group: dist.ProcessGroup | None,
    sharding: Sharding | None,
) -> list[Tensor]:
    """Give all replicas the first one's model, without sending tensors that they all have.

    Returns:
        The tensors that this has changed on this rank.

    Raises:
        UserError: The ranks' tensors differ in name, shape or dtype.
    """
    named_tensors = sort_by_name([*model.named_parameters(), *model.named_buffers()])
    if sharding is not None:
        unsharded = [(name, tensor) for name, tensor in named_tensors if not is_dtensor(tensor)]
        _broadcast_differing(unsharded, device, sharding.shard_group)
    return _broadcast_differing(named_tensors, device, group)


def _broadcast_differing(
    named_tensors: Sequence[tuple[str, Tensor]],
    device: torch.device,
    group: dist.ProcessGroup | None,
) -> list[Tensor]:
    check_ranks_have_same_tensors(describe_tensors(named_tensors), device, group)
    tensors = [tensor for _, tensor in named_tensors]
    own = compute_digests(tensors)
    columns = zip(*gather_integers(own, group, device), strict=True)
    changed = []
    for tensor, digest, digests in zip(tensors, own, columns, strict=True):
        if len(set(digests)) > 1:
            broadcast_tensors([get_local(tensor).detach()], group)
        if digest != digests[0]:
            changed.append(tensor)
    return changed
