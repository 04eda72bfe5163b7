"""Local SGD and DiLoCo with compressed, overlapped or weighted synchronization.

Shape letters: R replicas in this process; P parameters; L parameters of a fragment; T parameters
of a tile; F fragments.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.sync_options import SyncOptions
from mlscale.decentral.exchange.mixer import GossipMixer
from mlscale.decentral.exchange.sharded_sum import Phase, ShardedSum

if TYPE_CHECKING:
    from mlscale.decentral.exchange.round_tally import RoundTally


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
        exchange: Sums the updates. Its peers may be replaced between rounds if there is no overlap.
        num_fragments: The number of parts of the model that are synchronized separately.
        intervals_per_round: The number of intervals in a round.
        is_automatic: Whether intervals end after fixed numbers of steps. Otherwise the caller ends
            them.
        outer: (..., P) outer parameters.
        momentum: (..., P) outer momentum.
        round_tally: Weights the replicas in a custom training loop, and knows what its script has
            written.
        on_global_average: Called on all ranks in each round, while no exchange is in progress, to
            synchronize what is not a parameter.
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
        self._options = options
        self._inner_steps = inner_steps
        self._lr = outer_lr
        self._beta = outer_momentum
        self.num_fragments = options.count_fragments(inner_steps)
        self.exchange = ShardedSum(x, mixer, options.dtype, self.num_fragments)
        self.intervals_per_round = 2 * self.num_fragments if options.overlap else 1
        self.is_automatic = options.round_seconds is None
        self.outer = x.clone()
        self.momentum = torch.zeros_like(x)
        self._num_intervals = 0
        self._own_examples_F = [0.0] * self.num_fragments
        self._all_examples_F = [0.0] * self.num_fragments
        self._sent_RL = self.exchange.select(x)[:, :0].clone()
        self.round_tally: RoundTally | None = None
        self.on_global_average: Callable[[], None] | None = None
        self._receive_written: Callable[[], list[tuple[int, int]]] | None = None
        self._written: list[tuple[int, int]] = []

    def after_step(self, lr: float) -> None:
        """End the intervals that are due."""
        num_due = (self.step + 1) * self.intervals_per_round // self._inner_steps
        while self.is_automatic and self._num_intervals < num_due:
            own, mean = (1, 1) if self.round_tally is None else self.round_tally.take_samples()
            self.end_interval(own, mean * self.exchange.num_ranks)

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
        elif self.exchange.phase is Phase.SCATTER:
            self.exchange.gather()
        self._num_intervals += 1

    def flush(self) -> None:
        """Complete and apply the synchronization in progress. All replicas must call this."""
        if self.exchange.phase is Phase.SCATTER:
            self.exchange.gather()
        if self.exchange.phase is Phase.GATHER:
            self._take_outer_step()

    def wait(self) -> None:
        """Wait for the exchange in progress, without applying it."""
        self.exchange.wait()
        receive_written, self._receive_written = self._receive_written, None
        if receive_written is not None:
            self._written = receive_written()

    def reset(self) -> None:
        """Discard this replica's unsynchronized progress."""
        self.x.copy_(self.outer)
        if self.exchange.error is not None:
            self.exchange.error.zero_()

    def state_dict(self) -> dict[str, Tensor]:
        """Return the outer optimizer, the rounding error and the synchronization in progress."""
        self.wait()
        exchange = self.exchange
        tensors = {"old": self.outer, "outer_momentum": self.momentum}
        if exchange.error is not None:
            tensors["error"] = exchange.error
        tensors["position"] = torch.tensor([self._num_intervals, exchange.phase, exchange.fragment])
        examples_2F = [self._own_examples_F, self._all_examples_F]
        tensors["examples"] = torch.tensor(examples_2F, dtype=torch.float64)
        if exchange.phase is not Phase.IDLE:
            tensors |= {"received": exchange.received_RNS, "sent": self._sent_RL}
            if self._written:
                tensors["written"] = torch.tensor(self._written)
        return tensors

    def load_state_dict(self, tensors: dict[str, Tensor], step: int) -> None:
        """Restore the result of `state_dict`, which was saved at the given step."""
        self.wait()
        exchange = self.exchange
        self.step = step
        self.outer.copy_(tensors["old"])
        self.momentum.copy_(tensors["outer_momentum"])
        if exchange.error is not None:
            exchange.error.copy_(tensors["error"])
        self._num_intervals, phase, exchange.fragment = tensors["position"].tolist()
        self._own_examples_F, self._all_examples_F = tensors["examples"].tolist()
        exchange.phase = Phase(phase)
        if exchange.phase is not Phase.IDLE:
            exchange.received_RNS = tensors["received"].to(self.x.device)
            self._sent_RL = tensors["sent"].to(self.x.device)
            self._written = tensors["written"].tolist() if "written" in tensors else []

    def _synchronize(self) -> None:
        """Synchronize the whole model. If replaceable peers fail, the interval can end again."""
        error = self.exchange.error  # The exchange overwrites it, so a retry needs a copy.
        if error is not None and self.exchange.peers is not self.mixer:
            error = error.clone()
        try:
            self._scatter(0)
            self.flush()
        except BaseException:
            self.exchange.abandon(error)
            raise

    def _scatter(self, fragment: int) -> None:
        """Start summing the weighted updates of a fragment."""
        if not fragment and self.on_global_average is not None:
            self.on_global_average()
        weight = self._own_examples_F[fragment] / self._all_examples_F[fragment]
        self._own_examples_F[fragment] = self._all_examples_F[fragment] = 0.0
        if self.round_tally is not None:
            self._receive_written = self.round_tally.share_writes(fragment)
        self.exchange.scatter(fragment, self.outer, weight)
        if self._options.overlap:
            self._sent_RL = self.exchange.select(self.x).clone()

    def _take_outer_step(self) -> None:
        """Update the current fragment with the sum of its updates."""
        self.wait()
        fragments = [self.exchange.select(item) for item in (self.x, self.outer, self.momentum)]
        for columns, delta_RT in self.exchange.take_sum():
            x_RT, outer_RT, momentum_RT = (values_RL[:, columns] for values_RL in fragments)
            offset = self.exchange.offset + columns.start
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
