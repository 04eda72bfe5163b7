"""Configuration dataclasses: field declarations, validation and JSON serialization.

A study's `config.py` declares frozen dataclasses whose fields are created with `opt`. The CLI turns
the fields into flags, and `from_dict` restores a configuration from a run's `config.json`. This
module is imported by `--help`, so it depends on the standard library only.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import math
import operator
import reprlib
import types
import typing
from pathlib import Path
from typing import Any, Literal, TypeVar

from mlscale.core.errors import UserError, find_closest_match

if typing.TYPE_CHECKING:
    from collections.abc import Callable

    from _typeshed import DataclassInstance

T = TypeVar("T", bound="DataclassInstance")

REQUIRED: Any = dataclasses.MISSING

_SHORT_REPR = reprlib.Repr()  # Keeps errors on one line, whatever a config file contains.
_SHORT_REPR.maxstring = _SHORT_REPR.maxother = 80
_SHORT_REPR.maxlong = 500


def opt(
    default: Any = REQUIRED,
    *,
    help: str,  # noqa: A002 - matches argparse
    ge: float | None = None,
    gt: float | None = None,
    le: float | None = None,
    argument: bool = False,
    metavar: str | None = None,
    cli_name: str | None = None,
    section: str | None = None,
    may_change: bool = False,
    inherit: bool = False,
    legacy: Any = REQUIRED,
    flag: bool = True,
    detect: Callable[[], Any] | None = None,
) -> Any:
    """Declare a configuration field.

    Args:
        default: Default value. Omit it to make the field required.
        help: Description for `--help`, without the default value.
        ge: Inclusive lower bound.
        gt: Exclusive lower bound.
        le: Inclusive upper bound.
        argument: Whether the field is a positional argument instead of a flag.
        metavar: Placeholder for the value in `--help`.
        cli_name: Flag name shown in help, e.g. "batch-size". The field name remains an alias.
        section: Heading under which `--help` lists the flag.
        may_change: Whether the value may differ when a run is resumed, e.g. a budget or a device.
        inherit: Whether None means the stored value when a run is resumed, e.g. an earlier default.
        legacy: Value of the runs stored before the field was added or its default was changed.
            Those runs keep it when they are loaded or resumed.
        flag: Whether the field has a flag. If not, only presets and `--config` can set it.
        detect: Detects the value in the environment, or returns None. A detected value overrides
            presets, but not explicit options.
    """
    metadata = {
        "help": help,
        "ge": ge,
        "gt": gt,
        "le": le,
        "argument": argument,
        "metavar": metavar,
        "cli_name": cli_name,
        "section": section,
        "may_change": may_change,
        "inherit": inherit,
        "legacy": legacy,
        "flag": flag,
        "found": detect,
    }
    return dataclasses.field(default=default, metadata=metadata)


class InvalidOptionError(UserError):
    """A configuration value is out of bounds or is not one of the declared choices.

    Args:
        path: Name of the invalid field, preceded by the names of the fields that contain it.
        problem: Description of the problem, which follows the option's name in the message.
        hint: How to fix the problem.
        has_flag: Whether the field can be set on the command line.
        cli_name: The field's flag name, if it differs from its config key.
    """

    def __init__(
        self,
        path: tuple[str, ...],
        problem: str,
        hint: str | None = None,
        *,
        has_flag: bool,
        cli_name: str | None = None,
    ) -> None:
        key = ".".join(path)
        super().__init__(f"{format_flag(cli_name or key) if has_flag else key} {problem}", hint)
        self._path, self._problem = path, problem
        self._has_flag, self._cli_name = has_flag, cli_name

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
            cli_name=self._cli_name,
        )


@functools.cache
def get_field_types(config_type: type) -> dict[str, Any]:
    """Return the resolved annotation of every field of a dataclass."""
    return typing.get_type_hints(config_type)


def validate_fields(config: DataclassInstance) -> None:
    """Validate every field of `config`, including tuple items, against its bounds and choices.

    Raises:
        BadValue: If a value is out of bounds, is not finite, or is not a valid choice.
    """
    for field in dataclasses.fields(config):
        annotation, value = get_field_types(type(config))[field.name], getattr(config, field.name)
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
    has_flag, cli_name = field.metadata.get("flag", True), field.metadata.get("cli_name")
    return InvalidOptionError((field.name,), problem, hint, has_flag=has_flag, cli_name=cli_name)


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


def get_choices(annotation: Any) -> tuple[Any, ...]:
    """Return the choices of a `Literal` annotation, which may be optional or a tuple item type."""
    annotation = unwrap_optional(annotation)
    if typing.get_origin(annotation) is tuple:
        annotation = typing.get_args(annotation)[0]
    return typing.get_args(annotation) if typing.get_origin(annotation) is Literal else ()


def _check_choice(field: dataclasses.Field[Any], choices: tuple[Any, ...], value: Any) -> None:
    if choices and value not in choices:
        choice_names = [str(choice) for choice in choices]
        suggestion = find_closest_match(str(value), choice_names)
        raise _make_field_error(
            field,
            f"cannot be {_SHORT_REPR.repr(value)}",
            (f"did you mean {suggestion!r}? " if suggestion else "")
            + f"choices: {', '.join(choice_names)}",
        )


def format_flag(field_name: str) -> str:
    """Return the flag that spells a config key, e.g. `--learn.n-step` for `learn.n_step`."""
    return "--" + field_name.replace("_", "-")


def get_display_name(field: dataclasses.Field[Any], prefix: str = "") -> str:
    """Return the flag, or for a positional argument the placeholder, that `--help` shows.

    Args:
        field: A field declared with `opt`.
        prefix: Dotted path of the nested configuration that contains the field, e.g. "learn.".
    """
    if field.metadata.get("argument"):
        return str(field.metadata.get("metavar") or field.name.upper())
    return format_flag(field.metadata.get("cli_name") or prefix + field.name)


def is_required(field: dataclasses.Field[Any]) -> bool:
    """Return whether a dataclass field has no default."""
    return field.default is field.default_factory is REQUIRED


def to_dict(config: DataclassInstance) -> dict[str, Any]:
    """Convert a configuration to a JSON-serializable dictionary, recursively."""
    return {
        field.name: _to_json_value(getattr(config, field.name))
        for field in dataclasses.fields(config)
    }


def _to_json_value(value: Any) -> Any:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return to_dict(value)
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, tuple | list):
        return [_to_json_value(item) for item in value]
    return value


def fill_missing_defaults(config_type: type, values: typing.Mapping[str, Any]) -> dict[str, Any]:
    """Fill in the default of every field that a stored configuration lacks, recursively.

    A run stored by an older version has no value for fields that were added later, and it behaved
    as their `legacy` values do, or otherwise as their defaults.
    """
    filled = dict(values)
    for field in dataclasses.fields(config_type):
        if field.default is not REQUIRED:
            default = _get_legacy_default(field, field.default)
            filled[field.name] = _merge_over_default(default, filled.get(field.name, default))
    return filled


def _get_legacy_default(field: dataclasses.Field[Any], default: Any) -> Any:
    """Return the JSON value that a field has in a stored configuration that lacks it."""
    if dataclasses.is_dataclass(default):
        return {
            nested.name: _get_legacy_default(nested, getattr(default, nested.name))
            for nested in dataclasses.fields(default)
        }
    legacy = field.metadata.get("legacy", REQUIRED)
    return _to_json_value(default if legacy is REQUIRED else legacy)


def apply_legacy_values(config: T, stored: typing.Mapping[str, Any]) -> T:
    """Return `config` with defaults replaced by the `legacy` values that a stored run used."""
    changes = {}
    for field in dataclasses.fields(config):
        value, legacy = getattr(config, field.name), field.metadata.get("legacy", REQUIRED)
        if legacy is not REQUIRED:
            spellings = (legacy, _to_json_value(legacy))
            if value == field.default and stored.get(field.name, legacy) in spellings:
                changes[field.name] = legacy
        elif dataclasses.is_dataclass(value):
            stored_value = stored.get(field.name, {})
            if isinstance(stored_value, dict):
                nested: Any = apply_legacy_values(typing.cast("Any", value), stored_value)
                if nested is not value:
                    changes[field.name] = nested
    return dataclasses.replace(config, **changes) if changes else config


def inherit_stored_values(config: T, stored: typing.Mapping[str, Any]) -> T:
    """Return `config` with the stored value of each `inherit` field that is None, recursively."""
    changes = {}
    for field in dataclasses.fields(config):
        value, stored_value = getattr(config, field.name), stored.get(field.name)
        if field.metadata.get("inherit") and value is None and stored_value is not None:
            changes[field.name] = stored_value
        elif dataclasses.is_dataclass(value) and isinstance(stored_value, dict):
            nested: Any = inherit_stored_values(typing.cast("Any", value), stored_value)
            if nested is not value:
                changes[field.name] = nested
    return dataclasses.replace(config, **changes) if changes else config


def _merge_over_default(default: Any, value: Any) -> Any:
    """Return `value`, with missing dictionary keys filled in from `default`, recursively."""
    if isinstance(default, dict) and isinstance(value, dict):
        return {
            **default,
            **{name: _merge_over_default(default.get(name), item) for name, item in value.items()},
        }
    return value


def from_dict(config_type: type[T], values: typing.Mapping[str, Any], *, where: str) -> T:
    """Build a configuration from JSON values, using defaults for missing fields.

    Args:
        config_type: The dataclass to build.
        values: Values as returned by `to_dict` or read from a JSON file.
        where: Source of the values for error messages, e.g. a file path.

    Raises:
        UserError: If a key is unknown, a required key is missing, or a value has the wrong type.
    """
    hints = get_field_types(config_type)
    for key in values:
        if key not in hints:
            suggestion = find_closest_match(key, hints)
            raise UserError(
                f"{where}: unknown key {key!r}",
                f"did you mean {suggestion!r}?" if suggestion else f"keys: {', '.join(hints)}",
            )
    kwargs: dict[str, Any] = {}
    for field in dataclasses.fields(config_type):
        key = field.name
        if key in values:
            value = values[key]
            if dataclasses.is_dataclass(field.default):
                value = _merge_over_default(_to_json_value(field.default), value)
            try:
                kwargs[key] = _coerce(value, hints[key], f"{where}: {key}")
            except InvalidOptionError as error:
                raise error.nested_in(field) from None
        elif is_required(field):
            raise UserError(f"{where}: missing key {key!r}")
    return config_type(**kwargs)


def unwrap_optional(annotation: Any) -> Any:
    """Return `T` for `T | None`, and any other annotation unchanged."""
    if typing.get_origin(annotation) in (types.UnionType, typing.Union):
        (inner,) = [arg for arg in typing.get_args(annotation) if arg is not type(None)]
        return inner
    return annotation


def is_dict_option(annotation: Any) -> bool:
    """Return whether a field is an (optional) dictionary with arbitrary keys."""
    return typing.get_origin(unwrap_optional(annotation)) is dict


def _coerce(value: Any, annotation: Any, where: str) -> Any:
    """Convert a JSON value to the annotated type, or raise `UserError`."""
    if value is None and type(None) in typing.get_args(annotation):
        return None
    annotation = unwrap_optional(annotation)
    origin, args = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is Literal:
        return value  # `validate_fields` validates choices and suggests close matches.
    if origin is tuple:
        if not isinstance(value, list | tuple):
            raise UserError(f"{where} must be a list, got {_SHORT_REPR.repr(value)}")
        return tuple(_coerce(item, args[0], where) for item in value)
    if origin is dict:
        return _coerce_object(value, where)
    if dataclasses.is_dataclass(annotation) and isinstance(annotation, type):
        if not isinstance(value, dict):
            raise UserError(f"{where} must be an object, got {_SHORT_REPR.repr(value)}")
        return from_dict(annotation, value, where=where)
    return _coerce_scalar(value, annotation, where)


def _coerce_object(value: Any, where: str) -> Any:
    """Return a free-form dictionary as it will be read back from `config.json`."""
    if isinstance(value, dict):
        with contextlib.suppress(TypeError, ValueError, RecursionError):
            return json.loads(json.dumps(value, allow_nan=False))
    raise UserError(f"{where} must be an object of JSON values, got {_SHORT_REPR.repr(value)}")


def _coerce_scalar(value: Any, annotation: Any, where: str) -> Any:
    if annotation is Path and isinstance(value, str):
        return Path(value)
    if annotation is float and isinstance(value, int) and not isinstance(value, bool):
        with contextlib.suppress(OverflowError):  # An int that overflows is rejected below.
            value = float(value)
    if not isinstance(value, annotation) or (isinstance(value, bool) and annotation is not bool):
        raise UserError(f"{where} must be {annotation.__name__}, got {_SHORT_REPR.repr(value)}")
    return value


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SeededConfig:
    """Base class of all command configurations.

    The seed is recorded in the result even if the command uses no randomness.
    """

    seed: int = opt(0, help="Seed for all random number generators.", ge=0)

    def __post_init__(self) -> None:
        """Validate the configuration."""
        validate_fields(self)
