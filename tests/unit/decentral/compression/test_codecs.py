"""Compression codecs: encoded sizes, contraction bounds and unbiasedness."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.decentral.compression.quantize import QSGDCodec
from mlscale.decentral.compression.registry import CODECS
from mlscale.decentral.compression.sign import SignCodec
from mlscale.decentral.compression.top_k import TopKCodec

if TYPE_CHECKING:
    from mlscale.decentral.compression.registry import CompressionCodec


def make_rng(seed: int = 0) -> torch.Generator:
    rng = torch.Generator()
    rng.manual_seed(seed)
    return rng


def round_trip(codec: CompressionCodec, x_P: torch.Tensor, seed: int = 0) -> torch.Tensor:
    return codec.decode(codec.encode(x_P, make_rng(seed)), len(x_P))


def make_vector(size: int, seed: int, power: int) -> torch.Tensor:
    """Return random values whose tails get heavier with `power`."""
    return torch.randn(size, generator=make_rng(seed)) ** power


VECTORS = st.builds(
    make_vector, st.integers(1, 1200), st.integers(0, 1000), st.sampled_from([1, 3, 9])
)


@pytest.mark.parametrize(
    ("codec", "num_parameters", "num_bytes"),
    [
        (TopKCodec(), 100, 80),  # 10 indices and values of 4 bytes each
        (TopKCodec(), 3, 8),
        (TopKCodec(fraction=0.5), 7, 32),
        (SignCodec(), 100, 17),  # the magnitude and 13 bytes of signs
        (SignCodec(), 8, 5),
        (SignCodec(), 9, 6),
        (QSGDCodec(), 1025, 1037),  # one byte per value and three norms
        (QSGDCodec(), 512, 516),
        (QSGDCodec(), 1, 5),
    ],
)
def test_codec_num_bytes_matches_encoded_size(
    codec: CompressionCodec, num_parameters: int, num_bytes: int
) -> None:
    assert codec.num_bytes(num_parameters) == num_bytes
    sent_S = codec.encode(make_vector(num_parameters, 0, 1), make_rng())
    assert (sent_S.dtype, tuple(sent_S.shape)) == (torch.uint8, (num_bytes,))


@pytest.mark.parametrize("name", list(CODECS))
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_codec_decodes_zeros_to_float32_zeros(name: str, dtype: torch.dtype) -> None:
    x_P = torch.zeros(600, dtype=dtype)
    decoded_P = round_trip(CODECS[name], x_P)
    assert decoded_P.dtype == torch.float32
    assert torch.equal(decoded_P, torch.zeros(600))


def test_top_k_keeps_largest_values_exactly() -> None:
    x_P = torch.tensor([0.5, -3.0, 0.1, 2.0, -0.2])
    assert round_trip(TopKCodec(fraction=0.4), x_P).tolist() == [0, -3, 0, 2, 0]


def test_sign_codec_keeps_signs_and_mean_magnitude() -> None:
    x_P = torch.tensor([1.0, -2.0, 3.0, -6.0])
    assert round_trip(SignCodec(), x_P).tolist() == [3, -3, 3, -3]


@pytest.mark.parametrize("codec", [TopKCodec(), SignCodec()])
@given(x_P=VECTORS)
@settings(max_examples=30, deadline=None)
def test_top_k_and_sign_codecs_are_idempotent(codec: CompressionCodec, x_P: torch.Tensor) -> None:
    once_P = round_trip(codec, x_P)
    assert torch.allclose(round_trip(codec, once_P), once_P)


@given(x_P=VECTORS)
@settings(max_examples=30, deadline=None)
def test_top_k_error_is_bounded_by_dropped_fraction(x_P: torch.Tensor) -> None:
    codec = TopKCodec()
    fraction_sent = codec.num_bytes(len(x_P)) // 8 / len(x_P)
    lost = float((x_P - round_trip(codec, x_P)).square().sum())
    assert lost <= (1 - fraction_sent) * float(x_P.square().sum()) * (1 + 1e-5) + 1e-6


@given(x_P=VECTORS)
@settings(max_examples=30, deadline=None)
def test_sign_codec_error_matches_closed_form(x_P: torch.Tensor) -> None:
    lost = float((x_P - round_trip(SignCodec(), x_P)).double().square().sum())
    squares = float(x_P.double().square().sum())
    explained = float(x_P.double().abs().sum()) ** 2 / len(x_P)
    assert lost == pytest.approx(squares - explained, rel=1e-4, abs=1e-4 * squares)


def variance_bound(num_parameters: int) -> float:
    """Return v of QSGD with 127 levels: E|Q(x) - x|^2 <= v |x|^2 before scaling."""
    size = min(512, num_parameters)
    return min(size / 127**2, size**0.5 / 127)


@given(x_P=VECTORS)
@settings(max_examples=15, deadline=None)
def test_qsgd_is_contraction_in_expectation(x_P: torch.Tensor) -> None:
    lost = [float((x_P - round_trip(QSGDCodec(), x_P, seed)).square().sum()) for seed in range(20)]
    variance = variance_bound(len(x_P))
    bound = variance / (1 + variance) * float(x_P.square().sum())
    assert sum(lost) / len(lost) <= 1.5 * bound  # slack for the small sample; 1 - d is v / (1 + v)


def test_qsgd_is_unbiased_before_scaling() -> None:
    x_P = make_vector(40, 3, 3)
    num_samples = 500
    scale = 1 + variance_bound(40)
    mean_P = (
        scale * sum(round_trip(QSGDCodec(), x_P, seed) for seed in range(num_samples)) / num_samples
    )
    step = float(x_P.norm()) / 127
    fraction_P = (x_P.abs() / step).frac()
    deviation_P = step * (fraction_P * (1 - fraction_P) / num_samples).sqrt()
    assert ((mean_P - x_P).abs() <= 5 * deviation_P + 1e-5).all()


def test_qsgd_error_is_at_most_one_level_per_block() -> None:
    x_P = torch.cat((make_vector(512, 0, 1), 1000 * make_vector(100, 1, 1)))
    error_P = (1 + variance_bound(612)) * round_trip(QSGDCodec(), x_P) - x_P
    for block in (slice(0, 512), slice(512, 612)):
        assert error_P[block].abs().max() <= x_P[block].norm() / 127 * (1 + 1e-4)


def test_qsgd_rounding_depends_only_on_generator() -> None:
    x_P = make_vector(300, 0, 1)
    first, same, other = (round_trip(QSGDCodec(), x_P, seed) for seed in (1, 1, 2))
    assert torch.equal(first, same)
    assert not torch.equal(first, other)
