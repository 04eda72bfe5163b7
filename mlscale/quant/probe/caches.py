"""Divide spare memory among the caches that speed up the probe."""

from __future__ import annotations

from typing import NamedTuple

from mlscale.quant.analysis.prober import Prober
from mlscale.quant.planning.placement import Placement

GRADIENT_BATCH_BYTES = 2**29
"""Memory that may be spent to run the sequences of the backward pass in batches."""


class CacheSizes(NamedTuple):
    """Bytes for the unquantized outputs, the int8 weights and the batches of the backward pass."""

    references: int
    weights: int
    gradients: int


def plan_caches(prober: Prober, placement: Placement | None, cache_bytes: int) -> CacheSizes:
    """Divide the spare host memory. On another device, only `cache_bytes` is known to be free."""
    if placement is None or placement.device != "cpu":
        return CacheSizes(cache_bytes, cache_bytes, GRADIENT_BATCH_BYTES if cache_bytes else 0)
    # Each weight has plain codes and those of SmoothQuant for each half of the examples.
    num_codes = 3 * sum(linear.weight.numel() for linear in prober.coverage.linears)
    weight_bytes = placement.reserve_cache(num_codes)
    # The sampled rows are freed before the backward pass.
    shared_bytes = placement.reserve_cache(GRADIENT_BATCH_BYTES)
    return CacheSizes(shared_bytes, weight_bytes, shared_bytes)
