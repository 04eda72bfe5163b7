"""Locale-tolerant number parsing: 1,234.5 and 1.234,5, Unicode minus signs, missing values."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import Any, Literal

DecimalSeparator = Literal[".", ",", "?"]
"""The decimal separator. With "?", it is inferred per number and `1.234` is ambiguous."""

MISSING_VALUE_MARKERS = frozenset(
    ("", "-", "--", "\u2013", "\u2014", "nan", "na", "n/a", "#n/a", "null", "none", "nil")
)
"""Lowercase cell values that denote a missing value."""

_SPACES = dict.fromkeys(map(ord, " \u00a0\u2009\u202f'\u2019"), None)
"""Space-like thousands separators."""
_SIGNS = str.maketrans({"\u2212": "-", "\u2013": "-", "\ufe63": "-"}) | {
    0xFF00 + code: 0x20 + code
    for code in range(1, 0x5F)  # Full-width forms.
}
_NEGATIVE = re.compile(r"\(\s*([\d.,\s]+)\)|([\d.,\s]+)-")
"""Negative numbers in accounting notation: parenthesized or with a trailing minus sign."""
_GROUPS = {
    ".": re.compile(r"[+-]?\d{1,3}(,\d{3})+(\.\d*)?"),
    ",": re.compile(r"[+-]?\d{1,3}(\.\d{3})+(,\d*)?"),
}
_SPACED = re.compile(r"[+-]?\d{1,3}([ \u00a0\u2009\u202f'\u2019]\d{3})+([.,]\d*)?")
_COMMA = re.compile(r"[+-]?(\d+,\d*|,\d+)(e[+-]?\d+)?", re.IGNORECASE)
_AMBIGUOUS = re.compile(r"[+-]?[1-9]\d{0,2}\.\d{3}")
# Numbers that identify the separator: two digit groups, or a fraction not three digits long.
_UNAMBIGUOUS = {
    ".": re.compile(
        r"[+-]?(\d{1,3}(,\d{3})+\.\d*|\d{1,3}(,\d{3}){2,}|0?\.\d+|\d+\.(\d{1,2}|\d{4,})?|\d{4,}\.\d*)"
    ),
    ",": re.compile(
        r"[+-]?(\d{1,3}(\.\d{3})+,\d*|\d{1,3}(\.\d{3}){2,}|0?,\d+|\d+,(\d{1,2}|\d{4,})?|\d{4,},\d*)"
    ),
}
_PERIOD_GROUP = re.compile(r"\.\d{3}\.")


def is_nan(cell: Any) -> bool:
    """Return whether a cell is the float NaN, with which pandas marks any missing value."""
    return isinstance(cell, float) and math.isnan(cell)


def is_missing(cell: Any) -> bool:
    """Return whether a cell denotes a missing value, such as an empty string, `-` or `N/A`."""
    if isinstance(cell, str):
        return cell.strip().lower() in MISSING_VALUE_MARKERS
    return cell is None or cell != cell


def may_have_decimal_comma(text: str) -> bool:
    """Return whether a text has a comma or a group such as `.000.`, as `1,5` and `1.000.000` do."""
    text = text if text.isascii() else text.translate(_SIGNS)
    return "," in text or _PERIOD_GROUP.search(text) is not None


def detect_decimal_separator(cells: Iterable[str], *, semicolons: bool) -> DecimalSeparator:
    """Infer a table's decimal separator from a sample of its cells.

    Args:
        cells: Sample of cells in any order. Non-numeric cells are ignored.
        semicolons: Whether the delimiter is a semicolon, as is usual with decimal commas.
    """
    cells = list(cells)
    if not semicolons and not may_have_decimal_comma("\n".join(cells)):
        return "."
    votes = {".": 0, ",": 0}
    for cell in cells:
        text = cell.strip().translate(_SIGNS)
        for separator, pattern in _UNAMBIGUOUS.items():
            votes[separator] += pattern.fullmatch(text) is not None
    if votes["."] != votes[","]:
        return "." if votes["."] > votes[","] else ","
    return "?" if semicolons else "."


def parse_number(cell: Any, decimal: DecimalSeparator = ".") -> float | None:
    """Parse a table cell as a number, which may be infinite. Return None for a missing value.

    Raises:
        ValueError: The cell is not a number. The caller prefixes the message with the cell.
    """
    if isinstance(cell, int | float):
        return None if cell != cell else float(cell)
    if is_missing(cell):
        return None
    if not isinstance(cell, str):
        raise ValueError("is not a number")
    text = cell.strip()
    if decimal == "." and "_" not in text:  # Only Python accepts 1_000.
        try:
            return float(text)
        except ValueError:
            pass
    return _parse_localized_number(text.translate(_SIGNS), decimal)


def is_number(cell: Any, decimal: DecimalSeparator = ".") -> bool:
    """Return whether a table cell can be parsed as a number."""
    try:
        return parse_number(cell, decimal) is not None
    except ValueError:
        return False


def _parse_localized_number(text: str, decimal: DecimalSeparator) -> float:
    """Parse a number with thousands separators, a decimal comma or a nonstandard minus sign."""
    if decimal == "?" and _AMBIGUOUS.fullmatch(text):
        raise ValueError(
            "is ambiguous: the period may be a decimal or a thousands separator; remove it"
        )
    negative = _NEGATIVE.fullmatch(text)
    if negative:
        text = f"-{(negative[1] or negative[2]).strip()}"
    separator = "," if decimal == "," or (decimal == "?" and "," in text) else "."
    if _SPACED.fullmatch(text):
        text = text.translate(_SPACES)
    elif _GROUPS[separator].fullmatch(text):
        text = text.replace("," if separator == "." else ".", "")
    if separator == "," and _COMMA.fullmatch(text):
        text = text.replace(",", ".")
    elif separator == "," and "." in text:
        raise ValueError("is not a valid number in a table that uses decimal commas")
    if "_" in text or "," in text:
        raise ValueError("is not a number")
    try:
        return float(text)
    except ValueError:
        raise ValueError("is not a number") from None
