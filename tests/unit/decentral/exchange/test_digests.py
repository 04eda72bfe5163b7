"""The digests that tell whether a tensor has changed, and that checkpoints store."""

import pytest
import torch

from mlscale.decentral.exchange.digests import CHUNK_SIZE, compute_digests


def wrap(value):
    return (value + 2**63) % 2**64 - 2**63


def test_digest_matches_python_integers():
    expected = 0
    for factor, value in enumerate([3, -5, 7], 1):
        for _ in range(3):
            factor = wrap(factor * 0x2545F4914F6CDD1D)
            factor ^= factor >> 29
        expected = wrap(expected + (factor | 1) * value)
    assert compute_digests([torch.tensor([3, -5, 7], dtype=torch.int32)]) == [expected]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_digest_changes_with_order_signs_and_single_values(dtype):
    values = torch.randn(2, CHUNK_SIZE, generator=torch.Generator().manual_seed(0)).to(dtype)
    edited = values.clone()
    edited[1, 17] += 1
    variants = [values, values.flip(0), values.flip(1), -values, edited, values[:0]]
    assert len(set(compute_digests(variants))) == len(variants)
    assert compute_digests([values.T.contiguous().T]) == compute_digests([values])
