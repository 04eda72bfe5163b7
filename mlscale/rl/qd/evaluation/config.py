"""Options of parallel evaluation. `--help` imports this, so it must stay light."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class EvaluationSettings:
    """Config mixin for where solutions are evaluated. Use with `SeededConfig`."""

    __slots__ = ()  # Multiple base classes cannot all have non-empty slots.
