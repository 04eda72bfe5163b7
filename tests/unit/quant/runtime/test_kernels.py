"""Tests for int8 matmul kernels, per-token quantization and the float fallback."""

from __future__ import annotations

import pytest
import torch

from mlscale.quant.runtime import kernels
from mlscale.quant.runtime.kernels import (
    dequantize_accumulators,
    int8_matmul,
    is_int_mm_correct,
    is_kernel_fast,
    pad_row_stride,
    quantize_per_token,
)
from mlscale.quant.schemes.quantizers import quantize_rows


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


def random_codes(rows: int, columns: int, seed: int = 0) -> torch.Tensor:
    rng = torch.Generator().manual_seed(seed)
    return torch.randint(-127, 128, (rows, columns), generator=rng).to(torch.int8)


@pytest.fixture(params=["integers", "floats"])
def matmul_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run a test with `torch._int_mm`, if it works, and with the float fallback."""
    if request.param == "floats":
        monkeypatch.setattr(kernels, "is_int_mm_correct", lambda device: False)
    elif not is_int_mm_correct("cpu"):
        pytest.skip("torch._int_mm does not work here")
    else:
        monkeypatch.setattr(kernels, "is_int_mm_fast", lambda device: True)
    return str(request.param)


@pytest.mark.parametrize(
    "shape", [(1, 8, 4), (5, 33, 7), (40, 1040, 16), (3, 1, 7), (4, 5, 1), (0, 8, 4)]
)
def test_int8_matmul_is_exact(shape: tuple[int, int, int], matmul_path: str) -> None:
    rows, features_in, features_out = shape
    x_TI, w_OI = random_codes(rows, features_in), random_codes(features_out, features_in, seed=1)
    sums_TO = int8_matmul(x_TI, w_OI)
    assert sums_TO.shape == (rows, features_out)
    assert torch.equal(sums_TO.long(), x_TI.long() @ w_OI.long().T)


def test_int8_matmul_is_exact_beyond_float32_precision(matmul_path: str) -> None:
    x_TI = torch.full((2, 5000), 127, dtype=torch.int8)
    sums_TO = int8_matmul(x_TI, torch.cat((x_TI, -x_TI)))
    assert sums_TO.tolist() == [[80_645_000] * 2 + [-80_645_000] * 2] * 2  # beyond float32's 2^24


def test_int_mm_check_detects_wrong_or_missing_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    def saturating(x_TI: torch.Tensor, w_IO: torch.Tensor) -> torch.Tensor:
        return (x_TI.long() @ w_IO.long()).clamp(-(2**19), 2**19).int()

    def unsupported(x_TI: torch.Tensor, w_IO: torch.Tensor) -> torch.Tensor:
        raise RuntimeError("not for this device")

    for kernel in (saturating, unsupported):
        monkeypatch.setattr(torch, "_int_mm", kernel)
        assert not is_int_mm_correct.__wrapped__("cpu")
    monkeypatch.delattr(torch, "_int_mm")
    assert not is_int_mm_correct.__wrapped__("cpu")


@pytest.mark.parametrize(("kernel_s", "float_s"), [(0.04, 0.0004), (0.016, 0.0006)])
def test_reference_kernel_is_timed_only_once(monkeypatch, kernel_s, float_s):
    seconds = iter([kernel_s, float_s])
    monkeypatch.setattr(kernels, "_measure_best_time", lambda work: next(seconds))
    assert not is_kernel_fast(int8_matmul)


def test_int8_matmul_avoids_slow_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    # Alternating times of the kernel and of float32
    seconds = iter([0.4, 1.0, 9.0, 1.0, 0.4, 1.0, *([2.1, 1.0] * kernels.MAX_TIMING_TRIALS)])
    monkeypatch.setattr(kernels, "_measure_best_time", lambda work: next(seconds))
    assert is_kernel_fast(int8_matmul)
    assert is_kernel_fast(int8_matmul)  # the first trial was a timing outlier
    assert not is_kernel_fast(int8_matmul)
    monkeypatch.setattr(kernels, "is_int_mm_fast", lambda device: False)
    monkeypatch.delattr(torch, "_int_mm")  # calling it would now raise
    assert int8_matmul(random_codes(2, 8), random_codes(3, 8)).shape == (2, 3)


@pytest.mark.parametrize("chunk", [1, 100, 1 << 19])
def test_quantize_per_token_matches_quantize_rows(
    chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernels, "QUANTIZE_CHUNK_NUMEL", chunk)
    x_TI = torch.randn(9, 40, generator=torch.Generator().manual_seed(0)) ** 3
    codes_TI, scale_T1 = quantize_per_token(x_TI)
    expected = quantize_rows(x_TI)
    assert torch.equal(codes_TI, expected.codes)
    assert torch.equal(scale_T1, expected.scale)


@pytest.mark.parametrize("chunk", [1, 7, 1 << 19])
@pytest.mark.parametrize("kind", [torch.int32, torch.float32])
def test_dequantize_accumulators_applies_scales_and_bias(
    chunk: int, kind: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernels, "QUANTIZE_CHUNK_NUMEL", chunk)
    sums_TO = torch.tensor([[1, -2, 3], [40, 50, 60]], dtype=kind)
    scale_T1, scale_O = torch.tensor([[0.5], [2.0]]), torch.tensor([1.0, 10.0, 100.0])
    expected = torch.tensor([[0.5, -10, 150], [80, 1000, 12000]])
    assert torch.equal(dequantize_accumulators(sums_TO, scale_T1, scale_O, None), expected)
    bias_O = torch.tensor([1.0, 2.0, 3.0])
    assert torch.equal(
        dequantize_accumulators(sums_TO, scale_T1, scale_O, bias_O), expected + bias_O
    )
    assert sums_TO[0].tolist() == [1, -2, 3]  # the input is not modified


@pytest.mark.parametrize(("features", "stride"), [(512, 576), (1024, 1088), (500, 500)])
def test_pad_row_stride_preserves_values_and_matmul(
    features: int, stride: int, matmul_path: str
) -> None:
    x_TI, w_OI = random_codes(3, features), random_codes(5, features, seed=1)
    padded_OI = pad_row_stride(w_OI)
    assert padded_OI.stride() == (stride, 1)
    assert torch.equal(padded_OI, w_OI)
    assert torch.equal(int8_matmul(x_TI, padded_OI).long(), x_TI.long() @ w_OI.long().T)
