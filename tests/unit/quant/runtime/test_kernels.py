"""Integer products: exact sums, codes as fake quantization has them, and floats in their place."""

from __future__ import annotations

import pytest
import torch

from mlscale.quant.runtime import kernels
from mlscale.quant.runtime.kernels import (
    int_product,
    integers_work,
    keeps_up,
    quantise_tokens,
    rescaled,
    spread_rows,
)
from mlscale.quant.schemes.quantizers import quantise_rows


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


def codes(rows: int, columns: int, seed: int = 0) -> torch.Tensor:
    rng = torch.Generator().manual_seed(seed)
    return torch.randint(-127, 128, (rows, columns), generator=rng).to(torch.int8)


@pytest.fixture(params=["integers", "floats"])
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Both ways to multiply, where there are both."""
    if request.param == "floats":
        monkeypatch.setattr(kernels, "integers_work", lambda device: False)
    elif not integers_work("cpu"):
        pytest.skip("torch._int_mm does not work here")
    else:
        monkeypatch.setattr(kernels, "integers_keep_up", lambda device: True)
    return str(request.param)


@pytest.mark.parametrize(
    "shape", [(1, 8, 4), (5, 33, 7), (40, 1040, 16), (3, 1, 7), (4, 5, 1), (0, 8, 4)]
)
def test_sums_are_exact(shape: tuple[int, int, int], way: str) -> None:
    rows, features_in, features_out = shape
    x_TI, w_OI = codes(rows, features_in), codes(features_out, features_in, seed=1)
    sums_TO = int_product(x_TI, w_OI)
    assert sums_TO.shape == (rows, features_out)
    assert torch.equal(sums_TO.long(), x_TI.long() @ w_OI.long().T)


def test_largest_codes_of_many_features(way: str) -> None:
    x_TI = torch.full((2, 5000), 127, dtype=torch.int8)
    sums_TO = int_product(x_TI, torch.cat((x_TI, -x_TI)))
    assert sums_TO.tolist() == [[80_645_000] * 2 + [-80_645_000] * 2] * 2  # beyond float32's 2^24


def test_kernels_that_are_wrong_or_missing_are_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    def saturating(x_TI: torch.Tensor, w_IO: torch.Tensor) -> torch.Tensor:
        return (x_TI.long() @ w_IO.long()).clamp(-(2**19), 2**19).int()

    def refusing(x_TI: torch.Tensor, w_IO: torch.Tensor) -> torch.Tensor:
        raise RuntimeError("not for this device")

    for kernel in (saturating, refusing):
        monkeypatch.setattr(torch, "_int_mm", kernel)
        assert not integers_work.__wrapped__("cpu")
    monkeypatch.delattr(torch, "_int_mm")
    assert not integers_work.__wrapped__("cpu")


def test_kernels_that_are_slow_are_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = iter([0.4, 1.0, 9.0, 1.0, 0.4, 1.0, *([2.1, 1.0] * kernels.MOST_TRIALS)])
    monkeypatch.setattr(kernels, "_seconds", lambda work: next(seconds))  # a kernel's, then floats'
    assert keeps_up(int_product)
    assert keeps_up(int_product)  # the first trial was disturbed
    assert not keeps_up(int_product)
    monkeypatch.setattr(kernels, "integers_keep_up", lambda device: False)
    monkeypatch.delattr(torch, "_int_mm")  # an error where it is called
    assert int_product(codes(2, 8), codes(3, 8)).shape == (2, 3)


@pytest.mark.parametrize("chunk", [1, 100, 1 << 19])
def test_tokens_are_rounded_as_rows_are(chunk: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "CHUNK_VALUES", chunk)
    x_TI = torch.randn(9, 40, generator=torch.Generator().manual_seed(0)) ** 3
    codes_TI, scale_T1 = quantise_tokens(x_TI)
    expected = quantise_rows(x_TI)
    assert torch.equal(codes_TI, expected.codes)
    assert torch.equal(scale_T1, expected.scale)


@pytest.mark.parametrize("chunk", [1, 7, 1 << 19])
@pytest.mark.parametrize("kind", [torch.int32, torch.float32])
def test_sums_become_values(chunk: int, kind: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "CHUNK_VALUES", chunk)
    sums_TO = torch.tensor([[1, -2, 3], [40, 50, 60]], dtype=kind)
    scale_T1, scale_O = torch.tensor([[0.5], [2.0]]), torch.tensor([1.0, 10.0, 100.0])
    expected = torch.tensor([[0.5, -10, 150], [80, 1000, 12000]])
    assert torch.equal(rescaled(sums_TO, scale_T1, scale_O, None), expected)
    bias_O = torch.tensor([1.0, 2.0, 3.0])
    assert torch.equal(rescaled(sums_TO, scale_T1, scale_O, bias_O), expected + bias_O)
    assert sums_TO[0].tolist() == [1, -2, 3]  # what came in is left alone


@pytest.mark.parametrize(("features", "stride"), [(512, 576), (1024, 1088), (500, 500)])
def test_rows_are_spread_and_stay_what_they_are(features: int, stride: int, way: str) -> None:
    x_TI, w_OI = codes(3, features), codes(5, features, seed=1)
    spread_OI = spread_rows(w_OI)
    assert spread_OI.stride() == (stride, 1)
    assert torch.equal(spread_OI, w_OI)
    assert torch.equal(int_product(x_TI, spread_OI).long(), x_TI.long() @ w_OI.long().T)
