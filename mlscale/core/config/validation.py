"""Validation of configuration values against the bounds and choices of their fields."""

from __future__ import annotations

import dataclasses
import math
import operator
import reprlib
import typing
from typing import TYPE_CHECKING, Any

from mlscale.core.config.fields import format_flag, get_choices, get_field_types
from mlscale.core.errors import UserError, find_closest_match

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

SHORT_REPR = reprlib.Repr()  # Keeps errors on one line, whatever a config file contains.
SHORT_REPR.maxstring = SHORT_REPR.maxother = 80
SHORT_REPR.maxlong = 500


class InvalidOptionError(UserError):
    """A configuration value is out of bounds or is not one of the declared choices.

    Args:
        path: Name of the invalid field, preceded by the names of the fields that contain it.
        problem: Description of the problem, which follows the option's name in the message.
        hint: How to fix the problem.
        has_flag: Whether the field can be set on the command line.
        unprefixed: Whether its flag omits the names of the fields that contain it.
    """

    def __init__(
        self,
        path: tuple[str, ...],
        problem: str,
        hint: str | None = None,
        *,
        has_flag: bool,
        unprefixed: bool = False,
    ) -> None:
        key = ".".join(path)
        flag = format_flag(path[-1] if unprefixed else key)
        super().__init__(f"{flag if has_flag else key} {problem}", hint)
        self._path = path
        self._problem = problem
        self._has_flag = has_flag
        self._unprefixed = unprefixed

    def __reduce__(self) -> tuple[type[UserError], tuple[str, str | None]]:
        """Pickle as a plain `UserError` with the same message and hint."""
        return UserError, (self.message, self.hint)

    def nested_in(self, parent: dataclasses.Field[Any]) -> InvalidOptionError:
        """Return the same error with the option's name qualified by a parent field."""
        return InvalidOptionError(
            (parent.name, *self._path),
            self._problem,
            self.hint,
            has_flag=self._has_flag and parent.metadata.get("flag", True),
            unprefixed=self._unprefixed,
        )


def validate_fields(config: DataclassInstance) -> None:
    """Validate every field of `config`, including tuple items, against its bounds and choices.

    Raises:
        InvalidOptionError: If a value is out of bounds, is not finite, or is not a valid choice.
    """
    for field in dataclasses.fields(config):
        annotation = get_field_types(type(config))[field.name]
        value = getattr(config, field.name)
        items = value if isinstance(value, tuple) else (value,)
        if value is None and type(None) in typing.get_args(annotation):
            continue
        for item in items:
            _check_choice(field, get_choices(annotation), item)
            if isinstance(item, int | float) and not isinstance(item, bool):
                _check_bounds(field, item)


def _make_field_error(
    field: dataclasses.Field[Any], problem: str, hint: str | None = None
) -> InvalidOptionError:
    has_flag = field.metadata.get("flag", True)
    unprefixed = field.metadata.get("unprefixed", False)
    return InvalidOptionError(
        (field.name,), problem, hint, has_flag=has_flag, unprefixed=unprefixed
    )


def _check_bounds(field: dataclasses.Field[Any], value: float) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise _make_field_error(field, f"must be a finite number, got {value}")
    checks = (
        ("ge", "at least", operator.ge),
        ("gt", "greater than", operator.gt),
        ("le", "at most", operator.le),
    )
    for key, description, compare in checks:
        limit = field.metadata.get(key)
        if limit is not None and not compare(value, limit):
            raise _make_field_error(field, f"must be {description} {limit}, got {value}")


def _check_choice(field: dataclasses.Field[Any], choices: tuple[Any, ...], value: Any) -> None:
    if choices and value not in choices:
        choice_names = [str(choice) for choice in choices]
        suggestion = find_closest_match(str(value), choice_names)
        raise _make_field_error(
            field,
            f"cannot be {SHORT_REPR.repr(value)}",
            (f"did you mean {suggestion!r}? " if suggestion else "")
            + f"choices: {', '.join(choice_names)}",
        )
