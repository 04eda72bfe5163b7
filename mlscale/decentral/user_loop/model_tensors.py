"""The tensors of a replica: digests that tell whether they differ, and their first broadcast."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.training.sharding import Sharding, get_local, is_dtensor
from mlscale.decentral.exchange.group import broadcast_tensors
from mlscale.supervised.distributed.tensor_specs import (
    check_ranks_have_same_tensors,
    describe_tensors,
    gather_integers,
    sort_by_name,
)

CHUNK_SIZE = 1 << 18
INTEGER_DTYPES = {1: torch.uint8, 2: torch.int16}
"""By element size. Wider elements are read as int32, so that no bit is lost in a product."""


def get_persistent_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that are part of the state dict, sorted by name."""
    saved_ids = set(map(id, model.state_dict(keep_vars=True).values()))
    return dict(sort_by_name(item for item in model.named_buffers() if id(item[1]) in saved_ids))


@torch.no_grad()
def compute_digests(tensors: Iterable[Tensor]) -> list[int]:
    """Return a 64-bit digest of each tensor's bits, which does not depend on its device.

    It is a sum with random factors, so that a frozen model on a GPU is neither moved nor copied.
    Checkpoints store these digests.
    """
    digests = []
    for tensor in tensors:
        values = get_local(tensor).detach().contiguous().flatten()
        factors = _get_factors(values.device)
        digest = torch.zeros_like(factors[0])
        if len(values):
            bits = values.view(INTEGER_DTYPES.get(values.element_size(), torch.int32))
            for chunk in bits.split(CHUNK_SIZE):  # type: ignore[no-untyped-call]
                digest = digest * factors[0] + (chunk * factors[: len(chunk)]).sum()
        digests.append(digest)
    return [int(digest) for digest in digests]


@functools.cache
def _get_factors(device: torch.device) -> Tensor:
    """Return odd pseudorandom numbers. A generator's could change between versions of torch."""
    factors = torch.arange(1, CHUNK_SIZE + 1, device="cpu")
    for _ in range(3):
        factors = factors * 0x2545F4914F6CDD1D
        factors = factors ^ (factors >> 29)
    return (factors | 1).to(device)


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
