"""The probe reuses the original's outputs and the plain export's error where they are known."""

import pytest
import torch
from torch import nn

from mlscale.quant import probe_model
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.probe import run as probe_run


class PaddedEncoder(nn.Module):
    """Its fast path, which the first pass does not take, returns zeros at padded positions."""

    def __init__(self):
        super().__init__()
        layer = nn.TransformerEncoderLayer(16, 2, 32, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 1)

    def forward(self, x):
        is_padding = torch.arange(x.shape[1]).expand(len(x), -1) >= 3
        return self.encoder(x, src_key_padding_mask=is_padding)


def make_mlp():
    return nn.Sequential(nn.Linear(16, 16), nn.ReLU(), nn.Linear(16, 8))


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("make_model", [make_mlp, PaddedEncoder])
def test_recommendation_is_the_same_without_the_outputs_of_the_first_pass(make_model, monkeypatch):
    torch.manual_seed(0)
    model, batches = make_model(), list(torch.randn(4, 16, 5, 16))
    reused = probe_model(model, batches).tables["recommendation"]
    monkeypatch.setattr(probe_run, "REFERENCE_CACHE_BYTES", 0)
    assert reused == probe_model(model, batches).tables["recommendation"]


def test_probe_of_one_batch_runs_each_model_once_for_both_readings(monkeypatch):
    passes = []
    iter_outputs = Prober.iter_outputs

    def record_pass(self, batches, handler=None, **options):
        passes.append(type(handler).__name__)
        yield from iter_outputs(self, batches, handler, **options)

    monkeypatch.setattr(Prober, "iter_outputs", record_pass)
    monkeypatch.setattr("mlscale.quant.in_memory.probe.has_spare_memory", lambda: True)
    torch.manual_seed(0)
    result = probe_model(make_mlp(), [torch.randn(64, 16)])
    assert result.tables["recommendation"]["verdict"]["status"] == "good enough"
    # The first pass, w8a8 and llm-int8 for the table of schemes, and the recommendation
    assert passes == ["ReferenceCache", "dict", "dict", "QuantizingHandler"]
