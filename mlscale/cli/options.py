"""Generate command-line parameters from configuration dataclasses.

Every generated parameter defaults to None, which distinguishes an omitted flag from an explicit
value that equals the default.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mlscale.cli.repetition import Repetition, get_repetition
from mlscale.commands.base import Command
from mlscale.commands.option_names import get_options_by_name
from mlscale.commands.values import get_tuple_item_type, parse_count
from mlscale.core.config.fields import (
    REQUIRED,
    format_flag,
    get_choices,
    get_display_name,
    get_field_types,
    is_required,
    unwrap_optional,
)

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


COMMON_SECTION = "Common options"
REQUIRED_MARKER = "[required]"
REQUIRE_HELP = (
    "Exit with code 3 unless a metric meets a threshold, e.g. 'METRIC>=0.9' in quotes; "
    "also <=, < and >. Repeatable."
)
METAVARS = {int: "INTEGER", float: "FLOAT", str: "TEXT", Path: "PATH"}


def build_parameters(command: Command[Any]) -> list[inspect.Parameter]:
    """Return the Typer parameters of a command: its config fields, then the common options.

    The parameter of a nested field such as `learn.lr` is named `learn__lr`.
    """
    defaults = command.presets[command.default_preset({})]() if command.default_preset else None
    parameters = _build_config_parameters(command.config_type, "", defaults)
    if command.presets:
        preset_help = f"Named configuration to start from: {', '.join(sorted(command.presets))}."
        parameters.append(_build_common_option("preset", str, preset_help, metavar="NAME"))
    config_help = "JSON, YAML or TOML file with settings. Flags take precedence."
    if command.metrics is not None or command.forwards_gates:
        parameters.append(_build_common_option("require", list[str], REQUIRE_HELP, metavar="GATE"))
    if command.summarize_briefly:
        details_help = "In a terminal, print all tables and notes, as for redirected output."
        parameters.append(_build_common_option("details", bool, details_help))
    if command.markdown:
        markdown_help = "Print GitHub-flavored Markdown, e.g. for a job summary."
        parameters.append(_build_common_option("markdown", bool, markdown_help))
    return [
        *parameters,
        _build_common_option("config", list[Path], config_help, metavar="FILE"),
        _build_common_option("out", Path, "Run directory to create or resume.", metavar="DIR"),
        _build_common_option("overwrite", bool, "Replace the run in --out instead of resuming it."),
        _build_common_option("json", bool, "Print the result as a single JSON document."),
        _build_common_option("quiet", bool, "Suppress progress and notes.", "-q"),
        _build_common_option("debug", bool, "Print a traceback with each error."),
    ]


def suggest_for_unknown_flag(command: Command[Any], flag: str) -> str | None:
    """Return a hint if an unknown flag spells the key of a setting with another flag, or none."""
    key = flag.lstrip("-").replace("-", "_")
    option = get_options_by_name(command.config_type).get(key)
    if option is None or (option.has_flag and option.key == key):
        return None
    return (
        f"use {option.flag} instead" if option.has_flag else f"set {option.key} in a --config file"
    )


def _build_config_parameters(
    config_type: type[DataclassInstance], prefix: str, defaults: Any, section: str | None = None
) -> list[inspect.Parameter]:
    """Return one parameter per field. If `defaults` is a config, help shows its values."""
    parameters: list[inspect.Parameter] = []
    own_fields = config_type.__annotations__  # Inherited fields are listed last.
    fields = sorted(dataclasses.fields(config_type), key=lambda field: field.name not in own_fields)
    for field in fields:
        if not field.metadata.get("flag", True):
            continue
        annotation = get_field_types(config_type)[field.name]
        field_section = field.metadata.get("section") or section
        if field.name == "seed":
            field_section = COMMON_SECTION
        if dataclasses.is_dataclass(defaults) and not is_required(field):
            field = copy.copy(field)
            field.default = getattr(defaults, field.name)
        if dataclasses.is_dataclass(annotation) and isinstance(annotation, type):
            nested_prefix = f"{prefix}{field.name}."
            parameters += _build_config_parameters(
                annotation, nested_prefix, field.default, field_section
            )
        elif field.metadata.get("argument"):
            parameters.append(_build_argument(field, annotation))
        else:
            parameters.append(_build_option(field, annotation, prefix, field_section))
    return parameters


def _build_argument(field: dataclasses.Field[Any], annotation: Any) -> inspect.Parameter:
    """Return a positional argument. It is optional because `--config` may supply the value."""
    value_type: Any = str if unwrap_optional(annotation) is Path else unwrap_optional(annotation)
    if get_tuple_item_type(annotation) is not None:
        value_type = list[str]
    argument = typer.Argument(
        help=_format_help(field, annotation), metavar=get_display_name(field), show_default=False
    )
    return _build_parameter(field.name, Annotated[value_type | None, argument])


def _build_option(
    field: dataclasses.Field[Any], annotation: Any, prefix: str, section: str | None
) -> inspect.Parameter:
    """Return the option of a field. An unprefixed one also accepts its dotted key."""
    key = prefix + field.name
    value_type = unwrap_optional(annotation)
    flags = list(dict.fromkeys([get_display_name(field, prefix), format_flag(key)]))
    if value_type is bool:
        flags = [f"{flag}/{_negate_flag(flag)}" for flag in flags]
    choices = [str(choice) for choice in get_choices(annotation)]
    option = typer.Option(
        *flags,
        help=_format_help(field, annotation),
        metavar=field.metadata.get("metavar") or _get_default_metavar(annotation),
        autocompletion=(lambda: choices) if choices else None,
        show_default=False,
        rich_help_panel=section,
    )
    if value_type is int:
        option.parser = _parse_integer_flag
    if get_repetition(get_display_name(field, prefix), annotation) is not Repetition.LAST_VALUE:
        value_type = list[Path] if value_type is Path else list[str]
    elif choices:
        value_type = str  # The dataclass validates these and suggests close matches.
    return _build_parameter(key.replace(".", "__"), Annotated[value_type | None, option])


def _build_common_option(
    name: str, value_type: Any, help_text: str, *aliases: str, metavar: str | None = None
) -> inspect.Parameter:
    option = typer.Option(
        f"--{name}",
        *aliases,
        help=help_text,
        metavar=metavar,
        show_default=False,
        rich_help_panel=COMMON_SECTION,
    )
    if value_type is bool:
        return _build_parameter(name, Annotated[bool, option], default=False)
    return _build_parameter(name, Annotated[value_type | None, option])


def _build_parameter(name: str, annotation: Any, default: Any = None) -> inspect.Parameter:
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation
    )


def _get_default_metavar(annotation: Any) -> str | None:
    if choices := get_choices(annotation):
        return "|".join(map(str, choices))
    item_type = get_tuple_item_type(annotation)
    if item_type is not None:
        return f"{METAVARS[item_type]},..."
    return METAVARS.get(unwrap_optional(annotation))


def _negate_flag(flag: str) -> str:
    """Return `--no-name` for `--name`, and `--group.no-name` for `--group.name`."""
    group, dot, name = flag.removeprefix("--").rpartition(".")
    return f"--{group}{dot}no-{name}"


def _parse_integer_flag(text: str) -> int:
    try:
        return parse_count(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


def _format_help(field: dataclasses.Field[Any], annotation: Any) -> str:
    """Return the field's help text, followed by its default value."""
    text = str(field.metadata["help"])
    default = field.default
    if default is REQUIRED:
        return f"{text} {REQUIRED_MARKER}"
    if default is None or default == "" or default == ():
        return text
    if annotation is bool:
        default = "yes" if default else "no"
    elif isinstance(default, tuple):
        default = ",".join(map(str, default))
    return f"{text} [default: {default}]"
