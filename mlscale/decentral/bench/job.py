"""One training run of `decentral bench`, as an engine job that yields one record per epoch.

Shape letters: N replicas; K parameter tensors.
"""

from __future__ import annotations

import contextvars
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mlscale.core.config.serialization import from_dict
from mlscale.core.engine.jobs import JobFiles, JobOutput, Progress, Record
from mlscale.core.errors import DivergenceError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.resources.devices import set_torch_threads
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.system.files import remove_if_only_run_files
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.dispersion import DISPERSION_METRICS
from mlscale.decentral.training.engines.processes import train_in_processes
from mlscale.decentral.training.engines.simulate import train_simulated
from mlscale.decentral.training.memory import make_replica_estimator
from mlscale.decentral.training.observer import EpochEvaluator
from mlscale.decentral.training.run import build_checked_model
from mlscale.decentral.training.setup import build_training_setup

HEARTBEAT_INTERVAL_S = 0.5
"""Minimum time between heartbeats, because small models take many steps per second."""


def train_job(payload: Mapping[str, Any], finished: Sequence[Record]) -> Iterator[JobOutput]:
    """Run one training job, yielding new epoch records and finally its outcome. See `Work`.

    Args:
        payload: "cell" (the keys that start every record), "training" (the configuration),
            "folder" (a run directory for checkpoints, or None to restart if interrupted), and the
            sweep's "device", "devices" and "model_dir".
        finished: The records of earlier attempts.

    Raises:
        UserError: The task, topology and algorithm are incompatible.
        WorkFailed: A replica failed.
    """
    cell_keys: Record = dict(payload["cell"])
    config = from_dict(TrainConfig, dict(payload["training"]), where="job configuration")
    logged_epochs = {record["epoch"] for record in finished if "epoch" in record}
    stream = _RecordStream(logged_epochs)
    run = _open_job_run(config, payload["folder"], stream)
    run.listeners.append(stream)
    run.device = payload["device"]
    try:
        for message in stream.run_in_thread(lambda: _train(config, run, payload, stream)):
            yield {**cell_keys, **message} if isinstance(message, dict) else message
    except DivergenceError as error:
        run.finish(Result(study=run.study, status="failed"))
        yield {**cell_keys, "outcome": "diverged", "why": error.message}
        return
    run.finish(Result(study=run.study))
    yield {**cell_keys, "outcome": "trained"}


def _open_job_run(config: TrainConfig, directory: str | None, reporter: _RecordStream) -> Run:
    if directory is None:
        return Run("decentral.train", config, reporter=reporter)
    path = Path(directory)
    if not (path / "result.json").exists():  # an earlier attempt was killed during startup
        remove_if_only_run_files(path)
    return open_run("decentral.train", config, out=path, reporter=reporter)


class PerTensorEvaluator(EpochEvaluator):
    """An observer that also logs each parameter tensor's dispersion, e.g. as "gini/NAME"."""

    rejects_any_divergence = True

    def compute_tensor_metrics(self, norms_NK: NDArray[np.float64]) -> dict[str, float]:
        """Return each dispersion metric of each parameter tensor."""
        return {
            f"{metric}/{name}": value
            for metric, compute in DISPERSION_METRICS.items()
            for name, value in zip(
                self.mean_model.layout.names, compute(norms_NK).tolist(), strict=True
            )
        }


def _train(
    config: TrainConfig, run: Run, payload: Mapping[str, Any], stream: _RecordStream
) -> JobFiles | None:
    """Train from the last checkpoint, logging each epoch. Return the model if it is to be saved."""
    set_torch_threads()
    keep_freed_memory()
    if run.device.startswith("cuda"):  # the current device is a setting of each thread
        torch.cuda.set_device(run.device)
    setup = build_training_setup(config)
    model = build_checked_model(setup, run.device)
    check_sizes(config, make_replica_estimator(setup, run.device, model))  # for Ray nodes
    observer = PerTensorEvaluator(setup, run, model)
    stream.is_loading = False
    if config.engine == "processes":
        train_in_processes(setup, run, observer, payload.get("devices", ()))
    else:
        train_simulated(setup, run, observer)
    stream.logged(run.records)
    if not payload.get("model_dir"):
        return None
    return JobFiles(observer.serialize_final_model(), payload["model_dir"])


class _RecordStream:
    """A reporter that turns the callbacks of a training thread into a stream of events.

    Args:
        logged_epochs: The epochs whose records the caller already has.

    Attributes:
        is_loading: Whether the task is still loading, during which heartbeats need no progress.
    """

    def __init__(self, logged_epochs: set[Any]) -> None:
        self._logged_epochs = set(logged_epochs)
        self._queue: SimpleQueue[Record | Progress | JobFiles | BaseException | None] = (
            SimpleQueue()
        )
        self.is_loading = True
        self._last_s = 0.0

    def note(self, text: str) -> None:
        """Discard a note. The benchmark reports notes once for all of its training runs."""

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Forward the epoch progress as a rate-limited heartbeat."""
        now_s = time.monotonic()
        if now_s - self._last_s >= HEARTBEAT_INTERVAL_S:
            self._last_s = now_s
            self._queue.put(Progress({"epoch": done}))

    def logged(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Forward the records that the caller does not have from earlier attempts."""
        for record in records:
            if record["epoch"] not in self._logged_epochs:
                self._logged_epochs.add(record["epoch"])
                self._queue.put(dict(record))

    def rewound(self, num_records: int) -> None:
        """Do nothing, because a restarted run repeats the same epochs."""

    def run_in_thread(self, train: Callable[[], JobFiles | None]) -> Iterator[JobOutput]:
        """Train in a thread, yielding its events and its files, and re-raising its exception."""

        def work() -> None:
            try:
                self._queue.put(train())
            except BaseException as error:  # noqa: BLE001 - re-raised below
                self._queue.put(error)
            self._queue.put(None)

        # The context carries the outcomes of CUDA graphs to the job.
        threading.Thread(target=contextvars.copy_context().run, args=(work,), daemon=True).start()
        while True:
            try:
                message = self._queue.get(timeout=HEARTBEAT_INTERVAL_S if self.is_loading else None)
            except Empty:
                yield None
                continue
            if message is None:
                return
            if isinstance(message, BaseException):
                raise message
            yield message
