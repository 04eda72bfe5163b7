"""The input pipeline: a `DataLoader` with deterministic batches, prefetching and pinned memory.

The caller decides which examples form each batch. A batch depends only on its request, not on the
number of workers or on earlier batches, so resuming means starting at a later request.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import DataLoader, Dataset

from mlscale.core.errors import MlscaleError, WorkFailed, summarize_error
from mlscale.core.resources.gpu_support import count_usable_gpus
from mlscale.core.resources.limits import count_usable_cpus
from mlscale.core.system.interrupts import NOTIFICATION_SIGNALS, ignore_signals
from mlscale.core.user_code.modules import user_code_scope
from mlscale.supervised.tasks.base import Split, TrainingTask
from mlscale.supervised.tasks.batch import Batch
from mlscale.supervised.tasks.image_examples import InMemoryImageDataset, NormalizedImages

MAX_DEFAULT_WORKERS = 4
PREFETCHED_BATCHES_PER_WORKER = 4
PARENT_POLL_INTERVAL_S = 0.2


class BatchRequest(NamedTuple):
    """The definition of one batch.

    Attributes:
        indices: (B,) example indices.
        seed: Seed for the random transforms and the collate function of a custom dataset.
    """

    indices: NDArray[np.int64]
    seed: int = 0


class BatchLoader:
    """Loads a task's batches onto a device. Worker processes persist until it is closed.

    Args:
        task: The task whose data is loaded.
        device: The device that receives the batches.
        num_workers: Number of loading processes. With 0, batches load in the calling thread. With
            None, see `choose_num_workers`.
        split: The dataset to load from.
        keep_on_device: Whether to copy built-in images that are in memory to a CUDA device once,
            unless there are workers. A batch then costs the host only its indices.
    """

    def __init__(
        self,
        task: TrainingTask,
        device: str = "cpu",
        num_workers: int | None = 0,
        *,
        split: Split = "train",
        keep_on_device: bool = False,
    ) -> None:
        self.num_workers = choose_num_workers(task, device) if num_workers is None else num_workers
        self._device = device
        self._normalize = None
        self._pins_memory = device.startswith("cuda")
        keep_on_device = keep_on_device and device.startswith("cuda") and not self.num_workers
        dataset = getattr(task, split)
        if isinstance(dataset, NormalizedImages):
            self._normalize = dataset.normalize
            dataset = dataset.pixels
        elif isinstance(dataset, InMemoryImageDataset) and keep_on_device:
            self._pins_memory = False
            dataset = dataset.to(device)
        self._dataset = _RequestedBatches(replace(task, **{split: dataset}), split)
        self._requests = _RequestSampler()
        self._loader: DataLoader[Any] | None = None
        self._batches: Iterator[Any] | None = None

    def __enter__(self) -> Self:
        """Return the loader, which is closed when the block ends."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the loader."""
        self.close()

    def close(self) -> None:
        """Stop the worker processes, which end with the last reference to the `DataLoader`."""
        self._loader = self._batches = None

    def iterate(self, requests: Iterable[BatchRequest], num_joined: int = 1) -> Iterator[Batch]:
        """Yield the requested batches in order. This replaces any earlier, unfinished iteration.

        Args:
            requests: The batches to load.
            num_joined: How many consecutive batches of plain tensors to concatenate into each one
                that is yielded, which then takes one copy to the device.

        Raises:
            UserError: The dataset raised an exception.
            WorkFailed: A worker process died.
        """
        self._requests.requests = requests
        if self._loader is None:
            self._loader = self._build_data_loader()
        self._batches = iter(self._loader)
        for parts in zip(*[iter(self._read_next, None)] * num_joined, strict=True):
            batch = (parts[0] if num_joined == 1 else self._join(parts)).to(self._device)
            yield replace(batch, inputs=self._normalize(batch.inputs)) if self._normalize else batch

    def _join(self, parts: Sequence[Batch]) -> Batch:
        batch = Batch(
            torch.cat([part.inputs for part in parts]),
            torch.cat([part.targets for part in parts]),
            sum(part.size for part in parts),
            sum(part.num_targets for part in parts),
        )
        return batch.pin_memory() if self._pins_memory else batch

    def _read_next(self) -> Batch | None:
        try:
            loaded: Batch | MlscaleError | None = (
                None if self._batches is None else next(self._batches, None)
            )
        except RuntimeError as error:
            if "DataLoader worker" not in str(error) and "shared memory" not in str(error):
                raise
            raise WorkFailed(
                f"data loading failed: {summarize_error(error)}",
                "lower --loader-workers, or provide more RAM or shared memory (/dev/shm)",
            ) from error
        if isinstance(loaded, MlscaleError):
            raise loaded
        return loaded

    def _build_data_loader(self) -> DataLoader[Any]:
        worker_options: dict[str, Any] = {
            "persistent_workers": True,
            "prefetch_factor": PREFETCHED_BATCHES_PER_WORKER,
            "worker_init_fn": _initialize_worker,
            # Forked workers share the dataset's memory, and the dataset need not be picklable.
            "multiprocessing_context": "fork" if sys.platform == "linux" else "spawn",
        }
        return _QuietDataLoader(
            self._dataset,
            batch_size=None,
            sampler=self._requests,
            collate_fn=_identity,
            num_workers=self.num_workers,
            pin_memory=self._pins_memory,
            generator=torch.Generator(),  # otherwise each iteration advances the global generator
            **(worker_options if self.num_workers else {}),
        )


