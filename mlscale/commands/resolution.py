"""Resolve a command's configuration from its defaults, a preset, a config file and options.

Precedence, from lowest to highest: defaults, preset, values detected in the environment (e.g. the
torchrun world size), configuration file, explicit options.
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import json
import re
import typing
from decimal import Decimal
from typing import TYPE_CHECKING, Any, TypeVar

from mlscale.commands.config_files import read_config_file
from mlscale.core.config import (
    from_dict,
    get_choices,
    get_display_name,
    get_field_types,
    is_dict_option,
    is_required,
    to_dict,
    unwrap_optional,
)
from mlscale.core.config.serialization import merge_over_default
from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.system.shell import quote_argument
from mlscale.core.user_code.trust import check_config_file_trust

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from _typeshed import DataclassInstance

    from mlscale.commands.base import Command

ConfigT = TypeVar("ConfigT", bound="DataclassInstance")

PRESET_BUDGET_FIELDS = ("epochs", "seeds", "controllers", "strategies", "graphs")
"""Fields with which a preset limits the work. Option-dependent defaults do not override them."""
COUNT_SUFFIXES = {"k": 1_000, "M": 1_000_000}


def resolve_config(
    command: Command[ConfigT],
    options: Mapping[str, Any],
    *,
    preset: str | None = None,
    config_file: Path | None = None,
    run_options: dict[str, Any] | None = None,
) -> ConfigT:
    """Build and validate the configuration of a command.

    Args:
        command: The command to configure.
        options: Explicit options by dotted config key, e.g. `{"learn.lr": 1e-3}`. Choices and
            tuples may be given as command-line strings.
        preset: Name of the preset to start from.
        config_file: JSON, YAML or TOML file with config keys, such as a run's `config.json`.
        run_options: Receives the file's `require` entry, which is not a config key.

    Raises:
        UserError: If the preset, a key or a value is invalid, or a required option is missing.
    """
    config_type = command.config_type
    file_values = {}
    if config_file is not None:
        file_values = read_config_file(config_file, config_type)
        if run_options is not None and "require" in file_values:
            run_options["require"] = file_values.pop("require")
        try:
            file_values = _parse_flag_values(config_type, file_values)
        except UserError as error:
            raise UserError(f"{config_file}: {error.message}", error.hint) from None
        check_config_file_trust(config_file, file_values, list(options))
    nested_options = _nest(options)
    overrides = merge_over_default(file_values, nested_options)
    values = _get_base_values(command, preset, overrides)
    if command.defaults is not None:
        values |= _get_dependent_defaults(command, preset, overrides)
    values |= _detect_values(config_type)
    _merge(values, file_values, source=f"{config_file}: ")
    _merge(values, _parse_strings(config_type, nested_options))
    if values.get("use_task_lr") and not options.keys().isdisjoint(("lr", "lrs")):
        values["use_task_lr"] = False  # An explicit learning rate also overrides a config file.
    for field in dataclasses.fields(config_type):
        if is_required(field) and field.name not in values:
            raise UserError(f"{get_display_name(field)} is required", str(field.metadata["help"]))
    return from_dict(config_type, values, where=str(config_file or "options"))


def parse_count(text: str) -> int:
    """Parse an integer that may be written as 400k, 2.5M or 1_000_000.

    Raises:
        ValueError: If the text is not a whole number.
    """
    number = text.strip()
    factor = 1
    if number[-1:] in COUNT_SUFFIXES:
        factor = COUNT_SUFFIXES[number[-1]]
        number = number[:-1]
    try:
        value = Decimal(number) * factor
        if value == value.to_integral_value():
            return int(value)
    except (ArithmeticError, ValueError):
        pass
    raise ValueError(f"expected an integer such as 400000 or 400k, got {text!r}")


def get_tuple_item_type(annotation: Any) -> Any:
    """Return `T` for an (optional) `tuple[T, ...]` annotation, and None for any other."""
    annotation = unwrap_optional(annotation)
    return typing.get_args(annotation)[0] if typing.get_origin(annotation) is tuple else None


def keeps_commas(field: dataclasses.Field[Any]) -> bool:
    """Return whether a tuple option takes its items one by one, instead of comma-separated."""
    return bool(field.metadata.get("argument") or field.metadata.get("repeatable"))


def _get_base_values(
    command: Command[ConfigT], preset: str | None, overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the values of the selected preset, on top of the defaults of nested configs."""
    fields = dataclasses.fields(command.config_type)
    values = {
        field.name: to_dict(field.default)
        for field in fields
        if dataclasses.is_dataclass(field.default) and not isinstance(field.default, type)
    }
    if preset is not None:
        if preset not in command.presets:
            listing = f"presets: {', '.join(sorted(command.presets)) or 'none'}"
            raise make_unknown_name_error("preset", preset, command.presets, listing=listing)
        _merge(values, to_dict(command.presets[preset]()))
    elif command.default_preset is not None:
        values |= to_dict(command.presets[command.default_preset(overrides)]())
        for field in filter(is_required, fields):  # An implicit preset does not supply these.
            del values[field.name]
    return values


