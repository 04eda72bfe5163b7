"""Row types of the result tables of `mlscale quant recipe`."""

from __future__ import annotations

from typing import Any, TypedDict

type ConditionRow = dict[str, Any]
"""A row of the "conditions" table: the recipe, its seeds, and a `SeedSummary` under the name of
each metric. The metric keys are generated, so this cannot be a `TypedDict`."""

type EffectRow = dict[str, Any]
"""A row of the "effects" table: a factor level, and a `Difference` under each metric's name."""


class CorrelationRow(TypedDict):
    """The Spearman correlation across conditions between a metric and a KL divergence.

    `metric` and `error_metric` are the names of the two metrics, and `values` has one entry
    per seed.
    """

    metric: str
    error_metric: str
    conditions: int
    seeds: list[int]
    values: list[float]
    mean: float
    ci95: tuple[float, float] | None
