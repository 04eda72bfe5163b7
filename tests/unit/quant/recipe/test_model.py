"""Tests for master weights and for float16 matmuls computed in float32."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from mlscale.quant.recipe.model import (
    TRAINING_DTYPES,
    Float32MatmulMode,
    MasterWeights,
    get_matmul_context,
)


def test_master_weights_alias_model_parameters_in_float32() -> None:
    model = nn.Linear(3, 2)
    master = MasterWeights(model, "float32")
    assert all(master.parameters[name] is param for name, param in model.named_parameters())
    model(torch.ones(1, 3)).sum().backward()
    before = model.weight.grad
    master.accumulate_gradients()
    assert model.weight.grad is before


@pytest.mark.parametrize("name", ["bfloat16", "float16"])
def test_master_weights_sync_rounds_to_training_dtype(name: str) -> None:
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    weight = model.weight.detach().clone()
    dtype = TRAINING_DTYPES[name]
    master = MasterWeights(model, name)
    assert torch.equal(master.parameters["weight"], weight)
    assert torch.equal(model.weight, weight.to(dtype))
    with torch.no_grad():
        master.parameters["weight"] += 1e-4  # below bfloat16 resolution
    master.sync_model()
    assert torch.equal(master.parameters["weight"], weight + 1e-4)
    assert torch.equal(model.weight, (weight + 1e-4).to(dtype))


def test_master_weights_accumulate_gradients_in_float32() -> None:
    model = nn.Linear(2, 1, bias=False)
    master = MasterWeights(model, "bfloat16")
    for x in (256.0, 1.0):  # 257 is not representable in bfloat16
        model(torch.full((1, 2), x, dtype=torch.bfloat16)).sum().backward()
        master.accumulate_gradients()
        assert model.weight.grad is None
    assert master.parameters["weight"].grad is not None
    assert master.parameters["weight"].grad.tolist() == [[257.0, 257.0]]


@pytest.mark.parametrize("function", [F.linear, torch.matmul, torch.addmm])
def test_float32_matmul_mode_matches_native_float16(function: object) -> None:
    torch.manual_seed(0)
    x, w = torch.randn(5, 64).half(), torch.randn(64, 64).half()
    bias = torch.randn(64).half()

    def multiply() -> torch.Tensor:
        if function is F.linear:
            return F.linear(x, w, bias)
        return x @ w.T if function is torch.matmul else torch.addmm(bias, x, w)

    native = multiply()
    with Float32MatmulMode():
        upcast = multiply()
    assert upcast.dtype == torch.float16
    assert torch.allclose(upcast, native, rtol=2e-3, atol=2e-3)
    exact = {"a": x.double(), "b": w.double()}
    weight = exact["b"] if function is torch.addmm else exact["b"].T
    expected = exact["a"] @ weight + (0 if function is torch.matmul else bias.double())
    # Rounded once, at the end.
    assert torch.allclose(upcast.double(), expected, rtol=2**-11, atol=1e-4)


def test_float32_matmul_mode_overflows_like_float16() -> None:
    large = torch.full((2, 2), 300.0).half()
    with Float32MatmulMode():
        assert torch.matmul(large, large).isinf().all()
        assert (large + large).dtype == torch.float16


def test_float32_matmul_mode_returns_float16_gradients() -> None:
    x = torch.randn(3, 4).half().requires_grad_()
    with Float32MatmulMode():
        torch.matmul(x, torch.ones(4, 2).half()).sum().backward()
    assert x.grad is not None
    assert x.grad.dtype == torch.float16
    assert x.grad.tolist() == [[2.0] * 4] * 3


def test_matmul_context_upcasts_only_float16_on_cpu_without_fp16(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", dict, raising=False)
    assert isinstance(get_matmul_context("float16", "cpu"), Float32MatmulMode)
    for name, device in (("float32", "cpu"), ("bfloat16", "cpu"), ("float16", "cuda")):
        assert not isinstance(get_matmul_context(name, device), Float32MatmulMode)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_fp16": True})
    assert not isinstance(get_matmul_context("float16", "cpu"), Float32MatmulMode)
