"""Settings and choices that have been renamed.

The tables apply to stored runs and to every `--config` file. A hand-written file has no version,
so renaming must leave today's names unchanged: never reuse an old name within a study.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mlscale.core.runs.migration.tables import StudyTable, select_entries

RENAMED_KEYS: StudyTable[str] = {}
"""Today's name of each old dotted key, within the same group: `{"learn.batch": "batch_size"}`."""

RENAMED_CHOICES: StudyTable[Mapping[str, str]] = {}
"""Today's spelling of old choices, by today's dotted key: `{"mbe.density": {"old": "new"}}`."""


def rename_config(study: str, values: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return settings with today's names and choices, in their original order.

    Keys may be nested or dotted, and may contain dashes, as in a `--config` file. An old key stays
    if its new name is also present, so that the caller reports it instead of dropping a value.
    """
    keys = select_entries(RENAMED_KEYS, study)
    choices = select_entries(RENAMED_CHOICES, study)

    def rename_group(group: Mapping[Any, Any], old_prefix: str, new_prefix: str) -> dict[Any, Any]:
        renamed = {}
        for name, value in group.items():
            old_parts = str(name).replace("-", "_").split(".")
            new_parts = [
                keys.get(old_prefix + ".".join(old_parts[: index + 1]), part)
                for index, part in enumerate(old_parts)
            ]
            old_name = ".".join(old_parts)
            new_name = ".".join(new_parts)
            if isinstance(value, Mapping):
                value = rename_group(value, f"{old_prefix}{old_name}.", f"{new_prefix}{new_name}.")
            else:
                value = _rename_choice(value, choices.get(new_prefix + new_name, {}))
            renamed[name if new_name == old_name or new_name in group else new_name] = value
        return renamed

    return rename_group(values, "", "")


def _rename_choice(value: Any, spellings: Mapping[str, str]) -> Any:
    if isinstance(value, list):
        return [spellings.get(item, item) if isinstance(item, str) else item for item in value]
    return spellings.get(value, value) if isinstance(value, str) else value
