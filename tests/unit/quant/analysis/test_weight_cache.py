"""Tests for simulated int8 weights and their cache."""

import platform

import pytest
import torch

from mlscale.quant.analysis import weight_cache
from mlscale.quant.analysis.weight_cache import Int8WeightCache, SimulatedInt8Weight


@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs oneDNN for x86")
@pytest.mark.parametrize("is_transposed", [False, True])
def test_split_matmul_gives_the_float32_result(monkeypatch, is_transposed):
    torch.manual_seed(0)
    inputs = torch.randn(256, 1024) ** 3
    inputs[1], inputs[2, 5], inputs[3, 7] = 0.0, torch.nan, torch.inf
    weight = torch.randn(1024, 512).T if is_transposed else torch.randn(512, 1024)
    monkeypatch.setattr(weight_cache, "can_use_int_mm", lambda *_: False)
    monkeypatch.setattr(weight_cache, "prefers_split_matmul", lambda *_: False)
    expected = SimulatedInt8Weight(weight).matmul(inputs)
    monkeypatch.setattr(weight_cache, "prefers_split_matmul", lambda *_: True)
    monkeypatch.delattr(weight_cache, "multiply_by_codes")
    actual = SimulatedInt8Weight(weight).matmul(inputs)
    is_finite = inputs.isfinite().all(dim=1)
    assert torch.equal(actual[is_finite], expected[is_finite])
    assert not actual[~is_finite].isfinite().any()


def test_cache_keeps_the_first_weights_that_fit():
    weight, cache = torch.randn(8, 16), Int8WeightCache(200)

    def is_kept(name):
        return cache.quantize(name, weight) is cache.quantize(name, weight)

    assert (is_kept("first"), is_kept("second")) == (True, False)
