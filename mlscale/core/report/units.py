"""Display labels for the units of metrics.

The `unit` strings in `result.json` are a released format, so they are relabeled only for display.
"""

from __future__ import annotations

import re

UNIT_LABELS = {
    "characters of text": "characters",
    "environment steps; the whole budget where none came": "environment steps, or the full budget",
    "nats a character of whole masked words": "nats per character",
    "nats a masked token": "nats per masked token",
    "of 1": "reward (max 1)",
    "of 1, exploring": "reward (max 1), with exploration noise",
    "of the optimizer": "optimizer steps",
    "of the test's targets": "fraction of test targets",
    "return, last 100 episodes at most": "mean return of up to 100 final episodes",
    "share of what plain matrix products reach here": "fraction of measured peak FLOP/s",
    "share of whole masked words": "fraction of masked words",
    "tokens of text": "tokens",
    "tokens of text a second": "tokens per second",
}


def format_unit(unit: str) -> str:
    """Return the display label of a stored unit."""
    return UNIT_LABELS.get(unit) or re.sub(r"^share of\b", "fraction of", unit)
