"""The sum of the replicas' updates of one fragment, sent in a smaller dtype with error feedback.

It takes two all-to-all exchanges. In the first, each replica receives one shard of every update and
sums them in float32. In the second, it sends that sum to all. Each replica therefore sends as many
values as in a ring all-reduce, and all decode the same bytes. The rounding errors of both exchanges
are added to the next update.

The arithmetic works on one tile of a shard at a time. Whole-model temporaries would take several
times the model's memory, and on a CPU more time than the exchanges.

Shape letters: R replicas in this process; N replicas; P parameters; L parameters of a fragment;
T parameters of a tile; S encoded bytes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from enum import IntEnum

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.decentral.algorithms.sync_options import SyncDtype
from mlscale.decentral.compression.transfer_dtypes import ShardFormat
from mlscale.decentral.exchange.mixer import AllToAll


class Phase(IntEnum):
    """The exchange that is in progress."""

    IDLE = 0
    SCATTER = 1
    GATHER = 2


class ShardedSum:
    """Sums one fragment at a time: call `scatter`, `gather`, and then `take_sum`.

    Args:
        x: (..., P) flat parameters, which give the shape and the device.
        peers: Performs the exchanges.
        dtype: The dtype of the messages.
        num_fragments: The number of parts of the model that are summed separately.

    Attributes:
        peers: It may be replaced while no exchange is in progress.
        error: (..., P) rounding errors that were not sent yet, or None for float32.
        phase: The exchange that is in progress.
        fragment: The index of the latest fragment.
        received_RNS: The messages of that exchange, after `wait`.
    """

    def __init__(self, x: Tensor, peers: AllToAll, dtype: SyncDtype, num_fragments: int) -> None:
        self._x = x
        self.peers = peers
        self._dtype = dtype
        self._fragment_size = math.ceil(x.shape[-1] / num_fragments)
        self.error = None if dtype == "float32" else torch.zeros_like(x)
        self.phase = Phase.IDLE
        self.fragment = 0
        self.received_RNS = torch.empty(0, dtype=torch.uint8)
        self._receive: Callable[[], Tensor] | None = None

    @property
    def num_ranks(self) -> int:
        """N."""
        return self.peers.locate(self._x)[1]

    @property
    def offset(self) -> int:
        """The position of the current fragment in the flat parameters."""
        return self.fragment * self._fragment_size

    def select(self, values: Tensor) -> Tensor:
        """Return a view (R, L) of the current fragment of a tensor (..., P)."""
        rows = values if values.ndim == 2 else values.unsqueeze(0)
        return rows[:, self.offset : self.offset + self._fragment_size]

    def scatter(self, fragment: int, outer: Tensor, weight: float) -> None:
        """Send each replica its shard of this replica's update, `weight * (outer - x)`."""
        self.fragment = fragment
        x_RL, outer_RL = self.select(self._x), self.select(outer)
        shard = self._get_format()
        sent_RNS = x_RL.new_empty((len(x_RL), self.num_ranks, shard.num_bytes), dtype=torch.uint8)
        for rank, tile, columns in self._iterate_tiles(shard):
            update_RT = (outer_RL[:, columns] - x_RL[:, columns]).mul_(weight).float()
            if self.error is not None:
                update_RT += self.select(self.error)[:, columns]
            width = update_RT.shape[1]
            padding = tile.stop - tile.start - width
            padded_RT = F.pad(update_RT, (0, padding)) if padding else update_RT
            shard.encode(padded_RT, sent_RNS[:, rank], tile)
            if self.error is not None:  # keep what the encoding lost for the next update
                update_RT -= shard.decode(sent_RNS[:, rank], tile)[:, :width]
                self.select(self.error)[:, columns] = update_RT
        self._receive = self.peers.start_all_to_all(sent_RNS)
        self.phase = Phase.SCATTER

    def gather(self) -> None:
        """Sum the received shards, and send the sum to all replicas."""
        self.wait()
        shard = self._get_format()
        ranks, _ = self.peers.locate(self._x)
        sent_RNS = torch.empty_like(self.received_RNS)
        for tile in shard.split_into_tiles(self._x.device):
            sum_RT = shard.decode(self.received_RNS, tile).sum(dim=1)
            shard.encode(sum_RT, sent_RNS[:, 0], tile)
            if self.error is not None:  # the replica that rounded a sum keeps its error
                residual_RT = sum_RT.sub_(shard.decode(sent_RNS[:, 0], tile))
                for row, rank in enumerate(ranks):
                    error_T = self.select(self.error)[row, _get_columns(shard, rank, tile)]
                    error_T += residual_RT[row, : len(error_T)]
        sent_RNS[:, 1:] = sent_RNS[:, :1].clone()  # the same sum for every replica
        self._receive = self.peers.start_all_to_all(sent_RNS)
        self.phase = Phase.GATHER

    def take_sum(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield each tile's range in the fragment and its sum (R, T), and end the exchange."""
        self.wait()
        shard = self._get_format()
        x_RL = self.select(self._x)
        for rank, tile, columns in self._iterate_tiles(shard):
            width = x_RL[:, columns].shape[1]
            yield columns, shard.decode(self.received_RNS[:, rank], tile)[:, :width]
        self.phase = Phase.IDLE
        self.received_RNS = torch.empty(0, dtype=torch.uint8)

    def wait(self) -> None:
        """Wait for the exchange in progress."""
        receive, self._receive = self._receive, None
        if receive is not None:
            self.received_RNS = receive()

    def abandon(self, error: Tensor | None) -> None:
        """Forget an exchange that has failed, and return to the rounding errors before it."""
        self.error = error
        self.phase = Phase.IDLE
        self._receive = None

    def _iterate_tiles(self, shard: ShardFormat) -> Iterator[tuple[int, slice, slice]]:
        """Yield the rank that sums each tile, and its range in that shard and in the fragment."""
        for rank in range(self.num_ranks):
            for tile in shard.split_into_tiles(self._x.device):
                yield rank, tile, _get_columns(shard, rank, tile)

    def _get_format(self) -> ShardFormat:
        return ShardFormat.for_size(self._dtype, math.ceil(self._fragment_size / self.num_ranks))


def _get_columns(shard: ShardFormat, rank: int, tile: slice) -> slice:
    """Return a tile's range in the fragment. Because of padding, it may reach beyond the end."""
    offset = rank * shard.num_values
    return slice(offset + tile.start, offset + tile.stop)
