"""Tests for how the probe reads the output of a custom module, and for its short summary."""

import pytest
import torch
from torch import nn

from mlscale.quant import probe_model
from mlscale.quant.probe.outliers import describe_outliers


class Decoder(nn.Module):
    def __init__(self, num_outputs):
        super().__init__()
        self.tokens = nn.Embedding(100, 16)
        self.positions = nn.Embedding(80, 16)
        self.out_head = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, num_outputs))

    def forward(self, ids):
        return self.out_head(self.tokens(ids) + self.positions(torch.arange(ids.shape[1])))


@pytest.mark.parametrize(("num_outputs", "metric"), [(100, "kl"), (80, "hidden_sqnr")])
def test_probe_reads_one_output_per_token_row_as_logits(num_outputs, metric):
    torch.manual_seed(0)
    assert metric in probe_model(Decoder(num_outputs), [torch.randint(100, (4, 16))]).metrics


def test_probe_is_undecided_if_the_two_readings_of_an_output_differ():
    torch.manual_seed(0)
    hidden = [layer for _ in range(7) for layer in (nn.Linear(64, 64, bias=False), nn.Tanh())]
    model = nn.Sequential(*hidden, nn.Linear(64, 100, bias=False))
    batches = list(torch.randn(4, 256, 64))
    verdicts = {
        output: probe_model(model, batches, model_output=output).tables["recommendation"]["verdict"]
        for output in ("features", "logits", "auto")
    }
    statuses = [verdict["status"] for verdict in verdicts.values()]
    assert statuses == ["good enough", "not good enough", "undecided"]
    assert "--model-output" in verdicts["auto"]["reason"]


@pytest.mark.parametrize("bias", [0.0, 50.0])
def test_describe_outliers_gives_their_number_size_and_layer(bias):
    torch.manual_seed(0)
    model = nn.Sequential(nn.LayerNorm(16), nn.Linear(16, 16))
    model[0].bias.data[5] = bias
    batch = torch.randn(64, 16)
    text = describe_outliers(probe_model(model, [batch]).tables)
    assert text.startswith("outlier features: 1 (5)" if bias else "outlier features: none")
    assert text.endswith(f"is {model[0](batch).abs().max().item():.3g}, in 1")
