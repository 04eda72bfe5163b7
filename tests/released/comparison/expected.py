"""The entries of `expected_differences.toml`, whose comment describes the format."""

from __future__ import annotations

import tomllib
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple

from comparison.differences import matches_path

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from comparison.differences import Difference

EXPECTED_FILE = "tests/released/expected_differences.toml"


class ExpectedDifference(NamedTuple):
    """Patterns for the differences that one change causes, and a quotation from its changelog."""

    changelog: str
    commands: Sequence[str]
    paths: Sequence[str]
    cases: Sequence[str] = ("*",)

    def applies_to(self, case: str, command: str) -> bool:
        is_command = any(fnmatchcase(command, pattern) for pattern in self.commands)
        return is_command and matches_path(case, self.cases)

    def covers(self, difference: Difference) -> bool:
        applies = self.applies_to(difference.case, difference.command)
        return applies and matches_path(difference.path, self.paths)

    def is_announced(self, old_changelog: str, new_changelog: str) -> bool:
        """Return whether the quotation has been added to the changelog."""
        quotation, old, new = (
            " ".join(text.split()) for text in (self.changelog, old_changelog, new_changelog)
        )
        return new.count(quotation) > old.count(quotation)


def read_expected_differences(checkout: Path) -> list[ExpectedDifference]:
    """Return the entries of a checkout, if it has the file.

    Raises:
        ValueError: An entry has an unknown key, lacks a key, or has a value of the wrong type.
    """
    file = checkout / EXPECTED_FILE
    document = tomllib.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
    entries = []
    for values in document.get("difference", []):
        try:
            entry = ExpectedDifference(**values)
        except TypeError as error:
            raise ValueError(f"{EXPECTED_FILE}: {error} in {values}") from None
        if not entry.changelog.strip() or any(isinstance(value, str) for value in entry[1:]):
            raise ValueError(f"{EXPECTED_FILE}: expected a quotation and lists in {values}")
        entries.append(entry)
    return entries
