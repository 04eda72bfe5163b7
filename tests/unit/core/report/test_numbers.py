"""Number formatting at the thresholds where the notation changes."""

import pytest

from mlscale.core.report.numbers import (
    MINUS_SIGN,
    format_compact,
    format_headline,
    format_magnitude,
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (format_headline(12_345_678.0), "12,345,678"),
        (format_headline(0.98765), "0.9877"),
        (format_headline(1e9), "1.000e9"),
        (format_magnitude(0.001), "0.00100"),
        (format_magnitude(0.000999), f"9.99e{MINUS_SIGN}4"),
        (format_magnitude(9_999_999.0), "9,999,999"),
        (format_magnitude(1e7), "1.00e7"),
        (format_compact(999), "999"),
        (format_compact(1_000), "1k"),
        (format_compact(1e12), "1T"),
    ],
)
def test_number_formatters_at_notation_thresholds(text: str, expected: str) -> None:
    assert text == expected
