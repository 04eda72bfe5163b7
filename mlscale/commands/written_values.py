"""Values of a config file that keep their spelling, because their type depends on their field."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class BooleanWord:
    """An unquoted `yes`, `no`, `on` or `off`, which is a boolean only in a boolean field."""

    text: str
    truth: bool


class WrittenNumber:
    """A number that keeps its spelling, for a field that takes text such as `revision: 1.10`."""

    text: str


class _WrittenInt(WrittenNumber, int):
    pass


class _WrittenFloat(WrittenNumber, float):
    pass


def keep_spelling(value: float, text: str) -> WrittenNumber:
    """Return an equal number that has the text from which it was parsed."""
    number = _WrittenInt(value) if isinstance(value, int) else _WrittenFloat(value)
    number.text = text
    return number
