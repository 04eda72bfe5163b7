"""Tests for formatting names and byte counts in messages."""

import pytest

from mlscale.quant.formatting import format_bytes, format_name_list, sanitize_for_display


def test_format_name_list_abbreviates_long_lists() -> None:
    assert format_name_list(["a", "b"]) == "a, b"
    assert format_name_list(str(index) for index in range(10_000)) == "0, 1, 2, 3, 4 and 9,995 more"


def test_sanitize_for_display_escapes_control_characters_and_truncates() -> None:
    assert sanitize_for_display("a\x1b[2J\nb") == "a\\x1b[2J\\nb"
    assert len(sanitize_for_display("a" * 1000)) == 120


@pytest.mark.parametrize(
    ("num_bytes", "text"),
    [
        (0, "0 bytes"),
        (999, "999 bytes"),
        (1500, "1.5 kB"),
        (4 * 10**9, "4.0 GB"),
        (2**50, "1,125.9 TB"),
    ],
)
def test_format_bytes_uses_decimal_units(num_bytes: int, text: str) -> None:
    assert format_bytes(num_bytes) == text