def choose_num_workers(task: TrainingTask, device: str) -> int:
    """Return the default number of loading processes: none unless an accelerator would wait."""
    if device == "cpu" or not task.has_slow_dataset:
        return 0
    num_devices = count_usable_gpus() if device.startswith("cuda") else 1
    return max(0, min(MAX_DEFAULT_WORKERS, count_usable_cpus() // max(1, num_devices) - 1))


class _QuietDataLoader(DataLoader[Any]):
    def check_worker_number_rationality(self) -> None:
        """Do not warn about more workers than cores, which suits datasets that wait for I/O."""


class _RequestSampler:
    """A sampler whose requests can be replaced while the `DataLoader` keeps its workers."""

    def __init__(self) -> None:
        self.requests: Iterable[BatchRequest] = ()

    def __iter__(self) -> Iterator[BatchRequest]:
        yield from self.requests


class _RequestedBatches(Dataset[Any]):
    """A dataset that maps each `BatchRequest` to a batch."""

    def __init__(self, task: TrainingTask, split: Split) -> None:
        self._task = task
        self._split = split
        self.contexts: contextlib.ExitStack | None = None

    def __getitem__(self, request: BatchRequest) -> Batch | MlscaleError:
        try:
            return self._task.get_batch(request.indices, request.seed, self._split)
        except MlscaleError as error:
            return error  # `DataLoader` would replace its message with a traceback

    def __reduce__(self) -> tuple[Any, ...]:
        """Make a spawned worker load the task itself, since the user's code may not pickle."""
        if self._task.reload is None:
            return _RequestedBatches, (self._task, self._split)
        return _reload_batches, (self._task.reload, self._split)


def _reload_batches(reload: Callable[[], TrainingTask], split: Split) -> _RequestedBatches:
    contexts = contextlib.ExitStack()
    contexts.enter_context(user_code_scope())
    batches = _RequestedBatches(reload(), split)
    batches.contexts = contexts  # The task's file runs as in the parent for as long as it is used.
    return batches


def _identity(value: Any) -> Any:
    return value


def _initialize_worker(worker_id: int) -> None:
    """Leave interrupt signals to the training process, and exit as soon as that process does."""
    ignore_signals((signal.SIGINT, *NOTIFICATION_SIGNALS))
    if sys.platform == "linux":
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        threading.Thread(target=_exit_when_parent_terminates_worker, daemon=True).start()
    if hasattr(os, "setsid"):
        os.setsid()
    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()


def _exit_when_parent_terminates_worker() -> None:
    """Obey only the SIGTERM of `DataLoader`. A scheduler sends one to every process of a job."""
    if sys.platform == "linux":
        while signal.sigwaitinfo({signal.SIGTERM}).si_pid != os.getppid():
            pass
        os._exit(0)


def _exit_with_parent(parent_pid: int) -> None:
    parent = multiprocessing.parent_process()
    if sys.platform == "win32" and parent is not None:  # There, the parent's ID never changes.
        parent.join()
    else:
        while os.getppid() == parent_pid:
            time.sleep(PARENT_POLL_INTERVAL_S)
    os._exit(0)
