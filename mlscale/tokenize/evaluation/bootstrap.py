"""Intervals of rates over words, from resamples of the words.

Shape letters: W words; K counts of a word; B resamples.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from threadpoolctl import threadpool_limits

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from numpy.typing import NDArray

NUM_RESAMPLES = 10_000
MIN_RESAMPLES = 100
MAX_DRAWS = 100_000_000
"""Words drawn over all resamples; many words get fewer resamples, down to the least."""
CHUNK_DRAWS = 500_000
"""Words drawn at once: stays in the cache, changes no result."""
MIN_UNITS_FOR_COVERAGE = 30
"""With fewer words, lines or texts, a note warns that percentile intervals are too narrow."""


def note_small_samples(sizes: Iterable[tuple[str, int]], note: Callable[[str], None]) -> None:
    """Warn about each (description, number of units) that is too small for the bootstrap."""
    for description, num_units in sizes:
        if num_units < MIN_UNITS_FOR_COVERAGE:
            note(
                f"too few {description} for reliable intervals ({num_units}): the bootstrap is too "
                f"narrow below about {MIN_UNITS_FOR_COVERAGE}"
            )


def resampled_sums(
    counts_WK: NDArray[np.int64], *, num_resamples: int = NUM_RESAMPLES, seed: int = 0
) -> NDArray[np.float64]:
    """Return the sums of each resample of W words, drawn with replacement.

    All K counts are summed over the same words, so what is compared in them is paired.

    Args:
        counts_WK: (W, K) counts.
        num_resamples: How many; `MAX_DRAWS` may allow fewer.
        seed: Of the draws.

    Returns:
        (B, K) sums.
    """
    num_words = len(counts_WK)
    num_resamples = min(num_resamples, max(MIN_RESAMPLES, MAX_DRAWS // num_words))
    rng, at_once = np.random.default_rng(seed), max(1, CHUNK_DRAWS // num_words)
    small_WK = counts_WK.astype(np.float32)  # exact for sums below 2^24
    sums = []
    with threadpool_limits(1):  # for products this small more threads wait more than they work
        for done in range(0, num_resamples, at_once):
            size = min(at_once, num_resamples - done)
            drawn_BW = rng.integers(0, num_words, (size, num_words), dtype=np.int32)
            drawn_BW += num_words * np.arange(size, dtype=np.int32)[:, None]
            times = np.bincount(drawn_BW.ravel(), minlength=size * num_words)
            sums.append(times.reshape(size, num_words).astype(np.float32) @ small_WK)
    return np.concatenate(sums).astype(np.float64)


def interval(values_B: NDArray[np.float64]) -> tuple[float, float] | None:
    """Return the 95 % percentile interval of a rate; None where a resample has none."""
    if np.isnan(values_B).any():
        return None
    low, high = np.percentile(values_B, [2.5, 97.5])
    return float(low), float(high)
