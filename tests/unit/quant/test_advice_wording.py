"""Advice that a reader can follow."""

import pytest
import torch
from torch import nn

from mlscale.quant import probe_model
from mlscale.quant.probe.answer import answer_probe
from mlscale.quant.probe.report.recommendation import describe_recommendation
from mlscale.quant.survey.run import adapt_advice


@pytest.mark.parametrize(
    ("message", "start"),
    [
        ("no tokenizer was found; pass --tokenizer NAME", "no tokenizer was found; `mlscale"),
        ("the heads are unknown: pass --num-heads N", "the heads are unknown; `mlscale"),
        ("check --ckpt; lower --seq-len", "check --ckpts; lower --seq-len"),
    ],
)
def test_survey_recommends_only_its_own_flags(message, start):
    assert adapt_advice(message).startswith(start)


def probe(**options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 256), nn.Linear(256, 1))
    scale = torch.where(torch.arange(32) < 2, 300.0, 1.0)
    model[0].weight.data /= scale
    return probe_model(model, list(torch.randn(4, 32, 32) * scale), **options)


def test_probe_does_not_call_a_large_gain_uncertain():
    result = probe(keep_budget=30)
    answer = answer_probe({"tables": result.tables, "protocol": result.protocol})
    assert "more than 99%" in answer
    assert "uncertain" not in answer


def test_probe_says_why_it_does_not_keep_the_most_sensitive_layer():
    result = probe(keep_budget=0.1)
    fact = describe_recommendation(result.tables, result.protocol)["not kept"]
    assert fact.startswith("0,")
    assert "because it does not fit in the size budget" in fact
