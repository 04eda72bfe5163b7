"""Parsing of parameter counts, bandwidths and durations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.decentral.plan.config import parse_bandwidth, parse_duration, parse_parameter_count


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("25557032", 25_557_032),
        ("25_557_032", 25_557_032),
        ("25.6M", 25_600_000),
        ("7B", 7 * 10**9),
        ("1.3 B", 1_300_000_000),
        ("400k", 400_000),
        ("1T", 10**12),
        ("1e6", 10**6),
        ("1", 1),
    ],
)
def test_parse_parameter_count_applies_suffix_multipliers(text: str, expected: int) -> None:
    assert parse_parameter_count(text) == expected


@pytest.mark.parametrize(
    ("text", "bytes_per_s"),
    [
        ("25Gb/s", 3.125e9),
        ("100GB/s", 1e11),
        ("100 Gb/s", 1.25e10),
        ("8b/s", 1),
        ("1B/s", 1),
        ("10Gbps", 1.25e9),
        ("10GBps", 1e10),
        ("800Mbit/s", 1e8),
        ("1kB/s", 1e3),
        ("1KB/s", 1e3),
        ("1KiB/s", 1024),
        ("1GiB/s", 2**30),
        ("1.6Tb/s", 2e11),
        ("2.5Gbits/s", 3.125e8),
        ("900Gbytes/s", 9e11),
    ],
)
def test_parse_bandwidth_converts_to_bytes_per_second(text: str, bytes_per_s: float) -> None:
    assert parse_bandwidth(text) == bytes_per_s


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("10us", 1e-5),
        ("10µs", 1e-5),
        ("10\u03bcs", 1e-5),
        ("1ms", 1e-3),
        ("0.5 ms", 5e-4),
        ("250ns", 2.5e-7),
        ("2s", 2),
        ("0s", 0),
        ("1.s", 1),
    ],
)
def test_parse_duration_converts_to_seconds(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@given(st.integers(1, 10**15))
def test_parse_parameter_count_is_exact_for_large_integers(number: int) -> None:
    assert parse_parameter_count(str(number)) == number
    assert parse_parameter_count(f"{number}k") == 1000 * number


@pytest.mark.parametrize("text", ["", "M", "0", "-5", "1.5", "25.6 m", "1G", "nan", "inf", "1e999"])
def test_parse_parameter_count_rejects_invalid_text(text: str) -> None:
    with pytest.raises(UserError) as caught:
        parse_parameter_count(text)
    assert f"parameter count {text!r}" in caught.value.message
    assert "25.6M" in str(caught.value.hint)


@pytest.mark.parametrize("text", ["", "25", "25G", "25Gb", "25gb/s", "Gb/s", "-1Gb/s", "25Gb/m"])
def test_parse_bandwidth_rejects_invalid_text(text: str) -> None:
    with pytest.raises(UserError) as caught:
        parse_bandwidth(text)
    assert f"bandwidth {text!r}" in caught.value.message
    assert "25Gb/s" in str(caught.value.hint)


def test_parse_bandwidth_rejects_zero() -> None:
    with pytest.raises(UserError, match="positive, got 0Gb/s"):
        parse_bandwidth("0Gb/s")


@pytest.mark.parametrize("text", ["", "10", "us", "-1us", "10 m", "10US", "10min", "nans"])
def test_parse_duration_rejects_invalid_text(text: str) -> None:
    with pytest.raises(UserError) as caught:
        parse_duration(text)
    assert f"duration {text!r}" in caught.value.message
    assert "10us" in str(caught.value.hint)
