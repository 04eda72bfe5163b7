"""Gossip between processes with torch.distributed point-to-point operations.

Each neighbor's message is awaited separately, so that a lost rank costs only its own contribution.
In all later rounds, its mixing weight is added to the self-weight.

Receive buffers are reused, sums are computed in place, and messages are sent in 1 MB buckets,
because fresh memory costs a page fault per 4 KiB. Without this, a one-peer exchange takes 2.4 times
as long as all-reduce.

Shape letters: N ranks; P parameters; S encoded bytes; K gathered values.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, cast

import torch
import torch.distributed as dist
from torch import Tensor

from mlscale.core.distributed import LostRankError
from mlscale.core.distributed.monitor import RankMonitor
from mlscale.decentral.compression.registry import CompressionCodec
from mlscale.decentral.exchange.costs import count_all_reduce_bytes
from mlscale.decentral.exchange.doubling import DoublingPlan, DoublingRound, find_doubling_plan
from mlscale.decentral.exchange.flat import upcast_half
from mlscale.decentral.exchange.mixer import ExchangeHandle, TrafficStats
from mlscale.decentral.exchange.monitor import SubgroupMonitor
from mlscale.decentral.exchange.simulated import make_codec_rng
from mlscale.decentral.graphs.mixing import MixingMatrix


@dataclass(slots=True)
class _Message:
    """One bucket's send to or receive from a peer. `work` is None if the peer was lost."""

    peer: int
    values: Tensor
    work: dist.Work | None


@dataclass(slots=True)
class _Bucket:
    """A contiguous slice of the flat tensor, with the messages that were posted for it.

    Attributes:
        part: The slice of the flat tensor.
        missing_from: Lost ranks from which nothing was received.
        missing_to: Lost ranks to which nothing was sent.
    """

    part: slice
    sent: list[_Message] = field(default_factory=list)
    received: list[_Message] = field(default_factory=list)
    missing_from: list[int] = field(default_factory=list)
    missing_to: list[int] = field(default_factory=list)

    @property
    def arrived(self) -> list[_Message]:
        """The messages that were received successfully."""
        return [message for message in self.received if message.peer not in self.missing_from]


