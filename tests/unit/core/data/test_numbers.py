"""Locale-tolerant number parsing and detection of the decimal separator."""

import pytest

from mlscale.core.data.numbers import detect_decimal_separator, parse_number


@pytest.mark.parametrize(
    ("cell", "decimal", "expected"),
    [
        ("1,234.5", ".", 1234.5),
        ("1.234,5", ",", 1234.5),
        ("1.234.567", ",", 1234567.0),
        ("1 234.5", ".", 1234.5),
        ("1\u202f234,5", ",", 1234.5),
        ("1\u2019234", ".", 1234.0),
        ("\u221220.5", ".", -20.5),
        ("(20.5)", ".", -20.5),
        ("20,5-", ",", -20.5),
        ("\uff0d\uff12\uff10", ".", -20.0),
        (",5", ",", 0.5),
        ("1,5e3", ",", 1500.0),
        ("0,5", "?", 0.5),
        ("0.5", "?", 0.5),
        ("1234", "?", 1234.0),
        (7, ".", 7.0),
        ("-", ".", None),
        ("NaN", ".", None),
        (" n/a ", ".", None),
        (None, ".", None),
        (float("nan"), ".", None),
    ],
)
def test_parse_number_handles_locale_formats_and_missing_values(
    cell: object, decimal: str, expected: float | None
) -> None:
    assert parse_number(cell, decimal) == expected  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("cell", "decimal"),
    [("1_000", "."), ("12,5", "."), ("12.5", ","), ("1.234", "?"), ("12\u00b2", ".")],
)
def test_parse_number_rejects_invalid_and_ambiguous_cells(cell: str, decimal: str) -> None:
    with pytest.raises(ValueError, match=r"is not a (valid )?number|is ambiguous"):
        parse_number(cell, decimal)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("cells", "semicolons", "expected"),
    [
        (["1,234.5", "x"], False, "."),
        (["12,5", "a"], False, ","),
        (["1.234", "2.5"], True, "."),
        (["1.234", "7,25"], True, ","),
        (["1.234"], True, "?"),
        (["1,234"], False, "."),
    ],
)
def test_detect_decimal_separator_from_sample_cells(
    cells: list[str], semicolons: bool, expected: str
) -> None:
    assert detect_decimal_separator(cells, semicolons=semicolons) == expected
