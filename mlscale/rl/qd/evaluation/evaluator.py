"""Evaluation of a batch of solutions, in the main process or on a pool of workers.

This module is imported before torch, so that the workers' imports overlap the main process's.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.inputs.recorder import get_active_recorder
from mlscale.core.resources.allocations import (
    FLOAT32_BYTES,
    THREADS_PER_TORCH_THREAD,
    Allocation,
    in_workers,
)
from mlscale.core.resources.devices import set_torch_threads
from mlscale.core.resources.limits import get_default_num_workers
from mlscale.core.resources.size_checks import check_sizes, override
from mlscale.core.system.interrupts import is_stopping
from mlscale.core.user_code.loading import isolate_user_output
from mlscale.rl.qd.dtypes import move_to_device
from mlscale.rl.qd.evaluation.chunks import ChunkEvaluator, needs_tensors, split_batch
from mlscale.rl.qd.evaluation.worker import WorkerPool, WorkerReply
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.base import QdTask, TaskEvaluation
from mlscale.rl.qd.tasks.config import BUILTIN_TASKS, is_gym_task
from mlscale.rl.qd.tasks.custom import CustomTask
from mlscale.rl.qd.tasks.outputs import FloatArray
from mlscale.rl.qd.tasks.user_task import UserTask, isolate_user_code

if TYPE_CHECKING:
    from torch import Tensor


POLL_INTERVAL_S = 0.1
MIN_SLOW_BATCH_S = 1.0
"""A batch that has run for this long reports its progress, and is abandoned on an interrupt."""


class Evaluator:
    """Evaluates batches with results that do not depend on the workers. See `open_evaluator`."""

    def __init__(
        self,
        config: RunConfig,
        task: QdTask,
        device: str,
        pool: WorkerPool | None,
        on_progress: Callable[[int], None] | None,
        on_note: Callable[[str], None],
        cleanup: contextlib.ExitStack,
    ) -> None:
        self._config = config
        self._task = task
        self._device = device
        self._pool = pool
        self._on_progress = on_progress
        self._on_note = on_note
        self._cleanup = cleanup
        self._chunks = ChunkEvaluator(task, config, device)
        self._idle_workers: list[int] = []
        self._batch_start_s = 0.0
        # True until a custom function has evaluated one of the default chunks.
        self._may_need_whole_batch = isinstance(task, CustomTask) and config.eval_chunk_size is None

    def evaluate(self, genomes_BD: Tensor, first_index: int) -> TaskEvaluation:
        """Evaluate a batch that follows `first_index` earlier solutions.

        After an exception, the evaluator can only be closed.

        Raises:
            UserError: The task's code raised, or returned an invalid value.
            WorkFailed: A worker died.
            KeyboardInterrupt: A deferred interrupt arrived during a slow batch.
        """
        if self._pool is None and not isinstance(self._task, UserTask):
            return self._task.evaluate(genomes_BD)
        self._batch_start_s = time.monotonic()
        num_workers = self._pool.num_workers if self._pool else 0
        chunks = split_batch(len(genomes_BD), self._config, self._task, self._device, num_workers)
        try:
            if self._pool is None:
                return self._evaluate_here(genomes_BD, chunks, first_index)
            host_BD = genomes_BD.cpu().numpy()
            outputs = self._evaluate_on_workers(self._pool, host_BD, chunks, first_index)
            return _concatenate(outputs, self._device)
        except UserError as error:
            if not self._may_need_whole_batch or len(chunks) == 1 or is_stopping():
                raise
            if self._pool is not None:
                self._on_note(
                    f"workers call the function on {chunks[0].stop:,} of the batch's "
                    f"{len(genomes_BD):,} solutions at a time; --eval-chunk-size sets this number"
                )
                raise
            chunk_error = error
        return self._switch_to_whole_batches(genomes_BD, chunks[0], first_index, chunk_error)

    def close(self) -> None:
        """Stop the workers, and release the task's resources."""
        self._cleanup.close()

    def __enter__(self) -> Self:
        """Return the evaluator."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the evaluator."""
        self.close()

    def _evaluate_here(
        self, genomes_BD: Tensor, chunks: list[slice], first_index: int
    ) -> TaskEvaluation:
        import torch

        uses_tensors = needs_tensors(self._task)
        inputs_BD: Any = genomes_BD if uses_tensors else genomes_BD.cpu().numpy()
        evaluate = self._chunks.evaluate_tensor if uses_tensors else self._chunks.evaluate_array
        outputs: list[Any] = []
        set_torch_threads(self._config.eval_threads)
        try:
            for rows in chunks:
                self._check_in(first_index + rows.start)
                outputs.append(evaluate(inputs_BD[rows], first_index + rows.start))
                self._may_need_whole_batch = False
        finally:
            set_torch_threads()  # The search's rounding must not depend on the task's threads.
        if not uses_tensors:
            return _concatenate(outputs, self._device)
        return TaskEvaluation(*(torch.cat(parts) for parts in zip(*outputs, strict=True)))

    def _switch_to_whole_batches(
        self, genomes_BD: Tensor, failed_rows: slice, first_index: int, error: UserError
    ) -> TaskEvaluation:
        """Stop splitting batches if the function accepts the batch, but never its first chunk."""
        evaluation = self._evaluate_here(genomes_BD, [slice(0, len(genomes_BD))], first_index)
        try:
            self._evaluate_here(genomes_BD, [failed_rows], first_index)
        except UserError:
            self._config = override(self._config, eval_chunk_size=0)
            self._on_note(
                f"{self._task.name} fails on part of a batch, so it is called on whole batches "
                "(--eval-chunk-size 0)"
            )
            return evaluation
        raise error  # The failure had another cause.

    def _evaluate_on_workers(
        self, pool: WorkerPool, genomes_BD: FloatArray, chunks: list[slice], first_index: int
    ) -> list[tuple[FloatArray, FloatArray]]:
        """Give each idle worker the next chunk, so that slow chunks do not delay the others."""
        waiting = deque(chunks)
        num_done = 0
        running: dict[int, slice] = {}
        outputs: dict[int, tuple[FloatArray, FloatArray]] = {}
        while waiting or running:
            self._check_in(first_index + num_done)
            while waiting and self._idle_workers:
                worker = self._idle_workers.pop()
                rows = running[worker] = waiting.popleft()
                pool.submit(worker, genomes_BD[rows], first_index + rows.start)
            for worker, reply in pool.wait(POLL_INTERVAL_S):
                _check_reply(reply)
                self._idle_workers.append(worker)
                if reply.outputs is not None:
                    outputs[running.pop(worker).start] = reply.outputs
                    num_done += len(reply.outputs[0])
                    self._may_need_whole_batch = False
        return [outputs[rows.start] for rows in chunks]

    def _check_in(self, num_evaluated: int) -> None:
        """Report the progress of a slow batch, and abandon it if the run is being stopped."""
        if time.monotonic() - self._batch_start_s < MIN_SLOW_BATCH_S:
            return
        if is_stopping():
            raise KeyboardInterrupt
        if self._on_progress is not None:
            self._on_progress(num_evaluated)


