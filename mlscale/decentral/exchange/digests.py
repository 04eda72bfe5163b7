"""Digests that tell whether tensors differ, between ranks or over time."""

from __future__ import annotations

import functools
from collections.abc import Iterable

import torch
from torch import Tensor

from mlscale.core.training.sharding import get_local

CHUNK_SIZE = 1 << 18
INTEGER_DTYPES = {1: torch.uint8, 2: torch.int16}
"""By element size. Wider elements are read as int32, so that no bit is lost in a product."""


@torch.no_grad()
def compute_digests(tensors: Iterable[Tensor]) -> list[int]:
    """Return a 64-bit digest of each tensor's bits, which does not depend on its device.

    It is a sum with random factors, so that a frozen model on a GPU is neither moved nor copied.
    Checkpoints store these digests.
    """
    digests = []
    for tensor in tensors:
        values = get_local(tensor).detach().contiguous().flatten()
        factors = _get_factors(values.device)
        digest = torch.zeros_like(factors[0])
        if len(values):
            bits = values.view(INTEGER_DTYPES.get(values.element_size(), torch.int32))
            for chunk in bits.split(CHUNK_SIZE):  # type: ignore[no-untyped-call]
                digest = digest * factors[0] + (chunk * factors[: len(chunk)]).sum()
        digests.append(digest)
    return [int(digest) for digest in digests]


@functools.cache
def _get_factors(device: torch.device) -> Tensor:
    """Return odd pseudorandom numbers. A generator's could change between versions of torch."""
    factors = torch.arange(1, CHUNK_SIZE + 1, device="cpu")
    for _ in range(3):
        factors = factors * 0x2545F4914F6CDD1D
        factors = factors ^ (factors >> 29)
    return (factors | 1).to(device)
