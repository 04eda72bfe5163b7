"""Random topologies: EquiStatic circulant graphs, and random matchings resampled every round.

Shape letters: N ranks; M offsets.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from mlscale.core.seeding import make_rng
from mlscale.decentral.graphs.mixing import MixingMatrix


def build_equi_static_graph(num_ranks: int, num_offsets: int, seed: int) -> MixingMatrix:
    """Sample a D-EquiStatic graph, in which rank r receives from M random offsets before it.

    Offsets are sampled independently, and each contributes the weight (1 - 1/N) / M. The
    self-weight is 1 / N. Offsets that would disconnect the graph are resampled.

    Source: Song et al. 2022 (arXiv 2210.07881).
    """
    if num_ranks == 1:
        return MixingMatrix.from_rows([[(0, 1.0)]])
    rng = make_rng(seed, "equi", num_ranks, num_offsets)
    offsets_M = rng.integers(1, num_ranks, num_offsets)
    while math.gcd(num_ranks, *offsets_M.tolist()) > 1:
        offsets_M = rng.integers(1, num_ranks, num_offsets)
    distances, counts = np.unique(offsets_M, return_counts=True)
    weights = counts * (1 - 1 / num_ranks) / num_offsets
    ranks = np.arange(num_ranks)
    receivers = np.repeat(ranks, len(distances))
    return MixingMatrix.from_entries(
        num_ranks,
        np.concatenate([receivers, ranks]),
        np.concatenate([(receivers - np.tile(distances, num_ranks)) % num_ranks, ranks]),
        np.concatenate([np.tile(weights, num_ranks), np.full(num_ranks, 1 / num_ranks)]),
    )


@dataclass(frozen=True, slots=True)
class RandomMatching:
    """A random perfect matching per round. With an odd number of ranks, one rank is idle.

    Each round depends only on the seed and the step, so any step can be accessed directly.

    Attributes:
        damping: The damping factor a in (1 - a) I + a W. With 1, each pair averages exactly.

    Source: Boyd et al. 2006, randomized gossip, with all pairs of a round in parallel.
    """

    name: str
    num_ranks: int
    seed: int = 0
    damping: float = 1.0

    @property
    def period(self) -> None:
        """Always None, because the matching is resampled every round."""
        return

    @property
    def mean_square(self) -> float:
        """The expected contraction of the mean squared distance to the mean in one round.

        A pair's difference is scaled by 1 - a. Two ranks are paired with probability p = 1 / (N -
        1), or 1 / N if one rank is idle. For a = 1 and even N, the factor is 1/2 - 1 / (2 (N - 1)).
        """
        if self.num_ranks == 1:
            return 0.0
        probability = 1 / (self.num_ranks - 1 + self.num_ranks % 2)
        return 1 - (1 - (1 - self.damping) ** 2) * self.num_ranks * probability / 2

    def at(self, step: int) -> MixingMatrix:
        """Return the mixing matrix of a zero-based step."""
        order = make_rng(self.seed, "matching", step).permutation(self.num_ranks)
        half = self.num_ranks // 2
        first, second = order[:half], order[half : 2 * half]
        self_weights_N = np.ones(self.num_ranks)
        self_weights_N[order[: 2 * half]] = 1 - self.damping / 2
        ranks = np.arange(self.num_ranks)
        return MixingMatrix.from_entries(
            self.num_ranks,
            np.concatenate([first, second, ranks]),
            np.concatenate([second, first, ranks]),
            np.concatenate([np.full(2 * half, self.damping / 2), self_weights_N]),
        )
