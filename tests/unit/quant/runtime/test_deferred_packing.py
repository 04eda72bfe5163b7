"""Tests for packing int8 weights only once enough tokens repay it."""

import pytest
import torch

from mlscale.quant.runtime import weight
from mlscale.quant.runtime.layers import Int8Linear


class RecordingBackend:
    input_dtype = torch.float32
    events: list[str]

    def __init__(self, codes_OI):
        self.events.append("pack")
        self._codes_OI = codes_OI.clone()

    def matmul(self, codes_TI, scale_O):
        return codes_TI @ self._codes_OI.float().T * scale_O

    def unpack(self):
        self.events.append("unpack")
        return self._codes_OI


@pytest.fixture
def events(monkeypatch):
    monkeypatch.setattr(RecordingBackend, "events", [], raising=False)
    monkeypatch.setattr(weight, "select_cpu_backend", lambda: RecordingBackend)
    return RecordingBackend.events


@pytest.mark.parametrize(
    ("keeps_codes", "expected"), [(True, ["pack"]), (False, ["pack", "unpack"])]
)
def test_defer_packing_packs_after_enough_tokens(events, keeps_codes, expected):
    torch.manual_seed(0)
    layer, x = Int8Linear.from_float(torch.randn(4, 8)), torch.randn(1000, 8)
    codes = layer.codes.clone()
    with weight.defer_packing(keeps_codes=keeps_codes):
        unpacked = layer(x)
        assert not events
        assert torch.equal(layer(x), unpacked)
        assert torch.equal(layer.state_dict()["codes"], codes)
    assert events == expected


def test_layer_packs_on_its_first_call_outside_a_command(events):
    Int8Linear.from_float(torch.ones(4, 8))(torch.ones(2, 8))
    assert events == ["pack"]
