"""Number formats: the copy that computes, and products in float16 against torch's own."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from mlscale.quant.recipe.model import DTYPES, Master, WideProducts, products


def test_in_float32_there_is_no_copy() -> None:
    model = nn.Linear(3, 2)
    master = Master(model, "float32")
    assert all(master.parameters[name] is one for name, one in model.named_parameters())
    model(torch.ones(1, 3)).sum().backward()
    before = model.weight.grad
    master.take_gradients()
    assert model.weight.grad is before


@pytest.mark.parametrize("name", ["bfloat16", "float16"])
def test_the_copy_is_the_parameters_rounded(name: str) -> None:
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    weight = model.weight.detach().clone()
    dtype = DTYPES[name]
    master = Master(model, name)
    assert torch.equal(master.parameters["weight"], weight)
    assert torch.equal(model.weight, weight.to(dtype))
    with torch.no_grad():
        master.parameters["weight"] += 1e-4  # too little for bfloat16 to show, but kept
    master.refresh()
    assert torch.equal(master.parameters["weight"], weight + 1e-4)
    assert torch.equal(model.weight, (weight + 1e-4).to(dtype))


def test_gradients_of_parts_add_up_in_float32() -> None:
    model = nn.Linear(2, 1, bias=False)
    master = Master(model, "bfloat16")
    for x in (256.0, 1.0):  # 257 is no number of bfloat16
        model(torch.full((1, 2), x, dtype=torch.bfloat16)).sum().backward()
        master.take_gradients()
        assert model.weight.grad is None
    assert master.parameters["weight"].grad is not None
    assert master.parameters["weight"].grad.tolist() == [[257.0, 257.0]]


@pytest.mark.parametrize("function", [F.linear, torch.matmul, Master])
def test_wide_products_are_those_of_float16(function: object) -> None:
    torch.manual_seed(0)
    x, w = torch.randn(5, 64).half(), torch.randn(64, 64).half()
    bias = torch.randn(64).half()

    def product() -> torch.Tensor:
        if function is F.linear:
            return F.linear(x, w, bias)
        return x @ w.T if function is torch.matmul else torch.addmm(bias, x, w)

    native = product()
    with WideProducts():
        wide = product()
    assert wide.dtype == torch.float16
    assert torch.allclose(wide, native, rtol=2e-3, atol=2e-3)
    exact = {"a": x.double(), "b": w.double()}
    weight = exact["b"] if function is Master else exact["b"].T
    expected = exact["a"] @ weight + (0 if function is torch.matmul else bias.double())
    # Rounded once, at the end.
    assert torch.allclose(wide.double(), expected, rtol=2**-11, atol=1e-4)


def test_wide_products_overflow_as_float16_does() -> None:
    large = torch.full((2, 2), 300.0).half()
    with WideProducts():
        assert torch.matmul(large, large).isinf().all()
        assert (large + large).dtype == torch.float16


def test_gradients_pass_through_wide_products_rounded() -> None:
    x = torch.randn(3, 4).half().requires_grad_()
    with WideProducts():
        torch.matmul(x, torch.ones(4, 2).half()).sum().backward()
    assert x.grad is not None
    assert x.grad.dtype == torch.float16
    assert x.grad.tolist() == [[2.0] * 4] * 3


def test_only_float16_on_a_plain_cpu_is_multiplied_wide(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", dict, raising=False)
    assert isinstance(products("float16", "cpu"), WideProducts)
    for name, device in (("float32", "cpu"), ("bfloat16", "cpu"), ("float16", "cuda")):
        assert not isinstance(products(name, device), WideProducts)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_fp16": True})
    assert not isinstance(products("float16", "cpu"), WideProducts)