class ProcessMixer:
    """A mixer that exchanges tensors directly with each neighbor of a gossip round.

    Args:
        rank: This process's rank in the group.
        num_ranks: The size of the group.
        get_mixing: Returns the mixing matrix of a step, with the algorithm's weights.
        seed: The seed for stochastic rounding in codecs.
        tolerate_failures: Whether to continue after losing a rank.
        group: The process group. Default: the default group.

    Attributes:
        traffic: Cumulative bytes sent and wait time.
        has_all_ranks: Whether the group has the ranks of the default group.
        monitor: Identifies the missing rank when an exchange fails.
        lost: The ranks that have been lost.
    """

    bucket_bytes: ClassVar[int] = 1_000_000
    """Message size, small enough that a bucket is still in the CPU cache when it is summed."""
    window_buckets: ClassVar[int] = 64
    """Buckets in flight per neighbor. Each needs a buffer, and each window costs one latency."""

    def __init__(
        self,
        rank: int,
        num_ranks: int,
        get_mixing: Callable[[int], MixingMatrix],
        seed: int = 0,
        *,
        tolerate_failures: bool = False,
        group: dist.ProcessGroup | None = None,
    ) -> None:
        self._rank = rank
        self._num_ranks = num_ranks
        self._get_mixing = get_mixing
        self._seed = seed
        self._tolerate_failures = tolerate_failures
        self.traffic = TrafficStats()
        self.group = group
        self._global_ranks = (
            range(num_ranks) if group is None else dist.get_process_group_ranks(group)
        )
        self.has_all_ranks = group is None or self._global_ranks == [*range(dist.get_world_size())]
        self.monitor = (RankMonitor if self.has_all_ranks else SubgroupMonitor)(rank, num_ranks)
        self.lost: set[int] = set()
        self._get_neighbors = functools.lru_cache(maxsize=64)(
            lambda mixing: (
                [source for source, _ in mixing.get_in_neighbors(rank)],
                mixing.get_out_neighbors(rank),
            )
        )
        self._buffer_pool: dict[tuple[int, torch.dtype], list[Tensor]] = {}

    def start(self, x_P: Tensor, step: int) -> ExchangeHandle:
        """Post the sends and receives of a gossip round. See `Mixer.start`.

        Raises:
            MissingRankError: From the returned handle, if a required rank exited or timed out.
        """
        mixing = self._get_mixing(step)
        buckets = self._post_round(x_P, mixing)

        def wait(into: Tensor | None = None) -> Tensor:
            if not buckets:
                return x_P if into is None else into.copy_(x_P)
            weights = dict(mixing.row(self._rank))
            total_P = torch.empty_like(x_P) if into is None else into
            for bucket in buckets:
                self._finish(bucket)
                self_weight = weights.get(self._rank, 0.0) + self._compute_lost_weight(
                    bucket, mixing
                )
                part_P = total_P[bucket.part]
                sum_P = upcast_half(part_P)  # round half precision only once
                torch.mul(upcast_half(x_P[bucket.part]), self_weight, out=sum_P)
                for message in bucket.arrived:
                    sum_P.add_(message.values, alpha=weights[message.peer])
                if sum_P is not part_P:
                    part_P.copy_(sum_P)
                self._release_buffers(bucket)
            return total_P

        return wait

    def average(self, x_P: Tensor, step: int, *, into: Tensor) -> Tensor:
        """Run a gossip round one window of buckets at a time. See `Mixer.average`.

        Raises:
            MissingRankError: A required rank exited or timed out.
        """
        width = self.window_buckets * max(1, self.bucket_bytes // x_P.element_size())
        for offset in range(0, len(x_P), width):
            window = slice(offset, offset + width)
            self.start(x_P[window], step)(into[window])
        return into

    def start_encoded(
        self, x_P: Tensor, step: int, codec: CompressionCodec
    ) -> tuple[Tensor, ExchangeHandle]:
        """Post a gossip round of compressed values. See `Mixer.start_encoded`.

        Raises:
            LostRankError: From the returned handle, if a neighbor exited.
        """
        mixing = self._get_mixing(step)
        num_parameters = len(x_P)
        sent_S = codec.encode(x_P, make_codec_rng(self._seed, self._rank, step, x_P.device))
        local_P = codec.decode(sent_S, num_parameters).to(x_P)
        buckets = self._post_round(sent_S, mixing)

        def wait(into: Tensor | None = None) -> Tensor:
            weights = dict(mixing.row(self._rank))
            total_P = torch.mul(local_P, weights.get(self._rank, 0.0), out=into)
            chunks_by_peer: dict[int, list[Tensor]] = {}
            for bucket in buckets:
                self._finish(bucket)
                for peer in bucket.missing_from:
                    raise LostRankError(peer)
                for message in bucket.received:
                    chunks_by_peer.setdefault(message.peer, []).append(message.values)
            for peer, chunks in chunks_by_peer.items():
                received_P = codec.decode(torch.cat(chunks), num_parameters).to(total_P)
                total_P.add_(received_P, alpha=weights[peer])
            for bucket in buckets:
                self._release_buffers(bucket)
            return total_P

        return local_P, wait

    def mean(self, x_P: Tensor, *, in_place: bool = False) -> Tensor:
        """All-reduce the mean over all ranks. See `Mixer.mean`.

        Raises:
            MissingRankError: A rank exited or timed out.
        """
        if self._num_ranks == 1:
            return x_P
        mean_P = upcast_half(x_P if in_place else x_P.clone())
        start_s = time.monotonic()
        self.monitor.num_exchanges += 1
        with self.monitor.watch():
            dist.all_reduce(mean_P, group=self.group)
        self.traffic.waited_s += time.monotonic() - start_s
        self.traffic.sent_bytes += count_all_reduce_bytes(mean_P.nbytes, self._num_ranks)
        mean_P.div_(self._num_ranks)
        return x_P.copy_(mean_P) if in_place else mean_P.to(x_P.dtype)

    def gather(self, values_K: Tensor) -> Tensor:
        """All-gather a few values. See `GossipMixer.gather`.

        Raises:
            MissingRankError: A rank exited or timed out.
        """
        return self.start_all_to_all(values_K.repeat(1, self._num_ranks, 1))()[0]

    def locate(self, x_P: Tensor, /) -> tuple[Sequence[int], int]:
        """Return this process's rank, and the size of the group."""
        return [self._rank], self._num_ranks

    def start_all_to_all(self, sent_1NS: Tensor, /) -> Callable[[], Tensor]:
        """Post an all-to-all exchange. See `AllToAll.start_all_to_all`.

        Raises:
            MissingRankError: From the returned function, if a rank exited or timed out.
        """
        if self._num_ranks == 1:
            return lambda: sent_1NS
        received_1NS = torch.empty_like(sent_1NS)
        self.monitor.num_exchanges += 1
        self.traffic.sent_bytes += (self._num_ranks - 1) * sent_1NS[0, 0].nbytes
        with self.monitor.watch():
            work = dist.all_to_all_single(
                received_1NS[0], sent_1NS[0], group=self.group, async_op=True
            )
        work = cast("dist.Work", work)  # None only for ranks outside the group

        def wait() -> Tensor:
            start_s = time.monotonic()
            with self.monitor.watch():
                work.wait()
            self.traffic.waited_s += time.monotonic() - start_s
            return received_1NS

        return wait

    def _post_round(self, x_P: Tensor, mixing: MixingMatrix) -> list[_Bucket]:
        self.monitor.num_exchanges += 1
        sources, targets = self._get_neighbors(mixing)
        if not sources and not targets:
            return []
        return [self._post(x_P, part, sources, targets) for part in self._split_into_buckets(x_P)]

    def _split_into_buckets(self, x_P: Tensor) -> list[slice]:
        width = max(1, self.bucket_bytes // x_P.element_size())
        return [slice(offset, offset + width) for offset in range(0, len(x_P), width)]

    def _post(self, x_P: Tensor, part: slice, sources: list[int], targets: list[int]) -> _Bucket:
        """Post the sends and receives of one bucket."""
        bucket = _Bucket(part)
        for peer in sources:
            buffer = self._get_buffer(x_P[part])
            bucket.received.append(_Message(peer, buffer, self._receive(buffer, peer)))
        for peer in targets:
            bucket.sent.append(_Message(peer, x_P[part], self._send(x_P[part], peer)))
        return bucket

    def _get_buffer(self, like_P: Tensor) -> Tensor:
        """Return a receive buffer, reusing a released one to avoid page faults."""
        spare = self._buffer_pool.get((len(like_P), like_P.dtype))
        return spare.pop() if spare else torch.empty_like(like_P)

    def _release_buffers(self, bucket: _Bucket) -> None:
        """Return a bucket's receive buffers to the pool."""
        for message in bucket.received:
            key = len(message.values), message.values.dtype
            self._buffer_pool.setdefault(key, []).append(message.values)

    def _send(self, values: Tensor, peer: int) -> dist.Work | None:
        if peer in self.lost:
            return None
        self.traffic.sent_bytes += values.nbytes
        try:
            return dist.isend(values, self._global_ranks[peer], self.group)
        except RuntimeError as error:
            self._handle_lost_peer(peer, error)
            return None

    def _receive(self, buffer: Tensor, peer: int) -> dist.Work | None:
        if peer in self.lost:
            return None
        try:
            return dist.irecv(buffer, self._global_ranks[peer], self.group)
        except RuntimeError as error:
            self._handle_lost_peer(peer, error)
            return None

    def _finish(self, bucket: _Bucket) -> None:
        """Wait for all messages of a bucket."""
        start_s = time.monotonic()
        bucket.missing_from = [
            message.peer for message in bucket.received if not self._wait(message)
        ]
        bucket.missing_to = [message.peer for message in bucket.sent if not self._wait(message)]
        self.traffic.waited_s += time.monotonic() - start_s

    def _compute_lost_weight(self, bucket: _Bucket, mixing: MixingMatrix) -> float:
        """Return the weight of lost ranks, which is added to the self-weight.

        A row-stochastic matrix stays row-stochastic. Push-sum matrices are column-stochastic, so a
        rank keeps what it would have sent. Otherwise values and weights would grow without bound.
        """
        if not bucket.missing_from and not bucket.missing_to:
            return 0.0
        if mixing.is_row_stochastic:
            row = dict(mixing.row(self._rank))
            return sum(row[peer] for peer in bucket.missing_from)
        return sum(dict(mixing.row(peer))[self._rank] for peer in bucket.missing_to)

    def _wait(self, message: _Message) -> bool:
        if message.work is None:
            return False
        try:
            message.work.wait()
        except RuntimeError as error:
            self._handle_lost_peer(message.peer, error)
            return False
        return True

    def _handle_lost_peer(self, peer: int, error: RuntimeError) -> None:
        if not self._tolerate_failures:
            raise self.monitor.diagnose(error, self._global_ranks[peer]) from None
        self.lost.add(peer)


class DoublingMixer(ProcessMixer):
    """A mixer that uses recursive doubling for wide lattices and the complete graph.

    Partial sums are forwarded, so a lost rank affects more than its neighbors, and training cannot
    continue without it. Each rank sums in a different order. Sums of half-precision values are
    forwarded in float32, which never takes more bytes than sending to all neighbors directly.
    """

    def start(self, x_P: Tensor, step: int) -> ExchangeHandle:
        """Post the first messages of a gossip round. See `Mixer.start`.

        Raises:
            MissingRankError: From the returned handle, if another rank exited or timed out.
        """
        doubling = find_doubling_plan(self._get_mixing(step))
        return super().start(x_P, step) if doubling is None else self._start_doubling(x_P, doubling)

    def _start_doubling(self, x_P: Tensor, doubling: DoublingPlan) -> ExchangeHandle:
        self.monitor.num_exchanges += 1
        first, *others = doubling.rounds
        buckets = [self._post_to(x_P, part, first) for part in self._split_into_buckets(x_P)]

        def wait(into: Tensor | None = None) -> Tensor:
            # The window sum doubles in width each round. Extra partial sums go into the result.
            sum_P = upcast_half(x_P.clone())
            posted = buckets
            result_P = torch.empty_like(x_P) if into is None else into
            total_P = upcast_half(result_P)
            for next_round in (*others, None):
                following = []
                for bucket in posted:
                    part = bucket.part
                    self._finish(bucket)
                    if posted is buckets:  # only now: the output may alias the sent tensor
                        self_weight = doubling.self_weight - doubling.weight
                        torch.mul(upcast_half(x_P[part]), self_weight, out=total_P[part])
                    wider, *parts = bucket.received
                    sum_P[part].add_(wider.values)
                    for message in parts:
                        total_P[part].add_(message.values, alpha=doubling.weight)
                    self._release_buffers(bucket)
                    if next_round is not None:
                        following.append(self._post_to(sum_P, part, next_round))
                posted = following
            total_P.add_(sum_P, alpha=doubling.weight)
            return total_P if total_P is result_P else result_P.copy_(total_P)

        return wait

    def _post_to(self, x_P: Tensor, part: slice, doubling_round: DoublingRound) -> _Bucket:
        sources, targets = (
            get_peers(self._rank, self._num_ranks)
            for get_peers in (doubling_round.sources, doubling_round.targets)
        )
        return self._post(x_P, part, sources, targets)
