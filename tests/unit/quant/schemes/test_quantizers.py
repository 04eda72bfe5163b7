"""Tests for symmetric absmax quantization: exact values, error bounds, zeros and NaN."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.quant.schemes.quantizers import (
    absmax,
    compute_row_scales,
    fake_quantize_per_tensor,
    fake_quantize_rows,
    get_qmax,
    quantize_groups,
    quantize_rows,
)


def make_heavy_tailed(rows: int, columns: int, seed: int, power: int) -> torch.Tensor:
    """Return random values whose tails grow heavier with `power`."""
    rng = torch.Generator().manual_seed(seed)
    return torch.randn(rows, columns, generator=rng) ** power


MATRICES = st.builds(
    make_heavy_tailed,
    st.integers(1, 20),
    st.integers(1, 150),
    st.integers(0, 1000),
    st.sampled_from([1, 3, 9]),
)
BITS = st.integers(2, 8)


def test_quantize_rows_matches_hand_computed_codes() -> None:
    x_RC = torch.tensor([[127.0, -63.5, 0.4, 2.5], [-2.54, 1.27, 0.0, 0.035]])
    quantized = quantize_rows(x_RC)
    assert quantized.codes.dtype == torch.int8
    assert quantized.codes.tolist() == [[127, -64, 0, 2], [-127, 64, 0, 2]]  # ties round to even
    assert quantized.scale.flatten().tolist() == pytest.approx([1.0, 0.02])


def test_quantize_groups_scales_each_group_including_partial_last() -> None:
    w_OI = torch.tensor([[7.0, 1.4, 0.7, -0.1, 70.0]])
    quantized = quantize_groups(w_OI, group=2, bits=4)
    assert quantized.codes.tolist() == [[7, 1, 7, -1, 7]]
    assert quantized.scale[0].tolist() == pytest.approx([1.0, 0.1, 10.0])
    assert quantized.dequantize()[0].tolist() == pytest.approx([7, 1, 0.7, -0.1, 70])


def test_quantize_groups_with_full_width_equals_quantize_rows() -> None:
    w_OI = make_heavy_tailed(6, 40, 0, 3)
    rows, groups = quantize_rows(w_OI, bits=4), quantize_groups(w_OI, group=40, bits=4)
    assert torch.equal(rows.codes, groups.codes)
    assert torch.equal(rows.scale, groups.scale)


@given(x_RC=MATRICES, bits=BITS)
@settings(max_examples=50, deadline=None)
def test_quantize_rows_error_is_at_most_half_a_step(x_RC: torch.Tensor, bits: int) -> None:
    q = 2 ** (bits - 1) - 1
    quantized = quantize_rows(x_RC, bits)
    assert quantized.codes.abs().max() <= q
    for row_C, back_C in zip(x_RC, quantized.dequantize(), strict=True):
        step = float(row_C.abs().max()) / q
        assert float((row_C - back_C).abs().max()) <= step / 2 * (1 + 1e-4)


@given(x_RC=MATRICES, bits=BITS, group=st.integers(1, 70))
@settings(max_examples=50, deadline=None)
def test_quantize_groups_error_is_at_most_half_a_group_step(
    x_RC: torch.Tensor, bits: int, group: int
) -> None:
    q = 2 ** (bits - 1) - 1
    back_RC = quantize_groups(x_RC, group, bits).dequantize()
    assert back_RC.shape == x_RC.shape
    for start in range(0, x_RC.shape[1], group):
        part = slice(start, start + group)
        step_R = x_RC[:, part].abs().amax(dim=1) / q
        error_R = (x_RC - back_RC)[:, part].abs().amax(dim=1)
        assert (error_R <= step_R / 2 * (1 + 1e-4)).all()


@given(x_RC=MATRICES, bits=BITS)
@settings(max_examples=50, deadline=None)
def test_fake_quantize_rows_equals_quantize_then_dequantize(x_RC: torch.Tensor, bits: int) -> None:
    assert torch.equal(fake_quantize_rows(x_RC, bits), quantize_rows(x_RC, bits).dequantize())


@given(x_RC=MATRICES)
@settings(max_examples=30, deadline=None)
def test_quantize_rows_is_idempotent(x_RC: torch.Tensor) -> None:
    once = quantize_rows(x_RC)
    assert torch.equal(once.codes, quantize_rows(once.dequantize()).codes)


@pytest.mark.parametrize("size", [1e-45, 1e-40, 1.0, 1e30])
def test_fake_quantize_rows_handles_extreme_float32_magnitudes(size: float) -> None:
    back_RC = fake_quantize_rows(torch.tensor([[size, -size, 0.0]]))
    assert back_RC[0, 0] == pytest.approx(size, rel=0.01, abs=1e-38)
    assert back_RC[0, 1] == -back_RC[0, 0]
    assert back_RC[0, 2] == 0


def test_quantizers_preserve_all_zero_input() -> None:
    zeros = torch.zeros(3, 5)
    for quantized in (quantize_rows(zeros), quantize_groups(zeros, 2)):
        assert torch.equal(quantized.dequantize(), zeros)
    assert torch.equal(fake_quantize_rows(zeros), zeros)


@pytest.mark.parametrize("broken", [math.nan, math.inf, -math.inf])
def test_quantizers_confine_non_finite_values_to_their_scale_group(broken: float) -> None:
    x_RC = torch.ones(3, 8)
    x_RC[1, 3] = broken
    for back_RC in (quantize_rows(x_RC).dequantize(), fake_quantize_rows(x_RC)):
        assert back_RC[1].isnan().any()
        assert torch.allclose(back_RC[[0, 2]], torch.ones(2, 8))
    groups_RC = quantize_groups(x_RC, 4).dequantize()
    assert groups_RC[1, :4].isnan().any()
    assert torch.allclose(groups_RC[1, 4:], torch.ones(4))
    assert not quantize_rows(x_RC).codes[1].any()


def test_fake_quantize_per_tensor_clips_out_of_range_values() -> None:
    x_RC = torch.tensor([[500.0, -500.0, 3.4]])
    assert fake_quantize_per_tensor(x_RC, torch.tensor(1.0)).tolist() == [[127, -127, 3]]


def test_absmax_and_row_scales_match_hand_computed_values() -> None:
    x_RC = torch.tensor([[1.0, -254.0], [0.0, 12.7]])
    assert absmax(x_RC, dim=0).tolist() == pytest.approx([1, 254])
    assert compute_row_scales(x_RC).flatten().tolist() == pytest.approx([2, 0.1])
    assert compute_row_scales(x_RC, bits=4)[0].item() == pytest.approx(254 / 7)


@pytest.mark.parametrize("num_rows", [1040, 1041])
@pytest.mark.parametrize("transposed", [False, True])
@pytest.mark.parametrize("dim", [0, 1, -1, -2])
@pytest.mark.parametrize("keepdim", [False, True])
def test_absmax_of_large_matrix_matches_definition(num_rows, transposed, dim, keepdim):
    x_RC = torch.randn(num_rows, 1024, generator=torch.Generator().manual_seed(0))
    x_RC[3, 5], x_RC[-1, 7] = math.nan, -math.inf
    x_RC = x_RC.T if transposed else x_RC
    expected = x_RC.abs().amax(dim, keepdim)
    actual = absmax(x_RC, dim, keepdim=keepdim)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, equal_nan=True)


def test_quantizers_accept_empty_matrices() -> None:
    assert quantize_rows(torch.zeros(2, 0)).dequantize().shape == (2, 0)
    assert quantize_rows(torch.zeros(0, 3)).dequantize().shape == (0, 3)
    assert fake_quantize_rows(torch.zeros(0, 3)).shape == (0, 3)


@pytest.mark.parametrize(("bits", "largest"), [(8, 127), (4, 7), (2, 1)])
def test_qmax_gives_symmetric_range(bits: int, largest: int) -> None:
    assert get_qmax(bits) == largest


@pytest.mark.parametrize("bits", [1, 9, 0])
def test_quantize_rows_rejects_unsupported_bit_width(bits: int) -> None:
    with pytest.raises(ValueError, match=f"expected 2 to 8 bits, got {bits}"):
        quantize_rows(torch.ones(1, 1), bits)
