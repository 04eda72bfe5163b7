"""Local SGD and DiLoCo with compressed, overlapped or weighted synchronization.

The sum of the replicas' updates takes two all-to-all exchanges. In the first, each replica receives
one shard of every update and sums them in float32. In the second, it sends that sum to all. Each
replica therefore sends as many values as in a ring all-reduce, and all decode the same bytes. The
rounding errors of both exchanges are added to the next update (error feedback).

The arithmetic works on one tile of a shard at a time. Whole-model temporaries would take several
times the model's memory, and on a CPU more time than the exchanges.

Shape letters: R replicas in this process; N replicas; P parameters; L parameters of a fragment;
T parameters of a tile; S encoded bytes; F fragments.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.sync_options import SyncOptions
from mlscale.decentral.compression.transfer_dtypes import ShardFormat
from mlscale.decentral.exchange.mixer import AllToAll, GossipMixer

if TYPE_CHECKING:
    from mlscale.decentral.exchange.round_tally import RoundTally


class _Phase(IntEnum):
    """The exchange that is in progress."""

    IDLE = 0
    SCATTER = 1
    GATHER = 2


class OuterSync(Algorithm):
    """Takes DiLoCo's outer step. With a learning rate of 1 and no momentum, that is local SGD.

    Replica i is weighted by its fraction w_i of the examples since the last synchronization:

        delta = sum_i w_i (outer - x_i)
        momentum <- outer_momentum momentum + delta
        outer <- outer - outer_lr (delta + outer_momentum momentum)

    A round consists of intervals, each of which ends with `end_interval`. Without overlap, there is
    one, and its end synchronizes the whole model: x <- outer. With overlap, each fragment has two,
    one per exchange, and its outer step is applied after both. The replica keeps the progress that
    it made in the meantime, x <- outer + (x - x_sent), so that no local step is lost. The paper
    interpolates between x and the outer parameters instead.

    Source: Douillard et al. 2025 (Streaming DiLoCo, arXiv 2501.18512) for the staggered fragments.

    Args:
        x: (..., P) flat parameters.
        mixer: Exchanges tensors between replicas.
        options: The dtype, and whether to overlap.
        inner_steps: Steps per round.
        outer_lr: Learning rate of the outer optimizer.
        outer_momentum: Nesterov momentum of the outer optimizer.

    Attributes:
        peers: Performs the exchanges. It may be replaced between rounds if there is no overlap.
        num_fragments: The number of parts of the model that are synchronized separately.
        intervals_per_round: The number of intervals in a round.
        is_automatic: Whether intervals end after fixed numbers of steps. Otherwise the caller ends
            them.
        outer: (..., P) outer parameters.
        momentum: (..., P) outer momentum.
        round_tally: Weights the replicas in a custom training loop, and knows what its script has
            written.
    """

    def __init__(
        self,
        x: Tensor,
        mixer: GossipMixer,
        options: SyncOptions,
        *,
        inner_steps: int,
        outer_lr: float,
        outer_momentum: float,
    ) -> None:
        super().__init__(x, mixer)
        self.peers: AllToAll = mixer
        self._options = options
        self._inner_steps = inner_steps
        self._lr = outer_lr
        self._beta = outer_momentum
        self.num_fragments = options.count_fragments(inner_steps)
        self._fragment_size = math.ceil(x.shape[-1] / self.num_fragments)
        self.intervals_per_round = 2 * self.num_fragments if options.overlap else 1
        self.is_automatic = options.round_seconds is None
        self.outer = x.clone()
        self.momentum = torch.zeros_like(x)
        self._error = None if options.dtype == "float32" else torch.zeros_like(x)
        self._num_intervals = 0
        self._phase = _Phase.IDLE
        self._fragment = 0
        self._own_examples_F = [0.0] * self.num_fragments
        self._all_examples_F = [0.0] * self.num_fragments
        self._receive: Callable[[], Tensor] | None = None
        self._received_RNS = torch.empty(0, dtype=torch.uint8)
        self._sent_RL = self._get_rows(x)[:, :0].clone()
        self.round_tally: RoundTally | None = None
        self._receive_written: Callable[[], list[tuple[int, int]]] | None = None
        self._written: list[tuple[int, int]] = []

    def after_step(self, lr: float) -> None:
        """End the intervals that are due."""
        num_due = (self.step + 1) * self.intervals_per_round // self._inner_steps
        while self.is_automatic and self._num_intervals < num_due:
            own, mean = (1, 1) if self.round_tally is None else self.round_tally.take_samples()
            self.end_interval(own, mean * self._num_ranks)

    def end_interval(self, own_examples: float, all_examples: float) -> None:
        """Advance the synchronization. All replicas must call this equally often.

        Args:
            own_examples: The examples that this replica processed in the interval.
            all_examples: Their positive sum over all replicas.
        """
        self._own_examples_F = [count + own_examples for count in self._own_examples_F]
        self._all_examples_F = [count + all_examples for count in self._all_examples_F]
        if not self._options.overlap:
            self._synchronize()
        elif self._num_intervals % 2 == 0:  # finish the previous fragment, and start the next
            self.flush()
            self._scatter(self._num_intervals // 2 % self.num_fragments)
        elif self._phase is _Phase.SCATTER:
            self._gather()
        self._num_intervals += 1

    def flush(self) -> None:
        """Complete and apply the synchronization in progress. All replicas must call this."""
        if self._phase is _Phase.SCATTER:
            self._gather()
        if self._phase is _Phase.GATHER:
            self._apply()

    def wait(self) -> None:
        """Wait for the exchange in progress, without applying it."""
        receive, self._receive = self._receive, None
        if receive is not None:
            self._received_RNS = receive()
        receive_written, self._receive_written = self._receive_written, None
        if receive_written is not None:
            self._written = receive_written()

    def reset(self) -> None:
        """Discard this replica's unsynchronized progress."""
        self.x.copy_(self.outer)
        if self._error is not None:
            self._error.zero_()

    def state_dict(self) -> dict[str, Tensor]:
        """Return the outer optimizer, the rounding error and the synchronization in progress."""
        self.wait()
        tensors = {"old": self.outer, "outer_momentum": self.momentum}
        if self._error is not None:
            tensors["error"] = self._error
        tensors["position"] = torch.tensor([self._num_intervals, self._phase, self._fragment])
        examples_2F = [self._own_examples_F, self._all_examples_F]
        tensors["examples"] = torch.tensor(examples_2F, dtype=torch.float64)
        if self._phase is not _Phase.IDLE:
            tensors |= {"received": self._received_RNS, "sent": self._sent_RL}
            if self._written:
                tensors["written"] = torch.tensor(self._written)
        return tensors

    def load_state_dict(self, tensors: dict[str, Tensor], step: int) -> None:
        """Restore the result of `state_dict`, which was saved at the given step."""
        self.wait()
        self.step = step
        self.outer.copy_(tensors["old"])
        self.momentum.copy_(tensors["outer_momentum"])
        if self._error is not None:
            self._error.copy_(tensors["error"])
        self._num_intervals, phase, self._fragment = tensors["position"].tolist()
        self._own_examples_F, self._all_examples_F = tensors["examples"].tolist()
        self._phase = _Phase(phase)
        if self._phase is not _Phase.IDLE:
            self._received_RNS = tensors["received"].to(self.x.device)
            self._sent_RL = tensors["sent"].to(self.x.device)
            self._written = tensors["written"].tolist() if "written" in tensors else []

    def _synchronize(self) -> None:
        """Synchronize the whole model. If replaceable peers fail, the interval can end again."""
        error = self._error  # `_scatter` overwrites it, so a retry needs a copy
        if error is not None and self.peers is not self.mixer:
            error = error.clone()
        try:
            self._scatter(0)
            self.flush()
        except BaseException:
            self._error = error
            self._phase = _Phase.IDLE
            self._receive = None
            raise

    def _scatter(self, fragment: int) -> None:
        """Send each replica its shard of this replica's weighted update of a fragment."""
        self._fragment = fragment
        weight = self._own_examples_F[fragment] / self._all_examples_F[fragment]
        self._own_examples_F[fragment] = self._all_examples_F[fragment] = 0.0
        x_RL, outer_RL = self._select(self.x), self._select(self.outer)
        shard = self._get_format()
        sent_RNS = x_RL.new_empty((len(x_RL), self._num_ranks, shard.num_bytes), dtype=torch.uint8)
        for rank, tile, columns in self._iterate_tiles(shard):
            update_RT = (outer_RL[:, columns] - x_RL[:, columns]).mul_(weight).float()
            if self._error is not None:
                update_RT += self._select(self._error)[:, columns]
            width = update_RT.shape[1]
            padding = tile.stop - tile.start - width
            padded_RT = F.pad(update_RT, (0, padding)) if padding else update_RT
            shard.encode(padded_RT, sent_RNS[:, rank], tile)
            if self._error is not None:  # keep what the encoding lost for the next update
                update_RT -= shard.decode(sent_RNS[:, rank], tile)[:, :width]
                self._select(self._error)[:, columns] = update_RT
        if self._options.overlap:
            self._sent_RL = x_RL.clone()
        if self.round_tally is not None:
            self._receive_written = self.round_tally.share_writes(fragment)
        self._receive = self.peers.start_all_to_all(sent_RNS)
        self._phase = _Phase.SCATTER

    def _gather(self) -> None:
        """Sum the received shards, and send the sum to all replicas."""
        self.wait()
        shard = self._get_format()
        ranks, _ = self.peers.locate(self.x)
        sent_RNS = torch.empty_like(self._received_RNS)
        for tile in shard.split_into_tiles(self.x.device):
            sum_RT = shard.decode(self._received_RNS, tile).sum(dim=1)
            shard.encode(sum_RT, sent_RNS[:, 0], tile)
            if self._error is not None:  # the replica that rounded a sum keeps its error
                residual_RT = sum_RT.sub_(shard.decode(sent_RNS[:, 0], tile))
                for row, rank in enumerate(ranks):
                    error_T = self._select(self._error)[row, _get_columns(shard, rank, tile)]
                    error_T += residual_RT[row, : len(error_T)]
        sent_RNS[:, 1:] = sent_RNS[:, :1].clone()  # the same sum for every replica
        self._receive = self.peers.start_all_to_all(sent_RNS)
        self._phase = _Phase.GATHER

    def _apply(self) -> None:
        """Take the outer step of the current fragment."""
        self.wait()
        shard = self._get_format()
        fragments = [self._select(values) for values in (self.x, self.outer, self.momentum)]
        for rank, tile, columns in self._iterate_tiles(shard):
            x_RT, outer_RT, momentum_RT = (values_RL[:, columns] for values_RL in fragments)
            delta_RT = shard.decode(self._received_RNS[:, rank], tile)[:, : x_RT.shape[1]]
            offset = self._fragment * self._fragment_size + columns.start
            for start, stop in self._written:  # These are averaged without the outer step.
                part = slice(max(0, start - offset), max(0, stop - offset))
                outer_RT[:, part] -= delta_RT[:, part]
                delta_RT[:, part] = momentum_RT[:, part] = 0
            # Without fused multiply-adds, the outer parameters are identical on any hardware.
            momentum_RT.mul_(self._beta).add_(delta_RT)
            outer_RT.sub_((momentum_RT * self._beta).add_(delta_RT).mul_(self._lr))
            if self._options.overlap:
                x_RT.sub_(self._sent_RL[:, columns]).add_(outer_RT)
            else:
                x_RT.copy_(outer_RT)
        self._phase = _Phase.IDLE
        self._received_RNS = torch.empty(0, dtype=torch.uint8)

    def _iterate_tiles(self, shard: ShardFormat) -> Iterator[tuple[int, slice, slice]]:
        """Yield the rank that sums each tile, and its range in that shard and in the fragment."""
        for rank in range(self._num_ranks):
            for tile in shard.split_into_tiles(self.x.device):
                yield rank, tile, _get_columns(shard, rank, tile)

    @property
    def _num_ranks(self) -> int:
        return self.peers.locate(self.x)[1]

    def _get_format(self) -> ShardFormat:
        shard_size = math.ceil(self._fragment_size / self._num_ranks)
        return ShardFormat.for_size(self._options.dtype, shard_size)

    def _select(self, values: Tensor) -> Tensor:
        """Return a view (R, L) of the current fragment of a tensor (..., P)."""
        start = self._fragment * self._fragment_size
        return self._get_rows(values)[:, start : start + self._fragment_size]

    @staticmethod
    def _get_rows(values: Tensor) -> Tensor:
        return values if values.ndim == 2 else values.unsqueeze(0)


def _get_columns(shard: ShardFormat, rank: int, tile: slice) -> slice:
    """Return a tile's range in the fragment. Because of padding, it may reach beyond the end."""
    offset = rank * shard.num_values
    return slice(offset + tile.start, offset + tile.stop)
