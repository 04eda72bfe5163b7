"""Numbers as people write them, and what marks decimals in a table."""

import pytest

from mlscale.core.data.numbers import find_decimal, parse_number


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
def test_parses(cell: object, decimal: str, expected: float | None) -> None:
    assert parse_number(cell, decimal) == expected  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("cell", "decimal"),
    [("1_000", "."), ("12,5", "."), ("12.5", ","), ("1.234", "?"), ("12\u00b2", ".")],
)
def test_refuses_what_is_none_or_may_be_two(cell: str, decimal: str) -> None:
    with pytest.raises(ValueError, match=r"is not a number|can be over a thousand"):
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
def test_finds_what_marks_decimals(cells: list[str], semicolons: bool, expected: str) -> None:
    assert find_decimal(cells, semicolons=semicolons) == expected
