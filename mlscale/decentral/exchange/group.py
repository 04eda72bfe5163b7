"""Mixer selection and collectives for a process group (gloo or NCCL).

Shape letters: P parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from mlscale.core.distributed.monitor import RankMonitor
from mlscale.core.errors import UserError
from mlscale.decentral.exchange.flat import upcast_half
from mlscale.decentral.exchange.private_groups import uses_gloo
from mlscale.decentral.exchange.processes import DoublingMixer, _Bucket, _Message
from mlscale.decentral.graphs.mixing import MixingMatrix
from mlscale.supervised.distributed.tensor_specs import gather_integers


def make_mixer(
    device: torch.device,
    rank: int,
    num_ranks: int,
    get_mixing: Callable[[int], MixingMatrix],
    *,
    seed: int = 0,
    group: dist.ProcessGroup | None = None,
) -> DoublingMixer:
    """Build the mixer for a process group. All of its ranks must call this.

    Args:
        device: The device of the parameters.
        rank: This process's rank in the group.
        num_ranks: The size of the group.
        get_mixing: Returns the mixing matrix of a step.
        seed: The seed for stochastic rounding in codecs.
        group: The process group. Default: the default group.

    Raises:
        UserError: The parameters are on a device that the backend does not support.
    """
    check_backend(device, group)
    if device.type == "cpu":
        mixer = DoublingMixer(rank, num_ranks, get_mixing, seed, group=group)
    elif uses_gloo(group, device):
        mixer = HostStagedMixer(rank, num_ranks, get_mixing, seed, device=device, group=group)
    else:
        mixer = NcclMixer(rank, num_ranks, get_mixing, seed, device=device, group=group)
    if num_ranks > 1 and mixer.has_all_ranks:
        mixer.monitor.renew_report_keys(device)
    return mixer


def check_backend(device: torch.device, group: dist.ProcessGroup | None) -> None:
    """Raise `UserError` unless a group can exchange the tensors of a device."""
    if device.type == "cpu":
        return
    has_nccl = dist.is_nccl_available() and "nccl" in str(dist.get_backend_config(group))
    if device.type != "cuda" or not (has_nccl or uses_gloo(group, device)):
        raise UserError(
            f"the process group's backend does not support parameters on {device}",
            "call init_process_group with nccl or gloo for CUDA devices, or train on the CPU",
        )


class HostStagedMixer(DoublingMixer):
    """A mixer for GPUs over gloo, which accepts CUDA tensors in collectives but not in messages.

    Each bucket is therefore copied through host memory. Unlike NCCL, gloo exists on Windows, and
    lets ranks share a GPU.
    """

    def __init__(
        self,
        rank: int,
        num_ranks: int,
        get_mixing: Callable[[int], MixingMatrix],
        seed: int = 0,
        *,
        device: torch.device,
        group: dist.ProcessGroup | None = None,
    ) -> None:
        super().__init__(rank, num_ranks, get_mixing, seed, group=group)
        self._device = device

    def _post(self, x_P: Tensor, part: slice, sources: list[int], targets: list[int]) -> _Bucket:
        bucket = super()._post(x_P[part].cpu(), slice(None), sources, targets)
        bucket.part = part
        return bucket

    def _finish(self, bucket: _Bucket) -> None:
        super()._finish(bucket)
        on_device = [message.values.to(self._device) for message in bucket.received]
        super()._release_buffers(bucket)
        for message, values in zip(bucket.received, on_device, strict=True):
            message.values = values

    def _release_buffers(self, bucket: _Bucket) -> None:
        """Do nothing, because `_finish` has released the buffers in host memory."""


class NcclMixer(DoublingMixer):
    """A mixer for GPUs that posts each bucket's messages as one batched NCCL operation.

    It follows the PyTorch documentation and has not been tested on multiple GPUs.

    NCCL executes operations in order, so two ranks that both receive first would deadlock. Within a
    batch, order does not matter. Waiting blocks the CUDA stream rather than the process, so wait
    time is not measured, and training cannot continue after losing a rank.
    """

    bucket_bytes: ClassVar[int] = 25_000_000
    window_buckets: ClassVar[int] = 8

    def __init__(
        self,
        rank: int,
        num_ranks: int,
        get_mixing: Callable[[int], MixingMatrix],
        seed: int = 0,
        *,
        device: torch.device,
        group: dist.ProcessGroup | None = None,
    ) -> None:
        super().__init__(rank, num_ranks, get_mixing, seed, group=group)
        # All ranks must join a group's first call, but some may be idle in a gossip round.
        dist.all_reduce(torch.zeros(1, device=device), group=group)

    def _post(self, x_P: Tensor, part: slice, sources: list[int], targets: list[int]) -> _Bucket:
        received = {source: self._get_buffer(x_P[part]) for source in sources}
        ranks = self._global_ranks
        group = self.group
        ops = [
            dist.P2POp(dist.irecv, buffer, ranks[peer], group) for peer, buffer in received.items()
        ]
        ops += [dist.P2POp(dist.isend, x_P[part], ranks[peer], group) for peer in targets]
        works = dist.batch_isend_irecv(ops)
        if len(works) == 1:  # the backend coalesced the batch
            works *= len(ops)
        self.traffic.sent_bytes += x_P[part].nbytes * len(targets)
        return _Bucket(
            part,
            sent=[
                _Message(peer, x_P[part], work)
                for peer, work in zip(targets, works[len(sources) :], strict=True)
            ],
            received=[
                _Message(peer, buffer, work)
                for (peer, buffer), work in zip(received.items(), works, strict=False)
            ],
        )


def all_reduce_mean(
    x: Tensor, monitor: RankMonitor, group: dist.ProcessGroup | None = None
) -> Tensor:
    """All-reduce a tensor's mean into a new tensor. All ranks must call this.

    The mean of half-precision tensors is returned in float32.

    Raises:
        MissingRankError: A rank exited or timed out.
    """
    mean = upcast_half(x.clone(memory_format=torch.contiguous_format))
    with monitor.watch():
        dist.all_reduce(mean, group=group)
    return mean.div_(dist.get_world_size(group))


def is_equal_on_all_ranks(
    value: int, groups: Iterable[dist.ProcessGroup | None], device: torch.device
) -> bool:
    """Return whether the ranks of a mesh, given by this rank's groups, have the same number."""
    is_equal = True
    for group in groups:  # each group passes on what the earlier ones have found
        rows = gather_integers([value, is_equal], group, device)
        is_equal = all(row == [value, True] for row in rows)
    return is_equal


def broadcast_from_source_rank(
    x_P: Tensor, group: dist.ProcessGroup | None, *, is_source: bool
) -> None:
    """Broadcast a tensor from the highest rank that sets `is_source`. All ranks must call this."""
    rank = dist.get_rank() if is_source else -1
    source = torch.tensor([rank], device=x_P.device)
    dist.all_reduce(source, op=dist.ReduceOp.MAX, group=group)
    dist.broadcast(x_P, int(source), group=group)


def broadcast_tensors(tensors: Iterable[Tensor], group: dist.ProcessGroup | None) -> None:
    """Overwrite tensors with those of the first rank of the group."""
    source = 0 if group is None else dist.get_global_rank(group, 0)
    for tensor in tensors:
        if tensor.numel():  # send bytes, since backends support different dtypes
            values = tensor.contiguous().flatten().view(torch.uint8)
            dist.broadcast(values, source, group=group)
            tensor.copy_(values.view(tensor.dtype).view(tensor.shape))
