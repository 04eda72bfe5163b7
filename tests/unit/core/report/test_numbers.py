"""Number formatting at the thresholds where the notation changes."""

import pytest

from mlscale.core.report.numbers import MINUS, compact, headline, magnitude


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (headline(12_345_678.0), "12,345,678"),
        (headline(0.98765), "0.9877"),
        (headline(1e9), "1.000e9"),
        (magnitude(0.001), "0.00100"),
        (magnitude(0.000999), f"9.99e{MINUS}4"),
        (magnitude(9_999_999.0), "9,999,999"),
        (magnitude(1e7), "1.00e7"),
        (compact(999), "999"),
        (compact(1_000), "1k"),
        (compact(1e12), "1T"),
    ],
)
def test_number_formatters_at_notation_thresholds(text: str, expected: str) -> None:
    assert text == expected
