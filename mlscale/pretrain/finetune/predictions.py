"""What a model predicted for each text, short enough for a record."""

from __future__ import annotations

import base64
import json
import zlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

TOLD = "told"
"""Where records have it."""
Predictions = dict[str, dict[int, list[Any]]]
"""Of each model for the texts measured on, by seed."""


def pack(predicted: Sequence[Any]) -> str:
    """Return predictions in the form of `Task.targets` as text: JSON, zlib, base64.

    Args:
        predicted: For each text; six digits of numbers are kept.
    """
    plain = [float(f"{one:.6g}") if isinstance(one, float) else one for one in predicted]
    packed = zlib.compress(json.dumps(plain, separators=(",", ":")).encode(), 9)
    return base64.b64encode(packed).decode()


def unpack(text: str) -> list[Any]:
    """Return what was packed."""
    found: list[Any] = json.loads(zlib.decompress(base64.b64decode(text)))
    return found


def predictions_of(records: Sequence[Mapping[str, Any]]) -> Predictions:
    """Return the predictions that records keep; those of earlier versions have none."""
    found: Predictions = {}
    for one in records:
        if TOLD in one and "outcome" in one:
            found.setdefault(one["model"], {})[one["seed"]] = unpack(one[TOLD])
    return found
