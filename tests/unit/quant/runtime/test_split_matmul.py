"""Tests for the int8 matmul that splits activations into a clipped and a sparse part."""

import platform

import pytest
import torch

from mlscale.quant.runtime import split_matmul
from mlscale.quant.runtime.split_matmul import OneDnnUnsignedWeight, multiply_split

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="needs oneDNN for x86")


@pytest.mark.parametrize("large_fraction", [0.0, 0.02, 1.0])
@pytest.mark.parametrize("is_transposed", [False, True])
@pytest.mark.parametrize("shape", [(70, 96, 40), (33, 1, 5), (1, 257, 1), (19, 1001, 67)])
def test_sums_equal_those_of_an_integer_matmul(shape, is_transposed, large_fraction, monkeypatch):
    monkeypatch.setattr(split_matmul, "CHUNK_NUMEL", 1000)
    torch.manual_seed(0)
    num_tokens, num_in, num_out = shape
    codes = torch.randint(-64, 65, (num_tokens, num_in))
    is_large = torch.rand(codes.shape) < large_fraction
    codes[is_large] = torch.randint(-127, 128, codes.shape)[is_large]
    weight = torch.randint(-127, 128, (num_out, num_in))
    weight[0], weight[-1] = 127, -127
    if num_tokens > 2:  # the largest pairs, and tokens without an excess at both ends
        codes[0], codes[1, :2], codes[-1] = 64, 127, -64
    expected = (codes @ weight.T).float()
    if is_transposed:
        codes, weight = codes.T.contiguous().T, weight.T.contiguous().T
    actual = multiply_split(codes.to(torch.int8), weight.to(torch.int8))
    assert torch.equal(actual, expected)


def test_self_check_rejects_a_saturating_or_missing_kernel(monkeypatch):
    assert split_matmul.is_split_matmul_correct()
    multiply = OneDnnUnsignedWeight._multiply
    monkeypatch.setattr(
        OneDnnUnsignedWeight, "_multiply", lambda *args: multiply(*args).clamp(max=2**20)
    )
    assert not split_matmul.is_split_matmul_correct()
    monkeypatch.setattr(torch.ops, "onednn", object())
    assert not split_matmul.is_split_matmul_correct()
