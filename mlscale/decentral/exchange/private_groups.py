"""Gloo groups that carry only mlscale's messages.

Gloo pairs the n-th collective of each rank, whatever it is. In a group that the script also uses,
one rank's exchange could therefore meet another rank's barrier, and abort or get its data.

NCCL's messages stay in the script's group: a further communicator takes GPU memory, and creating
one can involve ranks outside the group.
"""

from __future__ import annotations

import contextlib
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from mlscale.core.system.native_output import discard_native_stdout

UNUSED_TAG = 0x6D6C73


def uses_gloo(group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Return whether a group sends the tensors of a device over gloo."""
    backends = dict(item.split(":") for item in dist.get_backend_config(group).split(","))
    return backends.get(device.type) == "gloo"


def get_timeout(group: dist.ProcessGroup, device: torch.device) -> timedelta:
    """Return the timeout with which a group was created."""
    try:
        backend: Any = group._get_backend(device)
        timeout: timedelta = backend.options._timeout
    except (AttributeError, RuntimeError):  # torch has no public way to read it
        return dist.constants.default_pg_timeout
    return timeout


def duplicate_group(group: dist.ProcessGroup, unique_number: int) -> dist.ProcessGroup:
    """Create a gloo group with the ranks and timeout of another. Only those ranks call this.

    Args:
        group: The group.
        unique_number: A random number that is equal on these ranks.
    """
    ranks = dist.get_process_group_ranks(group)
    order: dict[str, Any] = {} if ranks == sorted(ranks) else {"sort_ranks": False}
    # torch names a group after the number of earlier ones, which must stay equal on all ranks,
    # including those outside this group.
    world = dist.distributed_c10d._world
    num_groups, world.group_count = world.group_count, unique_number
    try:
        with discard_native_stdout():
            duplicate: dist.ProcessGroup = dist.new_group(  # type: ignore[assignment]
                ranks,
                get_timeout(group, torch.device("cpu")),
                "gloo",
                use_local_synchronization=True,
                **order,
            )
    finally:
        world.group_count = num_groups
    return duplicate


def close_connections(group: dist.ProcessGroup) -> None:
    """Make all pending operations of a gloo group fail, here and on the other ranks.

    Gloo cannot cancel an operation, but it closes the connections after a receive times out.
    """
    for peer in range(group.size()):
        if peer != group.rank():
            with contextlib.suppress(RuntimeError):
                group.recv([torch.empty(1)], peer, UNUSED_TAG).wait(timedelta(milliseconds=1))
