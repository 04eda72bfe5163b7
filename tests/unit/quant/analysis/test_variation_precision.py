"""Tests that wide outputs, which are summed in float32, give the statistics of float64."""

from dataclasses import asdict

import pytest
import torch

from mlscale.quant.analysis import variation
from mlscale.quant.analysis.forward import ForwardOutput


@pytest.mark.parametrize("kind", ["classes", "scores", "hidden states"])
@pytest.mark.parametrize(("offset", "scale"), [(0, 1), (288, 0.1), (0, 1e-25), (0, 1e25)])
def test_variation_accumulator_matches_float64(monkeypatch, kind, offset, scale):
    def summarize():
        rng = torch.Generator().manual_seed(0)
        accumulator = variation.VariationAccumulator()
        for _ in range(3):
            values, noise = scale * torch.randn(2, 16, 2_000, generator=rng)
            outputs = (ForwardOutput(kind, offset + x) for x in (values, values + noise / 100))
            accumulator.add(*outputs)
        return asdict(accumulator.summarize())

    actual = summarize()
    monkeypatch.setattr(variation, "MIN_FLOAT32_NUMEL", 10**9)
    assert actual == pytest.approx(summarize(), rel=1e-3)
