"""Resolve a command's configuration from its defaults, a preset, a config file and options.

Precedence, from lowest to highest: defaults, preset, values detected in the environment (e.g. the
torchrun world size), configuration file, explicit options.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.commands.base import Command
from mlscale.commands.config_files import read_config_file
from mlscale.commands.values import parse_settings
from mlscale.core.config.fields import get_display_name, is_required
from mlscale.core.config.serialization import from_dict, merge_over_default, to_dict
from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.system.encodings import use_encoding
from mlscale.core.user_code.trust import check_config_file_trust

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


PRESET_BUDGET_FIELDS = ("epochs", "seeds", "controllers", "strategies", "graphs")
"""Fields with which a preset limits the work. Option-dependent defaults do not override them."""


def resolve_config[ConfigT: DataclassInstance](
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
        run_options: Receives the file's `require` entry.

    Raises:
        UserError: If the preset, a key or a value is invalid, or a required option is missing.
    """
    config_type = command.config_type
    file_values = {}
    if config_file is not None:
        with _use_given_encoding(options):
            file_values = read_config_file(config_file, command.name, config_type)
        if run_options is not None and "require" in file_values:
            run_options["require"] = file_values.pop("require")
        try:
            file_values = parse_settings(config_type, file_values, is_from_file=True)
        except UserError as error:
            raise UserError(f"{config_file}: {error.message}", error.hint) from None
        check_config_file_trust(config_file, file_values, list(options))
    if "lr" in options:  # A stored config may have a default grid, which would replace this rate.
        file_values.pop("lrs", None)
    nested_options = _nest(options)
    overrides = merge_over_default(file_values, nested_options)
    values = _get_base_values(command, preset, overrides)
    if command.defaults is not None:
        values |= _get_dependent_defaults(command, preset, overrides)
    values |= _detect_values(config_type)
    _merge(values, file_values, source=f"{config_file}: ")
    _merge(values, parse_settings(config_type, nested_options, is_from_file=False))
    if values.get("use_task_lr") and not options.keys().isdisjoint(("lr", "lrs")):
        values["use_task_lr"] = False  # An explicit learning rate also overrides a config file.
    for field in dataclasses.fields(config_type):
        if is_required(field) and field.name not in values:
            raise UserError(f"{get_display_name(field)} is required", str(field.metadata["help"]))
    return from_dict(config_type, values, where=str(config_file or "options"))


def _use_given_encoding(options: Mapping[str, Any]) -> AbstractContextManager[None]:
    """Apply `--encoding` before the config exists, which validates its type."""
    encoding = options.get("encoding")
    return use_encoding(encoding if isinstance(encoding, str) else None)


def _get_base_values[ConfigT: DataclassInstance](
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


def _get_dependent_defaults[ConfigT: DataclassInstance](
    command: Command[ConfigT], preset: str | None, overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the defaults that the options imply, except for the values that a preset changes."""
    assert command.defaults is not None  # noqa: S101
    with _use_given_encoding(overrides):  # e.g. the default of --n is the size of a graph file
        defaults = dict(command.defaults(overrides))
    if preset is not None:
        preset_config = command.presets[preset]()
        for field in dataclasses.fields(preset_config):
            is_changed = getattr(preset_config, field.name) != field.default
            if is_changed and field.name in PRESET_BUDGET_FIELDS:
                defaults.pop(field.name, None)
            if is_changed and field.name == "lr":  # A default grid would replace the preset's rate.
                defaults.pop("lrs", None)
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
