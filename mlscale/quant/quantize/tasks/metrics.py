"""The built-in task metrics: their names, directions and units. `--help` imports this module."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

FUNCTION_PATTERN = re.compile(r"(?!hf:).+(\.py|:[^\W\d]\w*)")


class MetricStyle(NamedTuple):
    """How a task metric is reported.

    Attributes:
        unit: Unit of the value.
        change: "points" for a difference of fractions, or else "relative" or "absolute".
        higher_is_better: None for the user's own metrics.
        severe_change: The worsening that counts as severe degradation, if any does.
    """

    unit: str
    change: Literal["points", "relative", "absolute"]
    higher_is_better: bool | None = None
    severe_change: float | None = None


METRIC_STYLES = {
    "accuracy": MetricStyle("fraction of labels", "points", True, 0.1),
    "entity F1": MetricStyle("", "points", True, 0.1),
    "correlation": MetricStyle("", "absolute", True, 0.1),
    "perplexity": MetricStyle("", "relative", False, 0.35),
    "word error rate": MetricStyle("fraction of words", "points", False, 0.1),
    # Unit vectors that differ by 50% have a cosine similarity of 0.875.
    "cosine similarity": MetricStyle("", "absolute", True, 0.125),
    "neighbor overlap": MetricStyle("fraction of neighbors", "points", True),
    "answer agreement": MetricStyle("fraction of answers", "points", True),
}
OWN_METRIC_STYLE = MetricStyle("", "absolute")


def is_function_task(task: str | Path) -> bool:
    """Return whether a value of `--task` refers to the user's code, and not to data."""
    text = Path(task).as_posix()
    return bool(FUNCTION_PATTERN.fullmatch(text)) and (
        text.endswith(".py") or not Path(task).exists()
    )


def get_metric_name(measured: str) -> str:
    """Return the name of a task metric in the result and in gates, e.g. `task_word_error_rate`."""
    name = measured.lower() if measured in METRIC_STYLES else measured
    return "task_" + re.sub(r"\W+", "_", name).strip("_")


def list_metric_names(*, higher_is_better: bool) -> tuple[str, ...]:
    """Return the names of the built-in metrics of one direction, and of their changes."""
    return tuple(
        get_metric_name(measured) + suffix
        for measured, style in METRIC_STYLES.items()
        if style.higher_is_better is higher_is_better
        for suffix in ("", "_change")
    )


def list_styled_rows(table: Mapping[str, Any]) -> list[tuple[Mapping[str, Any], MetricStyle]]:
    """Return the metrics of a `task` table with their styles, starting with the main one."""
    is_own = table["kind"] == "function"  # its "accuracy" may be in percent
    return [
        (row, OWN_METRIC_STYLE if is_own else METRIC_STYLES[row["measured"]])
        for row in (table, *table["others"])
    ]
