"""Rounds that end after a fixed time, for `Gossip` in a custom training loop."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

import torch

from mlscale.decentral.algorithms.outer_sync import OuterSync


def gather_values(sync: OuterSync, values: Sequence[float]) -> list[list[float]]:
    """Return every replica's values, by rank. This blocks until all replicas have called it."""
    sync.wait()  # a large message in flight would delay the small ones
    num_ranks = sync.exchange.peers.locate(sync.x)[1]
    sent = torch.tensor([[list(values)] * num_ranks], dtype=torch.float64, device=sync.x.device)
    gathered: list[list[float]] = sync.exchange.peers.start_all_to_all(sent)()[0].tolist()
    return gathered


class TimedRounds:
    """Ends each interval of an `OuterSync` by this rank's clock.

    Args:
        sync: The algorithm.
        round_seconds: The duration of a round.
        enter_exchange: Returns the context in which an interval ends.

    Attributes:
        num_examples: The examples that this rank has processed in the current interval.
    """

    def __init__(
        self,
        sync: OuterSync,
        round_seconds: float,
        enter_exchange: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._sync = sync
        self._enter_exchange = enter_exchange
        self._interval_s = round_seconds / sync.intervals_per_round
        self._start_s = time.monotonic()
        self.num_examples = 0.0

    def after_step(self, num_examples: float) -> None:
        """Count a step's examples, and end the interval if its time has passed."""
        self.num_examples += num_examples
        if time.monotonic() - self._start_s >= self._interval_s:
            self._end_interval(is_finished=False)

    def finish(self) -> None:
        """Take part in the other ranks' rounds until all have called this."""
        while not self._end_interval(is_finished=True):
            pass

    def _end_interval(self, *, is_finished: bool) -> bool:
        """End an interval, and return whether all ranks are finished."""
        with self._enter_exchange():
            rows = gather_values(self._sync, (self.num_examples, is_finished))
            if total := sum(count for count, _ in rows):
                self._sync.end_interval(self.num_examples, total)
        self.num_examples = 0.0
        self._start_s = time.monotonic()
        return all(finished for _, finished in rows)
