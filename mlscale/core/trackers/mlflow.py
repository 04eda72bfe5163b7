"""The MLflow tracker. The client's `MLFLOW_*` environment variables apply."""

from __future__ import annotations

import json
import os
import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import flatten_config
from mlscale.core.trackers.base import (
    DEFAULT_PROJECT,
    FINAL_METRIC_PREFIX,
    TRACKER_STATE_DIR,
    Point,
    RunInfo,
    read_state,
    write_state,
)

MAX_BATCH_METRICS = 1000
MAX_BATCH_PARAMS = 100
MAX_KEY_LENGTH = 250
MAX_VALUE_LENGTH = 6000
RUN_STATUSES = {"complete": "FINISHED", "interrupted": "KILLED", "unfinished": "KILLED"}
COMMAND_TAG = "mlscale_command"
RETRIES_ENV_VAR = "MLFLOW_HTTP_REQUEST_MAX_RETRIES"


class MlflowTracker:
    """Logs to one MLflow run. A resumed attempt skips the values that the store already has."""

    def __init__(self, info: RunInfo) -> None:
        import mlflow

        self._client: Any = mlflow.MlflowClient()
        # Report a wrong address within seconds, but outlast a later outage.
        has_custom_retries = RETRIES_ENV_VAR in os.environ
        os.environ.setdefault(RETRIES_ENV_VAR, "1")
        try:
            run = self._open_run(info)
        finally:
            if not has_custom_retries:
                del os.environ[RETRIES_ENV_VAR]
        self._run_id = run.info.run_id
        self._client.update_run(self._run_id, status="RUNNING")
        self._log_config(info.config, run.data.params)
        self._final_metrics = dict(run.data.metrics)
        # Counted, because several episodes can end at one step.
        self._num_stored = Counter(
            (key, metric.step)
            for key in run.data.metrics
            for metric in self._client.get_metric_history(self._run_id, key)
        )
        self._next_position = self._last_step = self._timestamp_ms = 0

    def _open_run(self, info: RunInfo) -> Any:
        """Return the earlier attempts' run, the run of `MLFLOW_RUN_ID`, or a new one.

        If the run of `MLFLOW_RUN_ID` is already in use, the new run becomes its child.
        """
        state_file = Path(info.path, TRACKER_STATE_DIR, f"mlflow{info.suffix}.json")
        tags = {COMMAND_TAG: info.study, "mlscale_run_dir": info.path}
        run = self._get_active_run(read_state(state_file).get("id"))
        name = Path(info.path).name + info.suffix
        if run is None and (preset := self._get_active_run(os.environ.get("MLFLOW_RUN_ID"))):
            if COMMAND_TAG in preset.data.tags or preset.data.metrics:
                tags["mlflow.parentRunId"] = preset.info.run_id
                run = self._client.create_run(preset.info.experiment_id, run_name=name, tags=tags)
            else:
                run = preset
                for key, value in tags.items():
                    self._client.set_tag(run.info.run_id, key, value)
        if run is None:
            run = self._client.create_run(self._get_experiment_id(), run_name=name, tags=tags)
        write_state(state_file, {"id": run.info.run_id})
        return run

    def _get_active_run(self, run_id: str | None) -> Any:
        """Return a run, or None if it does not exist or has been deleted."""
        from mlflow.exceptions import MlflowException

        try:
            run = self._client.get_run(run_id) if run_id else None
        except MlflowException as error:
            if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                raise
            return None
        return run if run is not None and run.info.lifecycle_stage == "active" else None

    def _get_experiment_id(self) -> str:
        from mlflow.exceptions import MlflowException

        name = os.environ.get("MLFLOW_EXPERIMENT_NAME")
        if not name and (experiment_id := os.environ.get("MLFLOW_EXPERIMENT_ID")):
            return experiment_id
        name = name or DEFAULT_PROJECT
        if (experiment := self._client.get_experiment_by_name(name)) is None:
            try:
                return str(self._client.create_experiment(name))
            except MlflowException:  # Another run may have just created it.
                if (experiment := self._client.get_experiment_by_name(name)) is None:
                    raise
        return str(experiment.experiment_id)

    def _log_config(self, config: Mapping[str, Any], stored: Mapping[str, str]) -> None:
        """Log the settings as parameters. Those are immutable, so a changed value is a tag."""
        from mlflow.entities import Param

        params = []
        for name, value in flatten_config(config, splits_kwargs=True).items():
            key = _to_key(name)
            text = (value if isinstance(value, str) else json.dumps(value))[:MAX_VALUE_LENGTH]
            if key not in stored:
                params.append(Param(key, text))  # type: ignore[no-untyped-call, unused-ignore]
            elif stored[key] != text:
                self._client.set_tag(self._run_id, _to_key(f"resumed.{key}"), text)
        for start in range(0, len(params), MAX_BATCH_PARAMS):
            self._client.log_batch(self._run_id, params=params[start : start + MAX_BATCH_PARAMS])

    def log(self, points: Sequence[Point]) -> None:
        """Log the values that the run does not have yet."""
        values = []
        for point in points:
            if point.position < self._next_position:
                continue
            self._next_position = point.position + 1
            self._last_step = max(self._last_step, point.step)
            for name, value in point.values.items():
                key = _to_key(point.series + name)
                if self._num_stored[key, point.step]:
                    self._num_stored[key, point.step] -= 1
                else:
                    values.append((key, value, point.step))
        self._log_metrics(values)

    def finish(self, status: str, metrics: Mapping[str, float]) -> None:
        """Log the final metrics and set the run's status."""
        final = {_to_key(FINAL_METRIC_PREFIX + name): value for name, value in metrics.items()}
        self._log_metrics(
            (key, value, self._last_step)
            for key, value in final.items()
            if self._final_metrics.get(key) != value
        )
        self._client.set_terminated(self._run_id, RUN_STATUSES.get(status, "FAILED"))

    def _log_metrics(self, values: Iterable[tuple[str, float, int]]) -> None:
        from mlflow.entities import Metric

        metrics = []
        seen = set()
        self._timestamp_ms = max(self._timestamp_ms + 1, time.time_ns() // 1_000_000)
        for key, value, step in values:
            if (key, step) in seen:  # A database merges equal values with equal timestamps.
                self._timestamp_ms += 1
            seen.add((key, step))
            metrics.append(Metric(key, value, self._timestamp_ms, step))  # type: ignore[no-untyped-call, unused-ignore]
        for start in range(0, len(metrics), MAX_BATCH_METRICS):
            self._client.log_batch(self._run_id, metrics[start : start + MAX_BATCH_METRICS])


def _to_key(name: str) -> str:
    """Replace the characters and path components that MLflow rejects in a key."""
    parts = re.sub(r"[^\w\-. /]", "_", name)[:MAX_KEY_LENGTH].split("/")
    return "/".join(part if part.strip(".") else "_" for part in parts)