def prepare_workers(config: RunConfig) -> None:
    """Start importing the local workers' libraries in the background. Call this before torch."""
    if config.eval_workers == 0 or config.engine != "local":
        return
    from mlscale.core.engine.process import prepare_fork_server

    modules = ["mlscale.rl.qd.evaluation.local", "mlscale.rl.qd.run_config"]
    if is_gym_task(config.task):
        modules.append("mlscale.rl.qd.tasks.gym")
    elif config.task in BUILTIN_TASKS or _may_import_torch(config.task.rpartition(":")[0]):
        modules.append("torch")
    prepare_fork_server(modules, config.eval_threads)


def open_evaluator(
    config: RunConfig,
    task: QdTask,
    device: str,
    *,
    on_progress: Callable[[int], None] | None = None,
    on_note: Callable[[str], None] = lambda _: None,
) -> Evaluator:
    """Create the evaluator that the config selects, and start its workers. The caller closes it.

    Args:
        config: The run's config.
        task: The task that `make_task` built from it. Workers build their own.
        device: The resolved device of the search.
        on_progress: Called during a slow batch with the run's number of evaluated solutions.
        on_note: Receives notes about the task and the workers.

    Raises:
        UserError: The workers do not fit in memory, or the Ray cluster is not usable.
    """
    with contextlib.ExitStack() as stack:
        pool = None
        if isinstance(task, UserTask):
            for note in task.notes:
                on_note(note)
        if config.uses_workers:
            pool = _start_pool(config, task, device, on_note)
            stack.callback(pool.close)
        elif isinstance(task, UserTask):
            check_sizes(config, lambda candidate: [_estimate_threads(candidate)])
            stack.enter_context(isolate_user_output())
            stack.enter_context(isolate_user_code(config.eval_threads))
            stack.callback(task.close)
            set_torch_threads()
        return Evaluator(config, task, device, pool, on_progress, on_note, stack.pop_all())


