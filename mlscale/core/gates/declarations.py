"""The declaration of a command's metrics, and of the conditions under which they are comparable."""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

type Direction = Literal["higher", "lower", "neither"]
"""Which values of a metric are better. "neither" is for counts and diagnostics."""

type ConditionSource = str | Callable[[Mapping[str, Any]], Any]
"""A dotted path into a result document, or a function of the document."""

ALL_METRICS = ("{metric}",)
"""Patterns that match every metric."""

_PLACEHOLDER = re.compile(r"\{(\w+)\}")


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricSet:
    """The metrics that a command can produce.

    A name may contain placeholders, e.g. "{agent}/final_return".

    Args:
        higher: Metrics for which higher is better.
        lower: Metrics for which lower is better.
        neither: Counts and diagnostics, which a baseline check skips by default.
        timings: Metrics that depend on the machine's speed, which it also skips by default.
        details: Metrics that break another one down or depend on the training data, which it
            compares only if they are named.
        counts: Metrics that count successes among `n` samples, and are compared as rates.
        worst_values: The worst possible value of each metric that has one, e.g. 0 for accuracy.
        over_seeds: Metrics whose `n` counts the completed seeds, out of the config's `seeds`.
        placeholders: Maps a JSON config to the values of the placeholders that it determines.
        task_metrics: Names of a custom task's own metrics, with the placeholder "{metric}".
        synonyms: The metric to suggest for a name from the literature, e.g. "hwrb".
        conditions: What two runs must share to be comparable, by label. Of several sources, the
            first one that both results record is compared. Those of `DATA_CONDITIONS` may differ if
            the `test_set` entries of both results show the same test examples.
        evaluated_model: Identifies the model of a command that evaluates a given one. Baselines
            of different models may share a seed.
        read_episodes: Reference to a function `(run, baselines)` that returns the `EpisodeSamples`
            of result documents, or None if their episodes do not show the noise.
    """

    higher: tuple[str, ...] = ()
    lower: tuple[str, ...] = ()
    neither: tuple[str, ...] = ()
    timings: tuple[str, ...] = ()
    details: tuple[str, ...] = ()
    counts: tuple[str, ...] = ()
    worst_values: Mapping[str, float] = field(default_factory=dict)
    over_seeds: tuple[str, ...] = ()
    placeholders: Callable[[Mapping[str, Any]], Mapping[str, Iterable[object]]] | None = None
    task_metrics: str = ""
    synonyms: Mapping[str, str] = field(default_factory=dict)
    conditions: Mapping[str, ConditionSource | tuple[ConditionSource, ...]] = field(
        default_factory=dict
    )
    evaluated_model: ConditionSource = "config.ckpt"
    read_episodes: str = ""

    @property
    def patterns(self) -> tuple[str, ...]:
        """The declared names, with their placeholders."""
        return (*self.higher, *self.lower, *self.neither)

    def find_pattern(self, name: str) -> str | None:
        """Return the declared name that matches a metric, or None if there is none."""
        if name in self.patterns:
            return name
        return next((pattern for pattern in self.patterns if match_pattern(pattern, name)), None)

    def is_task_metric(self, name: str) -> bool:
        """Return whether a result's metric is one that a custom task defines."""
        pattern = self.find_pattern(name)
        return pattern.endswith("{task_metric}") if pattern else bool(self.task_metrics)

    def get_worst_value(self, name: str) -> float | None:
        """Return the worst possible value of a metric, or None if it is unbounded or unknown."""
        matches = (value for key, value in self.worst_values.items() if match_pattern(key, name))
        return next(matches, None)

    def count_failed_seeds(self, config: Mapping[str, Any], name: str, num_completed: Any) -> int:
        """Return how many seeds a metric with the sample size `num_completed` omits."""
        num_seeds = config.get("seeds")
        if not isinstance(num_seeds, int) or not isinstance(num_completed, int):
            return 0
        is_over_seeds = any(match_pattern(pattern, name) for pattern in self.over_seeds)
        return max(0, num_seeds - num_completed) if is_over_seeds else 0

    def get_direction(self, name: str, metric: Mapping[str, Any] | None = None) -> Direction:
        """Return the direction that a stored metric records, or else the declared one, if any."""
        if metric and isinstance(metric.get("higher_is_better"), bool):
            return "higher" if metric["higher_is_better"] else "lower"
        pattern = self.find_pattern(name)
        if pattern in self.higher:
            return "higher"
        return "lower" if pattern in self.lower else "neither"

    def list_names(self, config: Mapping[str, Any], task_metrics: Iterable[str] = ()) -> list[str]:
        """Return the declared names, with the placeholders that `config` determines filled in.

        Args:
            config: The command's configuration as JSON values.
            task_metrics: Names of the metrics that the task defines.
        """
        values = {"metric": list(task_metrics)}
        for key, items in (self.placeholders(config) if self.placeholders else {}).items():
            values[key] = [str(item) for item in items]
        names: list[str] = []
        for pattern in filter(None, (*self.patterns, self.task_metrics)):
            keys = _PLACEHOLDER.findall(pattern)
            choices = itertools.product(*(values.get(key, [f"{{{key}}}"]) for key in keys))
            names += [pattern.format_map(dict(zip(keys, row, strict=True))) for row in choices]
        return list(dict.fromkeys(names))


def match_pattern(pattern: str, name: str) -> re.Match[str] | None:
    """Match a metric name against a declared name. Each placeholder is one group of the match."""
    return _compile_pattern(pattern).fullmatch(name)


@functools.cache
def _compile_pattern(pattern: str) -> re.Pattern[str]:
    literals = _PLACEHOLDER.split(pattern)[::2]
    return re.compile("(.+)".join(map(re.escape, literals)), re.DOTALL)


def prefix_names(prefix: str, *names: str) -> tuple[str, ...]:
    """Return the names with a common prefix, e.g. "{agent}/"."""
    return tuple(prefix + name for name in names)


def at_least_zero(*names: str) -> dict[str, float]:
    """Declare the worst values of scores that cannot be negative."""
    return dict.fromkeys(names, 0.0)


def read_conditions(section: str, *keys: str) -> dict[str, ConditionSource]:
    """Declare conditions that are entries of a result's "config" or "protocol"."""
    return {key: f"{section}.{key}" for key in keys}
