"""Tests for formatting the sizes of allocations."""

import pytest

from mlscale.core.resources.allocations import format_bytes


@pytest.mark.parametrize(
    ("num_bytes", "text"),
    [
        (0, "0 bytes"),
        (999, "999 bytes"),
        (1500, "1.5 kB"),
        (4 * 10**9, "4.0 GB"),
        (2**50, "1,125.9 TB"),
        pytest.param(10**400, "1.0e+388 TB", id="beyond-float"),
    ],
)
def test_format_bytes_uses_decimal_units(num_bytes: int, text: str) -> None:
    assert format_bytes(num_bytes) == text
