"""Read a `--config` file: JSON, YAML or TOML."""

from __future__ import annotations

import dataclasses
import datetime
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from mlscale.commands.option_names import Option, get_options_by_name
from mlscale.commands.written_values import BooleanWord, WrittenNumber, keep_spelling
from mlscale.core.config.fields import get_choices, get_field_types, is_dict_option, unwrap_optional
from mlscale.core.data.settings_files import (
    MAX_SETTINGS_BYTES,
    MAX_SETTINGS_DEPTH,
    NestingError,
    check_depth,
    parse_json,
)
from mlscale.core.errors import UserError, find_closest_match
from mlscale.core.runs.migration.documents import migrate_config_file
from mlscale.core.system.encodings import decode_settings

FORMATS_BY_SUFFIX = {".yaml": "YAML", ".yml": "YAML", ".toml": "TOML"}
COMMAND_LINE_OPTIONS = ("preset", "config", "out", "overwrite", "json", "quiet", "debug")
# The time and memory that tomllib needs are quadratic in the number of parts of a key.
_LONG_DOTTED_KEY = re.compile(rf"""(?:\.[ \t]*[\w"'-]+[ \t]*){{{MAX_SETTINGS_DEPTH}}}""")


def read_config_file(path: Path, study: str, config_type: type) -> dict[str, Any]:
    """Return a config file's settings by config key. The suffix selects the format.

    The file may use the names of flags, with dashes or underscores, and dotted keys.

    Raises:
        UserError: The file is unreadable, too large or malformed, or is not a mapping.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_SETTINGS_BYTES + 1)
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from None
    if len(content) > MAX_SETTINGS_BYTES:
        raise UserError(f"{path} exceeds the config file limit of {MAX_SETTINGS_BYTES >> 20} MiB")
    file_format = FORMATS_BY_SUFFIX.get(path.suffix.lower(), "JSON")
    try:
        values = _parse(content, file_format)
        if isinstance(values, dict):
            values = migrate_config_file(study, values, path)
            values = _rename_to_keys(values, get_options_by_name(config_type), path)
        values = _to_json_values(values, config_type)
    except (NestingError, RecursionError):
        raise UserError(f"the {file_format} in {path} is {NestingError()}") from None
    except ValueError as error:
        is_guess = file_format == "JSON" and path.suffix.lower() != ".json"
        hint = "the name of a YAML or TOML file must end in .yaml, .yml or .toml"
        raise UserError(
            f"{path} is not valid {file_format}: {error}", hint if is_guess else None
        ) from None
    if not isinstance(values, dict):
        expected = "JSON object" if file_format == "JSON" else "mapping"
        raise UserError(f"{path} must contain a {expected} of settings")
    return values


def _parse(content: bytes, file_format: str) -> Any:
    text = decode_settings(content)
    if file_format == "JSON":
        return parse_json(text, parse_float=_parse_float)
    if file_format == "YAML":
        from mlscale.commands.yaml_config import parse_yaml_config

        return parse_yaml_config(text)
    import tomllib

    if _LONG_DOTTED_KEY.search(text):
        raise NestingError
    values = tomllib.loads(text, parse_float=_parse_float)
    check_depth(values)
    return values


def _parse_float(text: str) -> WrittenNumber:
    return keep_spelling(float(text), text)


def _rename_to_keys(
    values: Mapping[Any, Any], options: Mapping[str, Option], path: Path
) -> dict[Any, Any]:
    """Return the settings nested by config key."""
    renamed: dict[Any, Any] = {}
    names: dict[tuple[Any, ...], str] = {}
    for name, keys, value in _iter_settings(values, options, path):
        for other_keys, other in names.items():
            if keys[: len(other_keys)] == other_keys[: len(keys)]:
                raise UserError(f"{path}: {other} and {name} set the same option")
        names[keys] = name
        target = renamed
        for parent in keys[:-1]:
            target = target.setdefault(parent, {})
        target[keys[-1]] = value
    return renamed


def _iter_settings(
    values: Mapping[Any, Any], options: Mapping[str, Option], path: Path, prefix: str = ""
) -> Iterator[tuple[str, tuple[str, ...], Any]]:
    """Yield each setting's name in the file, the parts of its config key, and its value."""
    names = {
        name.removeprefix(prefix): option
        for name, option in options.items()
        if option.key.startswith(prefix)
    }
    for name, value in values.items():
        spelling = str(name).replace("-", "_")
        option = names.get(spelling)
        if not prefix and name == "require":
            yield name, (name,), value
        elif option is None:
            close = find_closest_match(spelling, names)
            hint = f"did you mean {close!r}?" if close else f"keys: {', '.join(names)}"
            if spelling in COMMAND_LINE_OPTIONS:
                hint = f"pass --{spelling} on the command line"
            raise UserError(f"{path}: {prefix.replace('.', ': ')}unknown key {name!r}", hint)
        elif option.is_group and isinstance(value, dict) and value:
            yield from _iter_settings(value, options, path, f"{option.key}.")
        else:
            yield f"{prefix}{name}", tuple(option.key.split(".")), value


def _to_json_values(value: Any, annotation: Any) -> Any:
    """Copy a parsed value. Dates, and the numbers and `no` or `off` of text fields, become text.

    Args:
        value: The parsed value.
        annotation: The type of the field that it belongs to, or None if that is unknown.
    """
    if isinstance(value, BooleanWord):
        is_boolean = unwrap_optional(annotation) is bool or is_dict_option(annotation)
        return value.truth if is_boolean else value.text
    if isinstance(value, int | float) and _takes_text(annotation):
        return value.text if isinstance(value, WrittenNumber) else json.dumps(value)
    if isinstance(value, int | float) and isinstance(value, WrittenNumber):
        return int(value) if isinstance(value, int) else float(value)
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, list):
        return [_to_json_values(item, annotation) for item in value]
    if not isinstance(value, dict):
        return value
    annotation = unwrap_optional(annotation)
    types = dict.fromkeys(value, annotation)
    if isinstance(annotation, type) and dataclasses.is_dataclass(annotation):
        types = get_field_types(annotation)
    return {key: _to_json_values(item, types.get(key)) for key, item in value.items()}


def _takes_text(annotation: Any) -> bool:
    """Return whether a field, or each of its items, is a string, a path or a choice of strings."""
    annotation = unwrap_optional(annotation)
    if choices := get_choices(annotation):
        return all(isinstance(choice, str) for choice in choices)
    return annotation in (str, Path, tuple[str, ...], tuple[Path, ...])
