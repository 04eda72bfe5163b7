"""Exchanges between processes: torch.distributed carries each replica's values to its neighbors.

Each neighbor's message is waited for by itself, so that one who is gone costs only what it would
have sent: in every round from then on its weight goes to the own value.

Shape letters: P parameters; S bytes.
"""

from __future__ import annotations

import functools
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from mlscale.core.distributed import LostRankError, RankMonitor
from mlscale.decentral.exchange.costs import all_reduce_bytes
from mlscale.decentral.exchange.doubling import Doubling, doubling_of
from mlscale.decentral.exchange.flat import wide
from mlscale.decentral.exchange.mixer import Traffic
from mlscale.decentral.exchange.simulated import codec_rng

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.decentral.compression.registry import Codec
    from mlscale.decentral.exchange.doubling import Round
    from mlscale.decentral.exchange.mixer import Wait
    from mlscale.decentral.graphs.mixing import Mixing


@dataclass(slots=True)
class _Message:
    """Values of one bucket from or to one rank; no work where that rank is gone."""

    peer: int
    values: Tensor
    work: dist.Work | None


@dataclass(slots=True)
class _Bucket:
    """Neighboring values with their messages, posted together.

    Attributes:
        part: Where they lie in the flat tensor.
        missing_from: Ranks that sent nothing, being gone.
        missing_to: Ranks that were sent nothing, being gone.
    """

    part: slice
    sent: list[_Message] = field(default_factory=list)
    received: list[_Message] = field(default_factory=list)
    missing_from: list[int] = field(default_factory=list)
    missing_to: list[int] = field(default_factory=list)

    @property
    def arrived(self) -> list[_Message]:
        """What came."""
        return [one for one in self.received if one.peer not in self.missing_from]


