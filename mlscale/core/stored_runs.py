"""Run directories read back from disk."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mlscale.core.errors import UserError
from mlscale.core.files import from_json

RUNS_FOLDER = Path("runs")
LIST_HINT = "`mlscale runs list` shows the runs here"
OWN_FOLDERS = ("checkpoints", "figures", "tables")
"""Folders of a run that are not searched for other runs."""
PART_BYTES = 1 << 12
_TOP_LINE = re.compile(rb'\n  "(study|status|seed|elapsed_s)": (.*?),?$', re.MULTILINE)
COPY_HINT = f"put a copy of that file back, or name another run: {LIST_HINT}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRun:
    """A run directory as read back from disk.

    Args:
        path: The directory.
        study: The study's name.
        status: "complete", "failed", "interrupted", or "unfinished" (running, or killed).
        config: The configuration as plain values.
        result: The whole `result.json` document.
    """

    path: Path
    study: str
    status: str
    config: Mapping[str, Any]
    result: Mapping[str, Any]


def read_run(path: Path, *, none: str = LIST_HINT, damaged: str = COPY_HINT) -> StoredRun:
    """Read a run directory.

    Args:
        path: The directory.
        none: The hint where it is no run directory.
        damaged: The hint where a file cannot be read.

    Raises:
        UserError: It is missing, is not a run directory, or one of its files is damaged.
    """
    if not path.is_dir():
        raise UserError(f"{path}: no such directory", none)
    result = _read_object(path / "result.json", none=none, damaged=damaged)
    config = _read_object(path / "config.json", none=none, damaged=damaged)
    if "study" not in result or "status" not in result:
        raise UserError(f"{path / 'result.json'} is not a result of mlscale", none)
    return StoredRun(
        path=path,
        study=str(result["study"]),
        status=str(result["status"]),
        config=config,
        result=result,
    )


def _read_object(path: Path, *, none: str, damaged: str) -> dict[str, Any]:
    try:
        document = from_json(path.read_bytes())
        if not isinstance(document, dict):
            raise ValueError("not a JSON object")
    except FileNotFoundError:
        raise UserError(
            f"{path.parent} is not a run directory: it has no {path.name}", none
        ) from None
    except (ValueError, OSError) as error:
        raise UserError(f"{path} is damaged: {error}", damaged) from None
    return document


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedRun:
    """What a list says of a run.

    Args:
        path: The directory.
        study: The study's name; empty where the result is damaged.
        status: As of a `StoredRun`, or "damaged".
        seed: Its seed, where it says one.
        elapsed_s: How long it took, where it says so.
    """

    path: Path
    study: str
    status: str
    seed: int | None = None
    elapsed_s: float | None = None


def list_runs(root: Path = RUNS_FOLDER) -> list[ListedRun]:
    """Return the runs below `root`, last written last, passing over what is not a run."""
    found = []
    for folder, folders, files in os.walk(root):  # `Path.glob` reads every folder twice
        if "config.json" in files and "result.json" in files + folders:
            folders[:] = [name for name in folders if name not in OWN_FOLDERS]
            file = f"{folder}{os.sep}result.json"  # thousands of `Path` objects are slow
            with suppress(OSError):  # a link that leads nowhere
                status = os.stat(file)  # noqa: PTH116 - see above
                found.append((status.st_mtime, folder, _listed(Path(folder), file, status.st_size)))
    return [run for _, _, run in sorted(found) if run is not None]


def _listed(path: Path, file: str, num_bytes: int) -> ListedRun | None:
    try:
        heading = _heading(file, num_bytes)
    except (ValueError, OSError):
        return ListedRun(path=path, study="", status="damaged")
    if "study" not in heading or "status" not in heading:
        return None
    seed = heading.get("seed")
    return ListedRun(
        path=path,
        study=str(heading["study"]),
        status=str(heading["status"]),
        seed=seed if isinstance(seed, int) else None,
        elapsed_s=elapsed_of(heading),
    )


def elapsed_of(result: Mapping[str, Any]) -> float | None:
    """Return how long a run took; None where somebody has edited that away.

    Args:
        result: Its `result.json`, or what that says outside its tables.
    """
    elapsed_s = result.get("elapsed_s")
    try:
        return float(elapsed_s) if isinstance(elapsed_s, float | int) else None
    except OverflowError:
        return None


def _heading(file: str, num_bytes: int) -> dict[str, Any]:
    """Return what a result says before and after its tables.

    Of a large one only its beginning and its end are read, as files of mlscale have them: a list
    of runs must need neither the time nor the memory to read all their results.
    """
    with open(file, "rb", buffering=0) as content:  # noqa: PTH123 - a `Path` is slower
        if num_bytes > 2 * PART_BYTES:
            first = content.read(PART_BYTES).rpartition(b"\n")[0]
            content.seek(-PART_BYTES, os.SEEK_END)
            last = content.read().partition(b"\n")[2]
            lines = _TOP_LINE.findall(first + b"\n" + last)
            found = {name.decode(): from_json(value) for name, value in lines}
            if {"study", "status", "elapsed_s"} <= found.keys():
                return found
            content.seek(0)
        document = from_json(content.read())
    if not isinstance(document, dict):
        raise ValueError("not a JSON object")
    return document
