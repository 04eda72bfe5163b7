"""The sign of a confidence interval, for summaries that must not import NumPy."""

from __future__ import annotations

from collections.abc import Sequence


def get_interval_sign(ci95: Sequence[float] | None) -> int | None:
    """Return 1 if an interval is above zero, -1 if below, 0 if it includes zero, None if absent."""
    if ci95 is None:
        return None
    return 1 if ci95[0] > 0 else -1 if ci95[1] < 0 else 0
