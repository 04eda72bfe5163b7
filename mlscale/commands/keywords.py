"""Convert the keyword arguments of `mlscale.run` to the options that the CLI would pass."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterator, Mapping
from typing import Any

from mlscale.commands.base import Command
from mlscale.commands.option_names import get_options_by_name
from mlscale.commands.values import get_tuple_item_type, keeps_commas, parse_count
from mlscale.core.config.fields import is_dict_option, unwrap_optional
from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import UserError, make_unknown_name_error


def parse_keyword_options(command: Command[Any], keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return JSON-like option values by dotted config key.

    Each keyword is a config key, which is the name of its flag with underscores.

    Raises:
        UserError: If a keyword is unknown, or if two keywords set the same option.
    """
    known_options = get_options_by_name(command.config_type)
    options: dict[str, Any] = {}
    keyword_by_key: dict[str, str] = {}
    dict_keywords = {name for name, (_, hint, *_) in known_options.items() if is_dict_option(hint)}
    for keyword, value in _flatten(keywords, dict_keywords):
        if keyword not in known_options:
            listing = f"see `mlscale {command.name.replace('.', ' ')} --help`"
            raise make_unknown_name_error("option", keyword, known_options, listing=listing)
        key, annotation, field, _ = known_options[keyword]
        if key in options:
            raise UserError(f"{keyword_by_key[key]} and {keyword} set the same option")
        if dataclasses.is_dataclass(annotation):
            raise UserError(f"{keyword} must be a dictionary of options, got {value!r}")
        if keeps_commas(field) and isinstance(value, str) and get_tuple_item_type(annotation):
            value = [value]  # As on the command line, this option is not split at commas.
        keyword_by_key[key] = keyword
        options[key] = _convert_value(value, annotation, keyword)
    return options


def _flatten(
    keywords: Mapping[str, Any], dict_keywords: set[str], prefix: str = ""
) -> Iterator[tuple[str, Any]]:
    """Yield dotted keywords and their values, expanding dictionaries and nested configurations."""
    for keyword, value in keywords.items():
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            yield from _flatten(to_dict(value), dict_keywords, f"{prefix}{keyword}.")
        elif isinstance(value, Mapping) and f"{prefix}{keyword}" not in dict_keywords:
            yield from _flatten(value, dict_keywords, f"{prefix}{keyword}.")
        else:
            yield f"{prefix}{keyword}", value


def _convert_value(value: Any, annotation: Any, keyword: str) -> Any:
    """Convert paths, NumPy values and sequences. Type errors are left for `from_dict` to report."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if value is None:
        return None
    if isinstance(value, Mapping):
        return {key: _convert_value(item, object, keyword) for key, item in value.items()}
    is_sequence = isinstance(value, list | tuple | range)
    item_type = get_tuple_item_type(annotation)
    if item_type is not None and not isinstance(value, str):
        items = value if is_sequence else [value]
        return [_convert_value(item, item_type, keyword) for item in items]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    value_type = unwrap_optional(annotation)
    if value_type is str and is_sequence and all(isinstance(item, str) for item in value):
        return ",".join(value)  # For example, games=["pong", "breakout"].
    if value_type is int and isinstance(value, str | float):
        try:
            return parse_count(str(value))
        except ValueError as error:
            raise UserError(f"{keyword}: {error}") from None
    return value