def _start_pool(
    config: RunConfig, task: QdTask, device: str, on_note: Callable[[str], None]
) -> WorkerPool:
    from mlscale.core.engine.ray_cluster import uses_existing_cluster
    from mlscale.rl.qd.evaluation.worker import WorkerSpec

    is_user_task = isinstance(task, UserTask)
    max_workers = len(split_batch(config.batch_size, config, task, device, config.batch_size))
    num_workers = min(config.eval_workers, max_workers)
    if config.engine == "local" or not uses_existing_cluster(None):
        num_workers = num_workers or min(get_default_num_workers(config.eval_threads), max_workers)
        check_sizes(config, lambda x: _estimate_workers(x, task, x.eval_workers or num_workers))
    if num_workers < config.eval_workers:
        remedy = "lower --eval-chunk-size" if is_user_task else "raise --batch-size"
        on_note(
            f"using {num_workers} of {config.eval_workers} workers, one per chunk of a batch; "
            f"{remedy} in a new run to use more"
        )
    spec = WorkerSpec(
        override(config, offset=task.offset),  # spares the workers from estimating it
        device if needs_tensors(task) else "cpu",
        imports_torch=isinstance(task, UserTask) and task.loads_with_torch_rng,
    )
    if config.engine == "ray":
        from mlscale.rl.qd.evaluation.ray import RayPool

        return RayPool(spec, num_workers or None, max_workers)
    from mlscale.rl.qd.evaluation.local import LocalPool

    prepare_workers(config)
    return LocalPool(spec, num_workers)


def _estimate_workers(config: RunConfig, task: QdTask, num_workers: int) -> list[Allocation]:
    """Estimate the memory and threads of the workers on this machine."""
    num_rows = split_batch(config.batch_size, config, task, "cpu", num_workers)[0].stop
    chunk_bytes = num_rows * (2 * FLOAT32_BYTES * task.num_genes + task.bytes_per_solution)
    allocations = [
        Allocation("the task", task.loaded_bytes if isinstance(task, UserTask) else 0),
        Allocation("a chunk of the batch", chunk_bytes, ("batch_size",)),
        _estimate_threads(config),
    ]
    return in_workers(allocations, num_workers, "eval_workers")


def _estimate_threads(config: RunConfig) -> Allocation:
    num_threads = THREADS_PER_TORCH_THREAD * (config.eval_threads - 1)
    return Allocation("the threads", 0, ("eval_threads",), num_threads=num_threads)


def _may_import_torch(location: str) -> bool:
    """Guess from its source whether a module needs torch. A wrong guess only slows the startup."""
    path = location if location.endswith(".py") else f"{location.replace('.', '/')}.py"
    try:
        return b"torch" in Path(path).read_bytes()
    except (OSError, ValueError):
        return True


def _check_reply(reply: WorkerReply) -> None:
    """Raise a worker's error, or record the files that it has read as inputs of the run."""
    if reply.failure is not None:
        reply.failure.error.worker_traceback = reply.failure.traceback
        raise reply.failure.error
    if reply.inputs is not None and (recorder := get_active_recorder()):
        recorder.merge(reply.inputs)


def _concatenate(outputs: Iterable[tuple[FloatArray, FloatArray]], device: str) -> TaskEvaluation:
    arrays = (np.concatenate(parts) for parts in zip(*outputs, strict=True))
    return TaskEvaluation(*(move_to_device(values, device) for values in arrays))
