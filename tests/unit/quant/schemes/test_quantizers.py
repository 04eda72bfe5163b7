"""Rounding: codes counted by hand, half a step, zeros, NaN, and the fast way equal to the slow."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.quant.schemes.quantizers import (
    limit,
    magnitude,
    quantise_groups,
    quantise_rows,
    round_trip_rows,
    round_trip_tensor,
    row_scales,
)


def values(rows: int, columns: int, seed: int, power: int) -> torch.Tensor:
    """Return values whose largest stand out the more, the higher the power."""
    rng = torch.Generator().manual_seed(seed)
    return torch.randn(rows, columns, generator=rng) ** power


MATRICES = st.builds(
    values,
    st.integers(1, 20),
    st.integers(1, 150),
    st.integers(0, 1000),
    st.sampled_from([1, 3, 9]),
)
BITS = st.integers(2, 8)


def test_codes_counted_by_hand() -> None:
    x_RC = torch.tensor([[127.0, -63.5, 0.4, 2.5], [-2.54, 1.27, 0.0, 0.035]])
    quantised = quantise_rows(x_RC)
    assert quantised.codes.dtype == torch.int8
    assert quantised.codes.tolist() == [[127, -64, 0, 2], [-127, 64, 0, 2]]  # halves to even
    assert quantised.scale.flatten().tolist() == pytest.approx([1.0, 0.02])


def test_groups_have_scales_of_their_own_and_the_last_may_be_shorter() -> None:
    w_OI = torch.tensor([[7.0, 1.4, 0.7, -0.1, 70.0]])
    quantised = quantise_groups(w_OI, group=2, bits=4)
    assert quantised.codes.tolist() == [[7, 1, 7, -1, 7]]
    assert quantised.scale[0].tolist() == pytest.approx([1.0, 0.1, 10.0])
    assert quantised.dequantise()[0].tolist() == pytest.approx([7, 1, 0.7, -0.1, 70])


def test_groups_as_wide_as_rows_are_rows() -> None:
    w_OI = values(6, 40, 0, 3)
    rows, groups = quantise_rows(w_OI, bits=4), quantise_groups(w_OI, group=40, bits=4)
    assert torch.equal(rows.codes, groups.codes)
    assert torch.equal(rows.scale, groups.scale)


@given(x_RC=MATRICES, bits=BITS)
@settings(max_examples=50, deadline=None)
def test_rows_lose_half_a_step_at_most(x_RC: torch.Tensor, bits: int) -> None:
    q = 2 ** (bits - 1) - 1
    quantised = quantise_rows(x_RC, bits)
    assert quantised.codes.abs().max() <= q
    for row_C, back_C in zip(x_RC, quantised.dequantise(), strict=True):
        step = float(row_C.abs().max()) / q
        assert float((row_C - back_C).abs().max()) <= step / 2 * (1 + 1e-4)


@given(x_RC=MATRICES, bits=BITS, group=st.integers(1, 70))
@settings(max_examples=50, deadline=None)
def test_groups_lose_half_a_step_of_their_own_at_most(
    x_RC: torch.Tensor, bits: int, group: int
) -> None:
    q = 2 ** (bits - 1) - 1
    back_RC = quantise_groups(x_RC, group, bits).dequantise()
    assert back_RC.shape == x_RC.shape
    for start in range(0, x_RC.shape[1], group):
        part = slice(start, start + group)
        step_R = x_RC[:, part].abs().amax(dim=1) / q
        error_R = (x_RC - back_RC)[:, part].abs().amax(dim=1)
        assert (error_R <= step_R / 2 * (1 + 1e-4)).all()


@given(x_RC=MATRICES, bits=BITS)
@settings(max_examples=50, deadline=None)
def test_the_round_trip_is_what_codes_and_scales_give(x_RC: torch.Tensor, bits: int) -> None:
    assert torch.equal(round_trip_rows(x_RC, bits), quantise_rows(x_RC, bits).dequantise())


@given(x_RC=MATRICES)
@settings(max_examples=30, deadline=None)
def test_coding_again_changes_no_code(x_RC: torch.Tensor) -> None:
    once = quantise_rows(x_RC)
    assert torch.equal(once.codes, quantise_rows(once.dequantise()).codes)


@pytest.mark.parametrize("size", [1e-45, 1e-40, 1.0, 1e30])
def test_sizes_at_the_edge_of_float32(size: float) -> None:
    back_RC = round_trip_rows(torch.tensor([[size, -size, 0.0]]))
    assert back_RC[0, 0] == pytest.approx(size, rel=0.01, abs=1e-38)
    assert back_RC[0, 1] == -back_RC[0, 0]
    assert back_RC[0, 2] == 0


def test_zeros_stay_zeros() -> None:
    zeros = torch.zeros(3, 5)
    for quantised in (quantise_rows(zeros), quantise_groups(zeros, 2)):
        assert torch.equal(quantised.dequantise(), zeros)
    assert torch.equal(round_trip_rows(zeros), zeros)


@pytest.mark.parametrize("broken", [math.nan, math.inf, -math.inf])
def test_what_is_broken_shows_and_stays_in_its_row(broken: float) -> None:
    x_RC = torch.ones(3, 8)
    x_RC[1, 3] = broken
    for back_RC in (quantise_rows(x_RC).dequantise(), round_trip_rows(x_RC)):
        assert back_RC[1].isnan().any()
        assert torch.allclose(back_RC[[0, 2]], torch.ones(2, 8))
    groups_RC = quantise_groups(x_RC, 4).dequantise()
    assert groups_RC[1, :4].isnan().any()
    assert torch.allclose(groups_RC[1, 4:], torch.ones(4))
    assert not quantise_rows(x_RC).codes[1].any()


def test_a_given_scale_cuts_off_what_is_beyond_it() -> None:
    x_RC = torch.tensor([[500.0, -500.0, 3.4]])
    assert round_trip_tensor(x_RC, torch.tensor(1.0)).tolist() == [[127, -127, 3]]


def test_magnitudes_and_scales() -> None:
    x_RC = torch.tensor([[1.0, -254.0], [0.0, 12.7]])
    assert magnitude(x_RC, dim=0).tolist() == pytest.approx([1, 254])
    assert row_scales(x_RC).flatten().tolist() == pytest.approx([2, 0.1])
    assert row_scales(x_RC, bits=4)[0].item() == pytest.approx(254 / 7)


def test_no_columns_and_no_rows() -> None:
    assert quantise_rows(torch.zeros(2, 0)).dequantise().shape == (2, 0)
    assert quantise_rows(torch.zeros(0, 3)).dequantise().shape == (0, 3)
    assert round_trip_rows(torch.zeros(0, 3)).shape == (0, 3)


@pytest.mark.parametrize(("bits", "largest"), [(8, 127), (4, 7), (2, 1)])
def test_the_limit_leaves_out_the_most_negative_code(bits: int, largest: int) -> None:
    assert limit(bits) == largest


@pytest.mark.parametrize("bits", [1, 9, 0])
def test_bits_that_make_no_int8_are_refused(bits: int) -> None:
    with pytest.raises(ValueError, match=f"expected 2 to 8 bits, got {bits}"):
        quantise_rows(torch.ones(1, 1), bits)
