"""Read the configuration files that a training script saved with its run."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from mlscale.core.data.settings_files import parse_json, parse_yaml
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.encodings import decode_settings

SETTINGS_FILE = re.compile(r"(args|config|h?params|hyperparameters)\.(json|ya?ml)")
_ENV_DIRECTORY = re.compile(r".*-v[0-9]")
MAX_PREFIX_LENGTH = 1_000
"""Each flattened key repeats those above it, so long ones would multiply the size of a file."""


def read_settings(directory: Path) -> dict[str, Any]:
    """Read a run's configuration files. RL Zoo saves them in a subdirectory named for the env."""
    settings: dict[str, Any] = {}
    for file in _list_settings_files(directory):
        try:
            text = decode_settings(file.read_bytes())
            document = parse_json(text) if file.suffix == ".json" else parse_yaml(text)
            if isinstance(document, list):  # an OrderedDict, as RL Zoo dumps it
                document = dict(document[0])
            settings |= flatten_settings(document or {})
        except (OSError, ValueError, TypeError, LookupError, AttributeError) as error:
            reason = error if isinstance(error, ValueError) else summarize_error(error)
            raise UserError(f"cannot read the run settings in {file}: {reason}") from None
    return settings


def _list_settings_files(directory: Path) -> list[Path]:
    try:
        # A `Path` for each entry would be slow in a directory with many checkpoints.
        names = os.listdir(directory)  # noqa: PTH208
    except OSError:
        return []
    files = sorted(directory / name for name in names if SETTINGS_FILE.fullmatch(name))
    for name in sorted(filter(directory.absolute().name.startswith, names)):
        if _ENV_DIRECTORY.fullmatch(name):
            files += sorted((directory / name).glob("*.yml"))
    return [file for file in files if SETTINGS_FILE.fullmatch(file.name) and file.is_file()]


def flatten_settings(document: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Join the keys of nested settings with periods."""
    if len(prefix) > MAX_PREFIX_LENGTH:
        raise ValueError(f"nested keys are longer than {MAX_PREFIX_LENGTH:,} characters")
    flat: dict[str, Any] = {}
    for key, value in document.items():
        if isinstance(value, dict) and value and key not in ("hyperparams", "env_kwargs"):
            flat |= flatten_settings(value, f"{prefix}{key}.")
        else:
            flat[f"{prefix}{key}"] = value
    return flat
