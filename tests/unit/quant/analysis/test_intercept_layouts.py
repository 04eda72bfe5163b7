"""An intercepted layer returns the strides and the dtype of the real one."""

import contextlib
import functools

import pytest
import torch
from torch import nn
from transformers.pytorch_utils import Conv1D

from mlscale.core.trees import list_tensors
from mlscale.quant.analysis.intercept import intercept_matmuls
from mlscale.quant.structure.linears import find_linears


class Product(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.layer = nn.Linear(4, 6)
        self.function = function

    def forward(self, x):
        return self.function(self.layer.weight, x)


class Attention(nn.Module):
    def __init__(self, **options):
        super().__init__()
        self.layer = nn.MultiheadAttention(4, 2, **options)

    def forward(self, x):
        return self.layer(x, x, x)


LAYERS = {
    "linear": (lambda: nn.Linear(4, 6), (2, 3, 4)),
    "linear 4-D": (lambda: nn.Linear(4, 6, bias=False), (2, 3, 5, 4)),
    "GPT-2": (lambda: Conv1D(6, 4), (2, 3, 4)),
    "x @ w": (lambda: Product(lambda w, x: x @ w.T), (2, 3, 4)),
    "w @ x": (lambda: Product(lambda w, x: w @ x), (2, 4, 3)),
    "w @ matrix": (lambda: Product(lambda w, x: w @ x), (4, 3)),
    "conv1d": (lambda: nn.Conv1d(4, 6, 3), (2, 4, 7)),
    "unbatched conv1d": (lambda: nn.Conv1d(4, 6, 3), (4, 7)),
    "conv2d": (lambda: nn.Conv2d(4, 6, 3, padding="same"), (2, 4, 5, 7)),
    "pointwise": (lambda: nn.Conv2d(4, 6, 1, stride=2), (2, 4, 5, 7)),
    "one channel": (lambda: nn.Conv2d(1, 6, 3), (1, 1, 5, 7)),
    "unbatched conv2d": (lambda: nn.Conv2d(4, 6, 3), (4, 5, 7)),
    "attention": (Attention, (2, 3, 4)),
    "attention, batch first": (functools.partial(Attention, batch_first=True), (2, 3, 4)),
    **{
        f"{kind.__name__} {options}": (functools.partial(kind, 4, 6, **options), (2, 3, 4))
        for kind in (nn.LSTM, nn.GRU, nn.RNN)
        for options in ({}, {"batch_first": True, "bidirectional": True})
    },
    "cell": (lambda: nn.LSTMCell(4, 6), (2, 4)),
}


@pytest.fixture(autouse=True)
def without_attention_fast_path():
    """Interception turns it off, as training does, so a module cannot rely on its strides."""
    torch.backends.mha.set_fastpath_enabled(False)
    yield
    torch.backends.mha.set_fastpath_enabled(True)


def describe_outputs(model, x):
    """Return each output's dtype, shape, and the strides that a `view` depends on."""
    return [
        (
            y.dtype,
            y.shape,
            [step for step, size in zip(y.stride(), y.shape, strict=True) if size > 1],
        )
        for y in list_tensors(model(x))
    ]


@pytest.mark.parametrize("dtype", ["float32", "float64", "bfloat16", "autocast"])
@pytest.mark.parametrize("layout", ["contiguous", "input", "weight"])
@pytest.mark.parametrize("name", LAYERS)
def test_intercepted_layer_has_the_real_strides_and_dtype(name, layout, dtype, monkeypatch):
    make_layer, shape = LAYERS[name]
    if dtype == "autocast" and not torch.ops.mkldnn._is_mkldnn_bf16_supported():
        # On a CPU with only AVX2, torch still selects oneDNN's bfloat16 LSTM, which then fails.
        monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)
    stored = getattr(torch, dtype, torch.float32) if dtype != "autocast" else torch.float32
    model = nn.Sequential(make_layer()).eval().to(stored)
    x = torch.randn(shape, dtype=stored)
    if layout == "input" and name != "GPT-2":  # which calls `view` itself
        x = x.movedim(1, -1).contiguous().movedim(-1, 1) if x.dim() > 2 else x.T.contiguous().T
    elif layout == "weight":
        model.to(memory_format=torch.channels_last)
    calls = []

    def recompute(product):
        calls.append(product.linear.name)
        return product.shaped(product.rows @ product.load_weight().T)

    context = torch.autocast("cpu") if dtype == "autocast" else contextlib.nullcontext()
    with torch.no_grad(), context:
        expected = describe_outputs(model, x)
        with intercept_matmuls(model, find_linears(model).linears, recompute):
            assert describe_outputs(model, x) == expected
    assert calls
