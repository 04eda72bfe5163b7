"""The names that the page of the Python API makes public."""

import re
from pathlib import Path

import mlscale

ROOT = Path(__file__).parents[2]


def list_public_names():
    page = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    names = {f"mlscale.{name}" for name in mlscale.__all__ if name != "__version__"}
    for module, imported in re.findall(r"`from (\S+) import ([^`]+)`", page):
        names.update(f"{module}.{name}" for name in imported.split(", "))
    names.update(f"mlscale.core.distributed.{name}" for name in re.findall(r"\w+RankError", page))
    return [*sorted(names), "mlscale.core.runs.open_run"]
