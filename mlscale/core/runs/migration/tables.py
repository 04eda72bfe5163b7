"""Lookup in the migration's tables, which are keyed by study."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase

type StudyTable[T] = Mapping[tuple[str, ...], Mapping[str, T]]
"""Entries by the studies that they apply to. A study name may be a pattern, such as "quant.*"."""


def matches_study(patterns: tuple[str, ...], study: str) -> bool:
    """Return whether a study has one of the given names or matches one of the patterns."""
    return any(fnmatchcase(study, pattern) for pattern in patterns)


def select_entries[T](table: StudyTable[T], study: str) -> dict[str, T]:
    """Return the entries that apply to a study. Later entries override earlier ones."""
    selected: dict[str, T] = {}
    for patterns, entries in table.items():
        if matches_study(patterns, study):
            selected |= entries
    return selected
