"""Averages over a window of neighboring ranks by doubling: fewer messages, in rounds.

In round j every rank knows the sum over a window of 2^j ranks. It makes that twice as wide with
the sum of one other rank, and where the binary digits of the whole window ask for it, takes a
second one of the same width that lies elsewhere in the window. A window of w ranks so takes
floor(log2 w) rounds and floor(log2 w) + popcount(w) - 1 messages a rank in place of w - 1.

Letters: E entries of a mixing matrix that are not zero; w ranks of a window.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from mlscale.decentral.graphs.mixing import Mixing


@dataclass(frozen=True, slots=True)
class Round:
    """Whose sums a rank receives, all being of as many ranks as its own.

    Args:
        wider_from: Distance to the rank whose sum makes the own one twice as wide.
        part_from: Distance to the rank whose sum goes into the result; None where none does.
    """

    wider_from: int
    part_from: int | None

    def sources(self, rank: int, num_ranks: int) -> list[int]:
        """Return the ranks to receive from, that of the wider sum first."""
        return [(rank + distance) % num_ranks for distance in self._distances]

    def targets(self, rank: int, num_ranks: int) -> list[int]:
        """Return the ranks to send to."""
        return [(rank - distance) % num_ranks for distance in self._distances]

    @property
    def _distances(self) -> list[int]:
        return [self.wider_from] + ([] if self.part_from is None else [self.part_from])


@dataclass(frozen=True, slots=True)
class Doubling:
    """A mixing of all ranks of a window, made by doubling.

    Args:
        own_weight: Of the own value.
        weight: Of each other rank of the window.
        rounds: One after another; the last makes the own sum as wide as it gets.
    """

    own_weight: float
    weight: float
    rounds: tuple[Round, ...]


def doubling_sends(window: int) -> int:
    """Return the messages a rank sends for the sum over `window` ranks in a row, at least 1."""
    return window.bit_length() + window.bit_count() - 2


def doubling_rounds(window: int) -> int:
    """Return how many rounds those messages take, each waiting for the one before."""
    return window.bit_length() - 1


def rounds_for(window: int) -> tuple[Round, ...]:
    """Return the rounds after which every rank has the sum over its window.

    The window begins (w - 1) // 2 ranks before the own. The widest own sum is put so that all
    other parts lie before it; so nothing need be moved to the middle afterwards.

    Args:
        window: w, at least 1.
    """
    widest = 1 << doubling_rounds(window)
    before = (window - 1) // 2 - (window - widest)  # ranks of the widest own sum before the own
    free_to = -before
    rounds = []
    for power in range(doubling_rounds(window)):
        width = 1 << power
        part_from = None
        if window & width:
            # A sum of this width begins before % width ranks before the rank that has it.
            part_from = free_to - width + before % width
            free_to -= width
        rounds.append(Round(-width if before & width else width, part_from))
    return tuple(rounds)


@functools.lru_cache(maxsize=64)
def doubling_of(mixing: Mixing) -> Doubling | None:
    """Return how a round is made by doubling; None where that takes no fewer messages.

    It can be made so where all ranks give the same weight to all others of a window around them.
    """
    num_ranks = mixing.num_ranks
    window = int(mixing.starts[1])
    if window < 2 or doubling_sends(window) >= window - 1:
        return None
    if not np.array_equal(np.diff(mixing.starts), np.full(num_ranks, window)):
        return None
    before = (window - 1) // 2
    distances_E = (mixing.sources_E - mixing.entry_rows + before) % num_ranks
    if distances_E.max() >= window:
        return None
    is_own_E = distances_E == before
    own, others = mixing.weights_E[is_own_E], mixing.weights_E[~is_own_E]
    if len(own) < num_ranks or np.ptp(own) or np.ptp(others):
        return None
    return Doubling(float(own[0]), float(others[0]), rounds_for(window))


def sends_per_rank(mixing: Mixing) -> float:
    """Return the messages that a rank sends in a round, the mean over ranks."""
    doubling = doubling_of(mixing)
    if doubling is None:
        return float(mixing.degrees.mean())
    return doubling_sends(int(mixing.starts[1]))
