"""Declaration of configuration fields, and inspection of their types and flag names."""

from __future__ import annotations

import dataclasses
import functools
import types
import typing
from collections.abc import Callable
from typing import Any, Literal

REQUIRED: Any = dataclasses.MISSING


def opt(
    default: Any = REQUIRED,
    *,
    help: str,  # noqa: A002 - matches argparse
    ge: float | None = None,
    gt: float | None = None,
    le: float | None = None,
    argument: bool = False,
    metavar: str | None = None,
    unprefixed: bool = False,
    section: str | None = None,
    may_change: bool = False,
    inherit: tuple[Any, ...] = (),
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
        unprefixed: Whether a nested field can also be set without its group, as `--help` then
            shows it: `--lr` for `learn.lr`.
        section: Heading under which `--help` lists the flag.
        may_change: Whether the value may differ when a run is resumed, e.g. a budget or a device.
        inherit: The values that stand for the stored one when a run is resumed, e.g. "auto".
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
        "unprefixed": unprefixed,
        "section": section,
        "may_change": may_change,
        "inherit": inherit,
        "flag": flag,
        "found": detect,
    }
    return dataclasses.field(default=default, metadata=metadata)


def is_required(field: dataclasses.Field[Any]) -> bool:
    """Return whether a dataclass field has no default."""
    return field.default is field.default_factory is REQUIRED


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
    return format_flag(field.name if field.metadata.get("unprefixed") else prefix + field.name)


@functools.cache
def get_field_types(config_type: type) -> dict[str, Any]:
    """Return the resolved annotation of every field of a dataclass."""
    return typing.get_type_hints(config_type)


def unwrap_optional(annotation: Any) -> Any:
    """Return `T` for `T | None`, and any other annotation unchanged."""
    if typing.get_origin(annotation) in (types.UnionType, typing.Union):
        (inner,) = [arg for arg in typing.get_args(annotation) if arg is not type(None)]
        return inner
    return annotation


def get_choices(annotation: Any) -> tuple[Any, ...]:
    """Return the choices of a `Literal` annotation, which may be optional or a tuple item type."""
    annotation = unwrap_optional(annotation)
    if typing.get_origin(annotation) is tuple:
        annotation = typing.get_args(annotation)[0]
    return typing.get_args(annotation) if typing.get_origin(annotation) is Literal else ()


def is_dict_option(annotation: Any) -> bool:
    """Return whether a field is an (optional) dictionary with arbitrary keys."""
    return typing.get_origin(unwrap_optional(annotation)) is dict
