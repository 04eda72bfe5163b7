"""The names under which `mlscale.run` and config files accept the options of a command."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any, NamedTuple

from mlscale.core.config.fields import get_display_name, get_field_types, unwrap_optional


class Option(NamedTuple):
    """A config field with its dotted key, its type, and whether a flag can set it."""

    key: str
    annotation: Any
    field: dataclasses.Field[Any]
    has_flag: bool

    @property
    def flag(self) -> str:
        """The flag, or for a positional argument the placeholder, that `--help` shows."""
        return get_display_name(self.field, self.key.removesuffix(self.field.name))

    @property
    def is_group(self) -> bool:
        """Whether the field is a nested config."""
        return dataclasses.is_dataclass(unwrap_optional(self.annotation))


def iter_options(config_type: Any, prefix: str = "", *, has_flags: bool = True) -> Iterator[Option]:
    """Yield the fields of a config and of its nested configs."""
    for field in dataclasses.fields(config_type):
        annotation = get_field_types(config_type)[field.name]
        has_flag = has_flags and field.metadata.get("flag", True)
        yield (option := Option(prefix + field.name, annotation, field, has_flag))
        if option.is_group:
            nested_type = unwrap_optional(annotation)
            yield from iter_options(nested_type, f"{option.key}.", has_flags=has_flag)


def get_options_by_name(config_type: Any) -> dict[str, Option]:
    """Return each option under its dotted key, and an unprefixed one also under its own name."""
    options = {option.key: option for option in iter_options(config_type)}
    for option in list(options.values()):
        if option.field.metadata.get("unprefixed"):
            options.setdefault(option.field.name, option)
    return options
