"""Tests for the severe degradation warning, with one metric per kind of model output."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.output_error import OUTPUT_METRIC_NAMES
from mlscale.quant.quantize.degradation import (
    compute_logit_error,
    find_severe_degradation,
    find_task_degradation,
)


@pytest.mark.parametrize(
    ("mild", "severe"),
    [
        ({"kl": 0.2}, {"kl": 0.6}),
        ({"perplexity_change": {"value": 0.3}}, {"perplexity_change": {"value": 1.0}}),
        (
            {"hidden_sqnr_db": 10.0, "quantization_error": 0.1},
            {"hidden_sqnr_db": 3.0, "quantization_error": 0.5},
        ),
        ({"score_error": 1.0, "score_spread": 5.0}, {"score_error": 3.0, "score_spread": 5.0}),
        ({"measured": "accuracy", "change": -0.02}, {"measured": "accuracy", "change": -0.2}),
        ({"measured": "perplexity", "change": 0.1}, {"measured": "perplexity", "change": 2.0}),
        (
            {"kind": "function", "measured": "accuracy", "change": -0.2},
            {"measured": "word error rate", "change": 0.2},
        ),
    ],
)
def test_find_severe_degradation_separates_mild_from_severe(
    mild: dict[str, Any], severe: dict[str, Any]
) -> None:
    def find(values: dict[str, Any]) -> list[str]:
        if "measured" in values:
            return find_task_degradation({"kind": "texts", "others": [], **values})
        return find_severe_degradation(dict.fromkeys(OUTPUT_METRIC_NAMES) | values, None)

    assert (len(find(mild)), len(find(severe))) == (0, 1)


def test_compute_logit_error_ignores_offsets_and_masked_logits() -> None:
    expected = torch.tensor([[[-99.0, -101.0, -torch.inf]]])
    actual = torch.tensor([[[0.5, -0.5, -torch.inf]]])
    assert (
        compute_logit_error(ForwardOutput("words", actual), ForwardOutput("words", expected)) == 0.5
    )
