"""The steps that upgrade a stored config, a `--config` file and a result."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.runs.migration.config_keys import rename_config
from mlscale.core.runs.migration.result_keys import rename_result
from mlscale.core.runs.migration.settings import fill_earlier_defaults
from mlscale.core.runs.migration.versions import FORMAT_VERSION, RESULT_SCHEMA_ID, read_version

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path


def migrate_config_file(study: str, values: Mapping[Any, Any], file: Path) -> dict[Any, Any]:
    """Return the settings of a `--config` file under today's names.

    The file may be a stored `config.json`. No earlier default is filled in, because hand-written
    files also lack keys.

    Raises:
        UserError: A newer version of mlscale wrote the file.
    """
    read_version(values, file)
    return rename_config(study, {key: value for key, value in values.items() if key != "schema"})


def migrate_config(study: str, stored: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return the settings of a stored run in today's form.

    Raises:
        UserError: A newer version of mlscale wrote the file.
    """
    return fill_earlier_defaults(study, migrate_config_file(study, stored, file))


def migrate_result(stored: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return a stored result, including its config, in today's form.

    Raises:
        UserError: A newer version of mlscale wrote the file.
    """
    study = str(stored.get("study"))
    document = dict(stored)
    if read_version(stored, file) < FORMAT_VERSION:
        document = rename_result(study, document) | {"schema": RESULT_SCHEMA_ID}
    if isinstance(document.get("config"), dict):
        document["config"] = migrate_config(study, document["config"], file)
    return document