def _get_dependent_defaults(
    command: Command[ConfigT], preset: str | None, overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the defaults that the options imply, except for the values that a preset changes."""
    assert command.defaults is not None  # noqa: S101
    defaults = dict(command.defaults(overrides))
    if preset is not None:
        preset_config = command.presets[preset]()
        for field in dataclasses.fields(preset_config):
            is_changed = getattr(preset_config, field.name) != field.default
            if is_changed and field.name in PRESET_BUDGET_FIELDS:
                defaults.pop(field.name, None)
    return defaults


def _nest(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert dotted keys to nested dictionaries."""
    nested: dict[str, Any] = {}
    for key, value in options.items():
        *parents, leaf = key.split(".")
        target = nested
        for parent in parents:
            target = target.setdefault(parent, {})
        target[leaf] = value
    return nested


def _detect_values(config_type: type[DataclassInstance]) -> dict[str, Any]:
    """Return the values that fields detect in the environment."""
    detected = {
        field.name: field.metadata["found"]()
        for field in dataclasses.fields(config_type)
        if field.metadata.get("found")
    }
    return {name: value for name, value in detected.items() if value is not None}


def _merge(base: dict[str, Any], update: Mapping[str, Any], source: str = "") -> None:
    for key, value in update.items():
        if not isinstance(base.get(key), dict):
            base[key] = value
        elif isinstance(value, dict):
            _merge(base[key], value, source=f"{source}{key}: ")
        else:  # Raise now: a later option could turn it back into an object and hide the mistake.
            raise UserError(f"{source}{key} must be an object of settings, got {value!r}")


def _parse_flag_values(config_type: Any, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the settings of a config file that are written as the values of flags.

    Other values, including invalid ones, are left for `from_dict`.
    """
    parsed = dict(settings)
    for field in dataclasses.fields(config_type):
        value = settings.get(field.name)
        annotation = unwrap_optional(get_field_types(config_type)[field.name])
        if isinstance(value, dict) and dataclasses.is_dataclass(annotation):
            parsed[field.name] = _parse_flag_values(annotation, value)
        elif isinstance(value, str) and is_dict_option(annotation):
            parsed[field.name] = _parse_dict(value, field.name)
        elif (item_type := get_tuple_item_type(annotation)) and value is not None:
            if isinstance(value, str) and not keeps_commas(field):
                value = [item.strip() for item in value.split(",") if item.strip()]
            items = value if isinstance(value, list) else [value]
            parsed[field.name] = [_parse_flag_value(item, item_type) for item in items]
        elif value is not None:
            parsed[field.name] = _parse_flag_value(value, annotation)
    return parsed


def _parse_flag_value(value: Any, annotation: Any) -> Any:
    with contextlib.suppress(ValueError):
        if annotation is int and isinstance(value, str | float):
            return parse_count(str(value))
        if annotation is float and isinstance(value, str):
            return float(value)
    is_names = isinstance(value, list) and all(isinstance(item, str) for item in value)
    if annotation is str and is_names:  # e.g. `games: [pong, breakout]`
        return ",".join(value)
    return _match_choice(value, annotation)


def _parse_strings(
    config_type: type[DataclassInstance], options: Mapping[str, Any], prefix: str = ""
) -> dict[str, Any]:
    """Convert tuples, dictionaries and choices given as strings to their declared types."""
    fields = {field.name: field for field in dataclasses.fields(config_type)}
    parsed: dict[str, Any] = {}
    for name, value in options.items():
        annotation = get_field_types(config_type)[name]
        item_type = get_tuple_item_type(annotation)
        if isinstance(value, dict) and dataclasses.is_dataclass(annotation):
            parsed[name] = _parse_strings(annotation, value, f"{prefix}{name}.")  # type: ignore[arg-type]
        elif isinstance(value, str) and is_dict_option(annotation):
            parsed[name] = _parse_dict(value, get_display_name(fields[name], prefix))
        elif item_type is not None and isinstance(value, str | list):
            items = value.split(",") if isinstance(value, str) else value
            display_name = get_display_name(fields[name], prefix)
            parsed[name] = [
                _parse_item(item, item_type, display_name)
                for item in items
                if not isinstance(item, str) or item.strip()
            ]
        else:
            parsed[name] = _match_choice(value, annotation)
    return parsed


def _parse_dict(text: str, display_name: str) -> dict[str, Any]:
    """Parse a JSON object or comma-separated KEY=VALUE pairs."""
    with contextlib.suppress(ValueError):
        if isinstance(value := _parse_literal(text), dict):
            return value
        prefix, *parts = re.split(r"(?:^|[,\s])\s*([A-Za-z_]\w*)\s*=", text.rstrip(", "))
        if parts and not prefix:
            return dict(zip(parts[::2], map(_parse_literal, parts[1::2]), strict=True))
    example = quote_argument('{"size": 8}')
    raise UserError(
        f"{display_name}: expected a JSON object or KEY=VALUE pairs, got {text!r}",
        f"e.g. {display_name} size=8,name=maze or {display_name} {example}",
    )


def _parse_literal(text: str) -> Any:
    """Parse a JSON or Python literal, or return a plain word as a string.

    Raises:
        ValueError: The text is a malformed list, dictionary or quoted string.
    """
    text = text.strip()
    if text.lower() in ("true", "false", "null"):
        text = text.lower()
    for parse in (json.loads, ast.literal_eval):
        with contextlib.suppress(ValueError, SyntaxError, TypeError, RecursionError):
            return parse(text)
    if text.startswith(("{", "[", "(", '"', "'")):
        raise ValueError(text)
    return text


def _parse_item(item: Any, item_type: Any, display_name: str) -> Any:
    if not isinstance(item, str):
        return item
    text = item.strip()
    try:
        return _match_choice(text, item_type) if get_choices(item_type) else item_type(text)
    except ValueError:
        raise UserError(f"{display_name}: expected {item_type.__name__}, got {text!r}") from None


def _match_choice(value: Any, annotation: Any) -> Any:
    """Return the choice that a string spells. Other values are left for `check_fields`."""
    if not isinstance(value, str):
        return value
    return {str(choice): choice for choice in get_choices(annotation)}.get(value, value)
