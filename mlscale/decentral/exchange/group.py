"""The processes of a training as torch.distributed knows them, over gloo or NCCL.

Shape letters: P parameters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.decentral.exchange.flat import wide
from mlscale.decentral.exchange.processes import DoublingMixer, _Bucket, _Message

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor, nn

    from mlscale.core.distributed import RankMonitor
    from mlscale.decentral.graphs.mixing import Mixing


def make_mixer(
    device: torch.device,
    rank: int,
    num_ranks: int,
    round_at: Callable[[int], Mixing],
    *,
    seed: int = 0,
) -> DoublingMixer:
    """Return the transport for the default process group. All ranks must call this.

    Args:
        device: Where the values are.
        rank: The own.
        num_ranks: N.
        round_at: The round of a step.
        seed: Draws what codecs round.

    Raises:
        UserError: The values are on a GPU and the group is not of NCCL.
    """
    if device.type != "cpu" and (device.type != "cuda" or not _has_nccl()):
        raise UserError(
            f"the parameters are on {device}, and this process group carries none from there",
            "call init_process_group with nccl for CUDA devices, or train on the CPU over gloo",
        )
    if device.type == "cpu":
        mixer = DoublingMixer(rank, num_ranks, round_at, seed)
    else:
        mixer = NcclMixer(rank, num_ranks, round_at, seed, device=device)
    if num_ranks > 1:
        mixer.monitor.renew_report_keys(device)
    return mixer


def _has_nccl() -> bool:
    return dist.is_nccl_available() and "nccl" in str(dist.get_backend_config())


class NcclMixer(DoublingMixer):
    """Posts the messages of a bucket as one batch, over NCCL between GPUs.

    Written after torch's documentation and not tried on several GPUs yet.

    NCCL runs what is posted one after another, so that two ranks that both receive first would
    wait for each other; within a batch the order is free. Waiting holds up the GPU's stream, not
    the process, so the time waited is not measured, and no rank can be lost.
    """

    bucket_bytes: ClassVar[int] = 25_000_000
    window_buckets: ClassVar[int] = 8

    def __init__(
        self,
        rank: int,
        num_ranks: int,
        round_at: Callable[[int], Mixing],
        seed: int = 0,
        *,
        device: torch.device,
    ) -> None:
        super().__init__(rank, num_ranks, round_at, seed)
        # All ranks must take part in the first call of a group, and in a round some may be idle.
        dist.all_reduce(torch.zeros(1, device=device))

    def _post(self, x_P: Tensor, part: slice, sources: list[int], targets: list[int]) -> _Bucket:
        received = {source: self._buffer(x_P[part]) for source in sources}
        ops = [dist.P2POp(dist.irecv, buffer, peer) for peer, buffer in received.items()]
        ops += [dist.P2POp(dist.isend, x_P[part], peer) for peer in targets]
        works = dist.batch_isend_irecv(ops)
        if len(works) == 1:  # the backend joins a batch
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


def mean_over_ranks(x: Tensor, monitor: RankMonitor) -> Tensor:
    """Return the mean over all ranks in the same shape, as a new tensor; all call it together.

    Of half precision it is in float32.

    Raises:
        MissingRankError: A rank is gone or late.
    """
    mean = wide(x.clone(memory_format=torch.contiguous_format))
    with monitor.watching():
        dist.all_reduce(mean)
    return mean.div_(dist.get_world_size())


def check_same_size(x_P: Tensor) -> None:
    """Refuse ranks whose models differ: exchanges would hang or mix what does not belong together.

    Raises:
        UserError: The numbers of parameters differ.
    """
    own = torch.tensor([len(x_P), -len(x_P)], device=x_P.device)
    dist.all_reduce(own, op=dist.ReduceOp.MAX)
    largest, smallest = int(own[0]), -int(own[1])
    if largest != smallest:
        raise UserError(
            f"the ranks' models have from {smallest:,} to {largest:,} trainable parameters",
            "make the same model on every rank",
        )


def broadcast_from_one(x_P: Tensor, *, is_source: bool) -> None:
    """Give all ranks the values of one of those that offer theirs; all call it together."""
    rank = dist.get_rank() if is_source else -1
    source = torch.tensor([rank], device=x_P.device)
    dist.all_reduce(source, op=dist.ReduceOp.MAX)
    dist.broadcast(x_P, int(source))


def broadcast_model(model: nn.Module, x_P: Tensor) -> None:
    """Give all ranks the parameters and buffers of rank 0.

    Args:
        model: The own, of which this changes everything in place.
        x_P: (P,) its trainable parameters.
    """
    dist.broadcast(x_P, 0)
    frozen = [one.detach() for one in model.parameters() if not one.requires_grad]
    for tensor in (*frozen, *model.buffers()):
        if tensor.numel():  # as bytes: not every backend knows every dtype
            values = tensor.contiguous().flatten().view(torch.uint8)
            dist.broadcast(values, 0)
            tensor.copy_(values.view(tensor.dtype).view(tensor.shape))
