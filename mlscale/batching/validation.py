"""Validation of the arguments of `Batching` and `BatchingTrainer`."""

from __future__ import annotations

import math
from numbers import Integral, Real

from mlscale.core.errors import UserError


def check_positive(name: str, value: object, *, allow_inf: bool = False) -> None:
    """Raise a `UserError` unless the value is a positive number."""
    is_number = isinstance(value, Real) and not isinstance(value, bool)
    number = float(value) if is_number else math.nan  # type: ignore[arg-type]
    if not number > 0 or (math.isinf(number) and not allow_inf):
        raise UserError(f"{name} must be positive and finite, got {value!r}")


def check_positive_int(name: str, value: object) -> None:
    """Raise a `UserError` unless the value is a positive integer."""
    if isinstance(value, bool) or not isinstance(value, Integral) or int(value) < 1:
        raise UserError(f"{name} must be a positive integer, got {value!r}")


def check_type(name: str, value: object, expected: type, description: str) -> None:
    """Raise a `UserError` unless the value is an instance of the expected type."""
    if not isinstance(value, expected):
        raise UserError(f"{name} must be {description}, got {type(value).__name__}")


def parse_sample_count(samples: object, name: str = "samples") -> float:
    """Return a sample count, given as a number or a one-element tensor.

    Raises:
        UserError: It is not a finite, non-negative number.
    """
    try:
        count = math.nan if isinstance(samples, bool | str) else float(samples)  # type: ignore[arg-type]
    except (TypeError, ValueError, RuntimeError):
        count = math.nan
    if not 0 <= count < math.inf:
        hint = "closures are not supported" if callable(samples) else None
        raise UserError(f"{name} must be a non-negative number, got {samples!r}", hint)
    return count
