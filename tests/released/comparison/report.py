"""Decide whether a comparison passes, and describe why not."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from comparison.differences import Difference, compare_outputs

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from comparison.cases import Case
    from comparison.expected import ExpectedDifference

    Outputs = Mapping[str, Mapping[str, Any]]

FAILED_EXIT_CODES = (1, 2)
"""A failed quality gate, with exit code 3, still has a result."""
MAX_VALUE_CHARS = 70


def compare_cases(
    cases: Sequence[Case], old: Outputs, new: Outputs
) -> tuple[list[Difference], list[str]]:
    """Return the differences, and a line for each case that could not be compared."""
    differences, failures = [], []
    for case in cases:
        if case.name not in old or case.name not in new:
            failures.append(f"{case.name}: did not run")
            continue
        before, after = old[case.name], new[case.name]
        differences += compare_outputs(case.name, case.command, before, after)
        is_table = case.name.startswith("tables/")  # Refusing a table is a way of reading it.
        if before["exit_code"] == after["exit_code"] in FAILED_EXIT_CODES and not is_table:
            failures.append(f"{case.name}: fails with both versions: {after['log'].strip()}")
    return differences, failures


def check_entries(
    entries: Sequence[ExpectedDifference],
    differences: Sequence[Difference],
    skipped: Sequence[Case],
    changelogs: tuple[str, str],
) -> dict[str, list[str]]:
    """Return the entries with each fault. One that applies to a skipped case cannot be stale."""
    stale = [
        f"{entry.changelog!r}: {', '.join(entry.commands)}"
        for entry in entries
        if not any(map(entry.covers, differences))
        and not any(entry.applies_to(case.name, case.command) for case in skipped)
    ]
    unannounced = [
        repr(entry.changelog) for entry in entries if not entry.is_announced(*changelogs)
    ]
    return {
        "Listed differences that did not occur": stale,
        "Quotations that are not new in CHANGELOG.md": list(dict.fromkeys(unannounced)),
    }


def format_difference(difference: Difference) -> str:
    old, new = (_shorten(repr(value)) for value in (difference.old, difference.new))
    return f"{difference.case} {difference.path}: {old} -> {new}"


def summarize_differences(differences: Sequence[Difference], limit: int) -> Iterator[str]:
    """Yield up to `limit` lines for each part of a command's output, and each kind of table."""
    groups = defaultdict(list)
    for difference in differences:
        case = re.sub(r"^(tables/[^/]+)/.*", r"\1", difference.case)
        groups[case, "/".join(difference.path.split("/")[:2])].append(difference)
    for (case, _), members in groups.items():
        yield from map(format_difference, members[:limit])
        if len(members) > limit:
            yield f"{case}: and {len(members) - limit:,} more"


def _shorten(text: str) -> str:
    return text if len(text) <= MAX_VALUE_CHARS else text[: MAX_VALUE_CHARS - 3] + "..."
