"""The worker side of parallel evaluation, and the interface of the pools that run workers."""

from __future__ import annotations

import contextlib
import importlib
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from mlscale.core.engine.children import terminate_forked_children
from mlscale.core.engine.work import JobFailureMessage, limit_threads, make_failure_message
from mlscale.core.inputs.recorder import InputRecorder, WorkerInputReport, record_inputs
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.resources.devices import activate_device
from mlscale.core.user_code.modules import user_code_scope
from mlscale.rl.qd.evaluation.chunks import ChunkEvaluator
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.outputs import FloatArray
from mlscale.rl.qd.tasks.registry import make_task
from mlscale.rl.qd.tasks.user_task import UserTask, has_sampled_with_torch, isolate_user_code

CLOSE_TIMEOUT_S = 2.0
"""Time that an idle worker has to release its resources."""
LOST_WORKER_HINT = "check whether the task crashes or runs out of memory, e.g. without workers"


class WorkerSpec(NamedTuple):
    """Everything that a worker needs to load the task.

    Attributes:
        config: The run's config.
        device: The device to evaluate on.
        imports_torch: Whether to import torch first, so that its generator is seeded.
    """

    config: RunConfig
    device: str
    imports_torch: bool


@dataclass(frozen=True, slots=True)
class WorkerReply:
    """A worker's answer to a chunk, or its first message after it has loaded the task.

    Attributes:
        outputs: The chunk's fitness and descriptors.
        failure: The error, if the request failed or the worker died.
        inputs: Files that the task's code has read since the previous reply.
    """

    outputs: tuple[FloatArray, FloatArray] | None = None
    failure: JobFailureMessage | None = None
    inputs: WorkerInputReport | None = None


class WorkerPool(Protocol):
    """Persistent workers, each of which replies once when it has started and once per chunk."""

    num_workers: int

    def submit(self, worker: int, genomes_BD: FloatArray, first_index: int) -> None:
        """Send a chunk to a worker that has replied to all earlier requests."""

    def wait(self, timeout_s: float) -> list[tuple[int, WorkerReply]]:
        """Return the available replies with their workers, waiting for the first if necessary."""

    def close(self) -> None:
        """Stop all workers, without waiting for those that are busy."""


class EvaluationWorker:
    """Loads the task and evaluates chunks. Its methods return errors instead of raising them."""

    def __init__(self) -> None:
        self._cleanup = contextlib.ExitStack()
        self._inputs = InputRecorder()
        self._chunks: ChunkEvaluator

    def start(self, spec: WorkerSpec) -> WorkerReply:
        """Load the task."""
        return self._reply(lambda: self._load_task(*spec))

    def evaluate(self, genomes_BD: FloatArray, first_index: int) -> WorkerReply:
        """Evaluate the chunk that starts with solution `first_index` of the run."""
        return self._reply(lambda: self._evaluate_chunk(genomes_BD, first_index))

    def close(self) -> None:
        """Release the task's resources."""
        self._cleanup.close()

    def _load_task(self, config: RunConfig, device: str, imports_torch: bool) -> None:
        limit_threads(config.eval_threads)
        keep_freed_memory()
        activate_device(device)
        self._cleanup.enter_context(user_code_scope())
        self._cleanup.enter_context(terminate_forked_children())
        self._cleanup.enter_context(record_inputs(self._inputs))
        if imports_torch:
            importlib.import_module("torch")
        task = make_task(config)
        task.set_device(device)
        self._cleanup.enter_context(isolate_user_code(config.eval_threads))
        if isinstance(task, UserTask):
            self._cleanup.callback(task.close)
        self._chunks = ChunkEvaluator(task, config, device)

    def _evaluate_chunk(
        self, genomes_BD: FloatArray, first_index: int
    ) -> tuple[FloatArray, FloatArray]:
        had_torch = "torch" in sys.modules
        outputs = self._chunks.evaluate_array(genomes_BD, first_index)
        if not had_torch and has_sampled_with_torch():  # It was imported too late to be seeded.
            return self._chunks.evaluate_array(genomes_BD, first_index)
        return outputs

    def _reply(self, compute: Callable[[], tuple[FloatArray, FloatArray] | None]) -> WorkerReply:
        try:
            return WorkerReply(compute(), inputs=self._inputs.take_report())
        except BaseException as error:  # noqa: BLE001 - the main process reports every error
            return WorkerReply(failure=make_failure_message(error))
