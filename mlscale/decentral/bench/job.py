"""One training run of `decentral bench`, as an engine job that yields one record per epoch.

Shape letters: N replicas; K parameter tensors.
"""

from __future__ import annotations

import functools
import threading
import time
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.config import from_dict
from mlscale.core.devices import set_torch_threads
from mlscale.core.distributed.local import call_with_heartbeats
from mlscale.core.engine.jobs import JobFiles, Progress, Record
from mlscale.core.errors import WorkFailed
from mlscale.core.files import remove_if_only_run_files
from mlscale.core.results import Result
from mlscale.core.runs import Run, open_run
from mlscale.core.tasks.saving import serialize_model
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.dispersion import DISPERSION_METRICS
from mlscale.decentral.training.engines.processes import train_in_processes
from mlscale.decentral.training.engines.simulate import train_simulated
from mlscale.decentral.training.observer import EpochEvaluator
from mlscale.decentral.training.run import build_checked_model
from mlscale.decentral.training.setup import build_training_setup

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    import numpy as np
    from numpy.typing import NDArray

    from mlscale.core.engine.jobs import JobOutput
    from mlscale.decentral.training.setup import TrainingSetup

HEARTBEAT_INTERVAL_S = 0.5
"""Minimum time between heartbeats, because small models take many steps per second."""
DIVERGENCE_MESSAGE = "training diverged"
"""The phrase in the trainer's error when a loss is NaN or infinite."""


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
    set_torch_threads()
    keep_freed_memory()
    setup = yield from call_with_heartbeats(functools.partial(build_training_setup, config))
    logged_epochs = {record["epoch"] for record in finished if "epoch" in record}
    stream = _RecordStream(logged_epochs)
    run = _open_job_run(config, payload["folder"], stream)
    run.listeners.append(stream)
    run.device = payload["device"]
    observer = PerTensorEvaluator(setup, run, build_checked_model(setup, run.device, config.gpus))
    train = functools.partial(_train, setup, run, observer, payload.get("devices", ()))
    try:
        for message in stream.stream(train, run):
            yield message if isinstance(message, Progress) else {**cell_keys, **message}
    except WorkFailed as error:
        if DIVERGENCE_MESSAGE not in error.message:
            raise
        run.finish(Result(study=run.study, status="failed"))
        yield {**cell_keys, "outcome": "diverged", "why": error.message}
        return
    if payload.get("model_dir"):
        files = serialize_model(setup.task, observer.get_final_model())
        yield JobFiles(files, payload["model_dir"])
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

    def compute_tensor_metrics(self, norms_NK: NDArray[np.float64]) -> dict[str, float]:
        """Return each dispersion metric of each parameter tensor."""
        return {
            f"{metric}/{name}": value
            for metric, compute in DISPERSION_METRICS.items()
            for name, value in zip(
                self.mean_model.layout.names, compute(norms_NK).tolist(), strict=True
            )
        }


def _train(setup: TrainingSetup, run: Run, observer: EpochEvaluator, gpus: Sequence[str]) -> None:
    """Train from the last checkpoint, logging each epoch."""
    if setup.config.engine == "processes":
        train_in_processes(setup, run, observer, gpus)
        return
    if run.device.startswith("cuda"):  # the current device is a setting of each thread
        torch.cuda.set_device(run.device)
    train_simulated(setup, run, observer)


class _RecordStream:
    """A reporter that turns the callbacks of a training thread into a stream of events.

    Args:
        logged_epochs: The epochs whose records the caller already has.
    """

    def __init__(self, logged_epochs: set[Any]) -> None:
        self._logged_epochs = set(logged_epochs)
        self._queue: SimpleQueue[Record | Progress | BaseException | None] = SimpleQueue()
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

    def close(self) -> None:
        """Do nothing, because a restarted run repeats the same epochs."""

    def stream(self, train: Callable[[], None], run: Run) -> Iterator[Record | Progress]:
        """Train in a thread, yielding its events and re-raising its exception."""

        def work() -> None:
            try:
                train()
                self.logged(run.records)
            except BaseException as error:  # noqa: BLE001 - re-raised below
                self._queue.put(error)
            else:
                self._queue.put(None)

        threading.Thread(target=work, daemon=True).start()
        while (message := self._queue.get()) is not None:
            if isinstance(message, BaseException):
                raise message
            yield message
