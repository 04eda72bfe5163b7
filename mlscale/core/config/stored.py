"""Completion of a stored configuration, and of the configuration that resumes its run."""

from __future__ import annotations

import dataclasses
import typing
from typing import TYPE_CHECKING, Any

from mlscale.core.config.fields import REQUIRED
from mlscale.core.config.paths import normalize_separators
from mlscale.core.config.serialization import merge_over_default, to_json_value

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


def fill_missing_defaults(config_type: type, values: typing.Mapping[str, Any]) -> dict[str, Any]:
    """Fill in the default of every field that a stored configuration lacks, recursively."""
    filled = dict(values)
    for field in dataclasses.fields(config_type):
        if field.default is not REQUIRED:
            default = to_json_value(field.default)
            filled[field.name] = merge_over_default(default, filled.get(field.name, default))
        if field.name in filled:
            filled[field.name] = normalize_separators(config_type, field, filled[field.name])
    return filled


def inherit_stored_values[T: DataclassInstance](config: T, stored: typing.Mapping[str, Any]) -> T:
    """Return `config` with the stored value of each field that has an `inherit` value."""
    changes = {}
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        stored_value = stored.get(field.name)
        if value in field.metadata.get("inherit", ()) and stored_value is not None:
            changes[field.name] = stored_value
        elif dataclasses.is_dataclass(value) and isinstance(stored_value, dict):
            nested: Any = inherit_stored_values(typing.cast("Any", value), stored_value)
            if nested is not value:
                changes[field.name] = nested
    return dataclasses.replace(config, **changes) if changes else config
