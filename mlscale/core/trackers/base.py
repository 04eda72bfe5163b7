"""The interface of an experiment tracker, and the data that it receives."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from mlscale.core.system.files import from_json, to_json, write_atomic

TRACKER_STATE_DIR = ".trackers"
RESTARTS_FILE = "restarts.json"
DEFAULT_PROJECT = "mlscale"
FINAL_METRIC_PREFIX = "final/"


class RunInfo(NamedTuple):
    """The description of a run.

    Attributes:
        path: The absolute path of the run directory.
        study: The command, e.g. "qd.run".
        config: The resolved configuration, as JSON values.
        suffix: Distinguishes the tracker run of restarted training from that of the discarded
            steps, which a server cannot delete.
    """

    path: str
    study: str
    config: dict[str, Any]
    suffix: str = ""


class Point(NamedTuple):
    """The numeric values of one record of `metrics.jsonl`.

    Attributes:
        position: The record's index. A run that resumes from a checkpoint repeats positions.
        series: The name of the record's job followed by "/", or "" if the run has no jobs.
        step: The value on the horizontal axis.
        values: The metrics by name, without `series`.
    """

    position: int
    series: str
    step: int
    values: dict[str, float]


class Tracker(Protocol):
    """One attempt of a run in a tracker. It is constructed from a `RunInfo`.

    Every attempt receives all points from position 0, and must not store any of them twice.
    """

    def log(self, points: Sequence[Point]) -> None:
        """Log consecutive points."""

    def finish(self, status: str, metrics: Mapping[str, float]) -> None:
        """Log the run's status and final metrics, flush and release all resources."""


def read_state(file: Path) -> dict[str, Any]:
    """Return the identifiers of an earlier attempt's tracker run, or {} for a new run."""
    try:
        state = from_json(file.read_bytes())
    except (FileNotFoundError, ValueError):
        return {}
    return state if isinstance(state, dict) else {}


def write_state(file: Path, state: Mapping[str, Any]) -> None:
    """Store what identifies a tracker run, so that a resumed run continues it."""
    write_atomic(file, to_json(dict(state)) + "\n")


def count_restarts(run_path: Path) -> int:
    """Return how often `record_restart` has given a run new tracker runs."""
    return int(read_state(run_path / TRACKER_STATE_DIR / RESTARTS_FILE).get("count", 0))


def record_restart(run_path: Path) -> None:
    """Make later attempts log to new tracker runs, because the current ones have wrong values."""
    directory = run_path / TRACKER_STATE_DIR
    if directory.is_dir():
        write_state(directory / RESTARTS_FILE, {"count": count_restarts(run_path) + 1})
