"""Configs of runs that an earlier release stored."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mlscale.core.runs.migration import keep_earlier_defaults, migrate_config


def resume_config(study: str, config: Any, stored: Mapping[str, Any]) -> Any:
    """Return the config with which a repeated command resumes a run with this `config.json`."""
    migrated = migrate_config(study, stored, Path("config.json"))
    return keep_earlier_defaults(study, config, migrated)
