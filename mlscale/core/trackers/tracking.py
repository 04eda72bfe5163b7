"""Connects a run to its trackers. A tracker that fails is dropped with a note."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import MlscaleError, UserError, summarize_error
from mlscale.core.runs.run import Run
from mlscale.core.system.shell import format_install_command
from mlscale.core.trackers.base import Point, RunInfo, Tracker, count_restarts
from mlscale.core.trackers.options import get_tracker_names
from mlscale.core.trackers.process import TrackerProcess
from mlscale.core.trackers.tensorboard import TensorBoardTracker

TRACKER_FACTORIES: dict[str, Callable[[RunInfo], Tracker]] = {
    "tensorboard": TensorBoardTracker,
    "wandb": functools.partial(TrackerProcess, "mlscale.core.trackers.wandb:WandbTracker"),
    "mlflow": functools.partial(TrackerProcess, "mlscale.core.trackers.mlflow:MlflowTracker"),
}
STEP_KEYS = ("step", "epoch")
"""The first of these keys that a record has is its step. Default: its index within its job."""


def check_trackers(config: Any) -> None:
    """Check that the selected trackers are installed, before the run starts.

    Raises:
        UserError: A tracker's extra is not installed.
    """
    for name in get_tracker_names(config):
        spec = importlib.util.find_spec(name)
        if spec is None or spec.origin is None:  # A directory of logs is a namespace package.
            flag = f"--log-to {name}" if name in getattr(config, "log_to", ()) else f"--{name}"
            raise UserError(f"{flag} requires the '{name}' extra", format_install_command(name))


@contextlib.contextmanager
def track_run(run: Run) -> Iterator[None]:
    """Send a run's config and records to the selected trackers, and its result on exit."""
    with contextlib.ExitStack() as stack:
        for name in get_tracker_names(run.config) if run.path is not None else ():
            listener = TrackerListener(name, run)
            run.listeners.append(listener)
            stack.callback(listener.finish)
        yield


class TrackerListener:
    """A `RecordListener` that feeds one tracker.

    The tracker starts with the first new record, so that a rejected run leaves nothing in it and
    a resumed run has already rolled back to its checkpoint.
    """

    def __init__(self, name: str, run: Run) -> None:
        self._name = name
        self._run = run
        self._tracker: Tracker | None = None
        self._has_failed = False
        self._num_sent = 0
        self._steps_by_series: dict[str, tuple[int, bool]] = {}

    def logged(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Send the records that the tracker has not received in this attempt."""
        if not self._has_failed:
            with self._drop_on_failure():
                self._send(records)

    def rewound(self, num_records: int) -> None:
        """Start a new attempt if the run has dropped records that the tracker has received."""
        if num_records < self._num_sent and self._tracker is not None and not self._has_failed:
            with self._drop_on_failure():
                self._tracker.finish("unfinished", {})
            self._tracker = None
            self._num_sent = 0
            self._steps_by_series = {}

    def finish(self) -> None:
        """Send the remaining records and the run's result, and wait until they are stored."""
        document = self._run.document or {"status": "failed", "metrics": {}}
        if self._has_failed or (self._tracker is None and document["status"] != "complete"):
            return
        values = {name: metric["value"] for name, metric in document["metrics"].items()}
        try:
            with self._drop_on_failure():
                self._send(self._run.records).finish(document["status"], _select_numbers(values))
        except KeyboardInterrupt:  # The result is already recorded.
            self._run.note(f"interrupted while waiting for {self._name}; its data is incomplete")

    def _send(self, records: Sequence[Mapping[str, Any]]) -> Tracker:
        run = self._run
        if self._tracker is None:
            assert run.path is not None  # noqa: S101
            num_restarts = count_restarts(run.path) + run.has_restarted
            suffix = {0: "", 1: "-restart"}.get(num_restarts, f"-restart{num_restarts}")
            info = RunInfo(str(run.path.resolve()), run.study, to_dict(run.config), suffix)
            self._tracker = TRACKER_FACTORIES[self._name](info)
        positions = range(self._num_sent, len(records))
        self._tracker.log([self._to_point(position, records[position]) for position in positions])
        self._num_sent = len(records)
        return self._tracker

    def _to_point(self, position: int, record: Mapping[str, Any]) -> Point:
        series = ""
        values = _select_numbers(record)
        if self._run.get_series is not None:
            with contextlib.suppress(KeyError):
                series = f"{self._run.get_series(record)}/".lstrip("/")
        step, has_steps = self._steps_by_series.get(series, (-1, False))
        if step_key := next((key for key in STEP_KEYS if key in values), None):
            step = int(values[step_key])
            has_steps = True
        elif not has_steps:  # Otherwise this is a job's outcome, which belongs to its last step.
            step += 1
        self._steps_by_series[series] = step, has_steps
        values.pop("step", None)
        return Point(position, series, step, values)

    @contextlib.contextmanager
    def _drop_on_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - a tracker never ends the training
            self._has_failed = True
            reason = error.message if isinstance(error, MlscaleError) else summarize_error(error)
            self._run.note(
                f"logging to {self._name} failed ({reason}); training is unaffected, and resuming "
                "or repeating the run with the same --out logs the missing records"
            )


def _select_numbers(values: Mapping[str, Any]) -> dict[str, float]:
    return {name: float(value) for name, value in values.items() if isinstance(value, int | float)}
