"""Access to the scripts, style sheets and templates that are bundled with the package."""

from __future__ import annotations

import importlib.resources


def read_asset(package: str, name: str) -> str:
    """Read the text file `name` that is bundled in `package`, e.g. "mlscale.core.report"."""
    return (importlib.resources.files(package) / name).read_text("utf-8")