class ProcessMixer:
    """Sends to and receives from the neighbors of a round.

    Args:
        rank: The own.
        num_ranks: N.
        round_at: The round of a step, its weights as the algorithm uses them.
        seed: Of the run; draws what codecs round.
        goes_on: Whether the others continue without a rank that is gone.

    Attributes:
        traffic: What was sent and waited for.
        monitor: Knows who is missing when an exchange fails.
        lost: Ranks that are gone.
    """

    bucket_bytes: ClassVar[int] = 1_000_000
    """Of a message: what is summed up is still in the processor's cache."""
    window_buckets: ClassVar[int] = 64
    """Under way at once from a neighbor. Each needs a buffer; each window costs a latency."""

    def __init__(
        self,
        rank: int,
        num_ranks: int,
        round_at: Callable[[int], Mixing],
        seed: int = 0,
        *,
        goes_on: bool = False,
    ) -> None:
        self._rank, self._num_ranks = rank, num_ranks
        self._round_at, self._seed, self._goes_on = round_at, seed, goes_on
        self.traffic = Traffic()
        self.monitor = RankMonitor(rank, num_ranks)
        self.lost: set[int] = set()
        self._neighbours = functools.lru_cache(maxsize=64)(
            lambda mixing: ([source for source, _ in mixing.received(rank)], mixing.targets(rank))
        )
        self._spare: dict[tuple[int, torch.dtype], list[Tensor]] = {}

    def start(self, x_P: Tensor, step: int) -> Wait:
        """Post the exchange; see `Mixer.start`.

        Raises:
            MissingRankError: When waited for: a rank is gone or late, and is needed.
        """
        mixing = self._round_at(step)
        buckets = self._post_round(x_P, mixing)

        def wait(into: Tensor | None = None) -> Tensor:
            if not buckets:
                return x_P if into is None else into.copy_(x_P)
            weights = dict(mixing.row(self._rank))
            total_P = torch.empty_like(x_P) if into is None else into
            for one in buckets:
                self._finish(one)
                own = weights.get(self._rank, 0.0) + self._left_behind(one, mixing)
                part_P = total_P[one.part]
                sum_P = wide(part_P)  # of half precision: rounded once, not at every neighbor
                torch.mul(wide(x_P[one.part]), own, out=sum_P)
                for message in one.arrived:
                    sum_P.add_(message.values, alpha=weights[message.peer])
                if sum_P is not part_P:
                    part_P.copy_(sum_P)
                self._keep(one)
            return total_P

        return wait

    def average(self, x_P: Tensor, step: int, *, into: Tensor) -> Tensor:
        """Exchange one window of buckets after another; see `Mixer.average`.

        Raises:
            MissingRankError: A rank is gone or late, and is needed.
        """
        width = self.window_buckets * max(1, self.bucket_bytes // x_P.element_size())
        for first in range(0, len(x_P), width):
            window = slice(first, first + width)
            self.start(x_P[window], step)(into[window])
        return into

    def start_encoded(self, x_P: Tensor, step: int, codec: Codec) -> tuple[Tensor, Wait]:
        """Post the exchange of encoded values; see `Mixer.start_encoded`.

        Raises:
            LostRankError: When waited for: a neighbor is gone, whose copy is needed.
        """
        mixing, num_parameters = self._round_at(step), len(x_P)
        # Codecs compute on the CPU, wherever the values are.
        encoded_S = codec.encode(x_P.cpu(), codec_rng(self._seed, self._rank, step))
        own_P = codec.decode(encoded_S, num_parameters).to(x_P)
        sent_S = encoded_S.to(x_P.device)
        buckets = self._post_round(sent_S, mixing)

        def wait(into: Tensor | None = None) -> Tensor:
            weights = dict(mixing.row(self._rank))
            total_P = torch.mul(own_P, weights.get(self._rank, 0.0), out=into)
            whole: dict[int, list[Tensor]] = {}
            for one in buckets:
                self._finish(one)
                for peer in one.missing_from:
                    raise LostRankError(peer)
                for message in one.received:
                    whole.setdefault(message.peer, []).append(message.values)
            for peer, parts in whole.items():
                heard_P = codec.decode(torch.cat(parts).cpu(), num_parameters).to(total_P)
                total_P.add_(heard_P, alpha=weights[peer])
            for one in buckets:
                self._keep(one)
            return total_P

        return own_P, wait

    def mean(self, x_P: Tensor) -> Tensor:
        """Return the mean over all ranks; see `Mixer.mean`.

        Raises:
            MissingRankError: A rank is gone or late.
        """
        if self._num_ranks == 1:
            return x_P
        mean_P = wide(x_P.clone())
        began_s = time.monotonic()
        self.monitor.begun += 1
        with self.monitor.watching():
            dist.all_reduce(mean_P)
        self.traffic.waited_s += time.monotonic() - began_s
        self.traffic.sent_bytes += all_reduce_bytes(mean_P.nbytes, self._num_ranks)
        return mean_P.div_(self._num_ranks).to(x_P.dtype)

    def _post_round(self, x_P: Tensor, mixing: Mixing) -> list[_Bucket]:
        self.monitor.begun += 1
        sources, targets = self._neighbours(mixing)
        if not sources and not targets:
            return []
        return [self._post(x_P, part, sources, targets) for part in self._parts(x_P)]

    def _parts(self, x_P: Tensor) -> list[slice]:
        width = max(1, self.bucket_bytes // x_P.element_size())
        return [slice(first, first + width) for first in range(0, len(x_P), width)]

    def _post(self, x_P: Tensor, part: slice, sources: list[int], targets: list[int]) -> _Bucket:
        """Post the messages of a bucket."""
        bucket = _Bucket(part)
        for peer in sources:
            buffer = self._buffer(x_P[part])
            bucket.received.append(_Message(peer, buffer, self._receive(buffer, peer)))
        for peer in targets:
            bucket.sent.append(_Message(peer, x_P[part], self._send(x_P[part], peer)))
        return bucket

    def _buffer(self, like_P: Tensor) -> Tensor:
        """Return a tensor to receive into: one that was used before, as new memory is slow."""
        spare = self._spare.get((len(like_P), like_P.dtype))
        return spare.pop() if spare else torch.empty_like(like_P)

    def _keep(self, bucket: _Bucket) -> None:
        """Keep what was received into for the next exchange."""
        for message in bucket.received:
            key = len(message.values), message.values.dtype
            self._spare.setdefault(key, []).append(message.values)

    def _send(self, values: Tensor, peer: int) -> dist.Work | None:
        if peer in self.lost:
            return None
        self.traffic.sent_bytes += values.nbytes
        try:
            return dist.isend(values, peer)
        except RuntimeError as error:
            self._lose(peer, error)
            return None

    def _receive(self, buffer: Tensor, peer: int) -> dist.Work | None:
        if peer in self.lost:
            return None
        try:
            return dist.irecv(buffer, peer)
        except RuntimeError as error:
            self._lose(peer, error)
            return None

    def _finish(self, bucket: _Bucket) -> None:
        """Wait for all messages of a bucket."""
        began_s = time.monotonic()
        bucket.missing_from = [one.peer for one in bucket.received if not self._wait(one)]
        bucket.missing_to = [one.peer for one in bucket.sent if not self._wait(one)]
        self.traffic.waited_s += time.monotonic() - began_s

    def _left_behind(self, bucket: _Bucket, mixing: Mixing) -> float:
        """Return the weight that goes to the own value for ranks that are gone.

        Where rows sum to 1 they keep doing so. In push-sum columns do: there a rank keeps what it
        would have sent, or values and weights would grow without end.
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
            self._lose(message.peer, error)
            return False
        return True

    def _lose(self, peer: int, error: RuntimeError) -> None:
        if not self._goes_on:
            raise self.monitor.missing(error, peer) from None
        self.lost.add(peer)


class DoublingMixer(ProcessMixer):
    """Makes the rounds of wide lattices and of the complete graph by doubling.

    Sums are passed on, so a rank that is gone or late is missed by more than its neighbors, and
    the others cannot continue without it. Values are added in another order on each rank. Sums of
    half-precision values are passed on in float32, which never takes more bytes than to send to
    all.
    """

    def start(self, x_P: Tensor, step: int) -> Wait:
        """Post the first messages of an exchange; see `Mixer.start`.

        Raises:
            MissingRankError: When waited for: another rank is gone or late.
        """
        doubling = doubling_of(self._round_at(step))
        return super().start(x_P, step) if doubling is None else self._double(x_P, doubling)

    def _double(self, x_P: Tensor, doubling: Doubling) -> Wait:
        self.monitor.begun += 1
        first, *others = doubling.rounds
        buckets = [self._post_to(x_P, part, first) for part in self._parts(x_P)]

        def wait(into: Tensor | None = None) -> Tensor:
            # The own sum over a window grows with each round; parts of it go into the result.
            sum_P, posted = wide(x_P.clone()), buckets
            result_P = torch.empty_like(x_P) if into is None else into
            total_P = wide(result_P)
            for after in (*others, None):
                following = []
                for bucket in posted:
                    part = bucket.part
                    self._finish(bucket)
                    if posted is buckets:  # not before: what is sent may be where the sum goes
                        own = doubling.own_weight - doubling.weight
                        torch.mul(wide(x_P[part]), own, out=total_P[part])
                    wider, *parts = bucket.received
                    sum_P[part].add_(wider.values)
                    for message in parts:
                        total_P[part].add_(message.values, alpha=doubling.weight)
                    self._keep(bucket)
                    if after is not None:
                        following.append(self._post_to(sum_P, part, after))
                posted = following
            total_P.add_(sum_P, alpha=doubling.weight)
            return total_P if total_P is result_P else result_P.copy_(total_P)

        return wait

    def _post_to(self, x_P: Tensor, part: slice, one: Round) -> _Bucket:
        sources, targets = (
            which(self._rank, self._num_ranks) for which in (one.sources, one.targets)
        )
        return self._post(x_P, part, sources, targets)
