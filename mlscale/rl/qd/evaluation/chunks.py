"""Splitting a batch into chunks, and evaluating a chunk identically in any process.

The result of third-party code can depend on the size of its input, through rounding, and on random
generators. Its chunks and their seeds therefore depend only on the run's settings, never on the
workers. The built-in tasks compute each solution independently, so their chunks follow the workers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.seeding import derive_seed
from mlscale.rl.qd.dtypes import move_to_device
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.base import QdTask, TaskEvaluation
from mlscale.rl.qd.tasks.outputs import FloatArray
from mlscale.rl.qd.tasks.user_task import UserTask, seed_generators

if TYPE_CHECKING:
    from torch import Tensor


NUM_CHUNKS = 16
NUM_SMALL_BATCH_CHUNKS = 8
MIN_LARGE_BATCH = 128
BUILTIN_CHUNK_ALIGNMENT = 16
"""SIMD kernels round a partial block of rows differently, so only the last chunk may have one."""


def split_batch(
    num: int, config: RunConfig, task: QdTask, device: str, num_workers: int
) -> list[slice]:
    """Return the rows of each chunk of a batch of `num` solutions, for 0 or more workers."""
    if not isinstance(task, UserTask):
        num_blocks = max(1, num // BUILTIN_CHUNK_ALIGNMENT)
        num_chunks = min(max(1, num_workers), num_blocks)
        starts = [
            BUILTIN_CHUNK_ALIGNMENT * (i * num_blocks // num_chunks) for i in range(num_chunks)
        ]
    elif config.eval_chunk_size is not None:
        starts = list(range(0, num, config.eval_chunk_size or num))
    elif not num_workers and device != "cpu" and task.uses_tensors:
        starts = [0]  # An accelerator is fast only on large batches.
    else:
        num_chunks = min(num, NUM_CHUNKS if num >= MIN_LARGE_BATCH else NUM_SMALL_BATCH_CHUNKS)
        starts = [i * num // num_chunks for i in range(num_chunks)]
    return [slice(start, stop) for start, stop in zip(starts, [*starts[1:], num], strict=True)]


def needs_tensors(task: QdTask) -> bool:
    """Return whether a task evaluates tensors on the search's device, rather than NumPy arrays."""
    return not isinstance(task, UserTask) or task.uses_tensors


class ChunkEvaluator:
    """Evaluates chunks in this process, seeding each by the index of its first solution in the run.

    Args:
        task: The task.
        config: The run's settings. Solutions beyond its budget are evaluated on new episodes.
        device: The device that tasks with tensor inputs run on.
    """

    def __init__(self, task: QdTask, config: RunConfig, device: str) -> None:
        self._task = task
        self._config = config
        self._device = device if needs_tensors(task) else "cpu"

    def evaluate_tensor(self, genomes_BD: Tensor, first_index: int) -> TaskEvaluation:
        """Evaluate a chunk on its device."""
        self._seed_chunk(first_index)
        return self._task.evaluate(genomes_BD)

    def evaluate_array(
        self, genomes_BD: FloatArray, first_index: int
    ) -> tuple[FloatArray, FloatArray]:
        """Evaluate a chunk in host memory, and return its fitness and descriptors there."""
        if isinstance(self._task, UserTask) and not self._task.uses_tensors:
            self._seed_chunk(first_index)
            return self._task.evaluate_array(genomes_BD)
        inputs_BD = move_to_device(genomes_BD.copy(), self._device)  # Ray's arrays are read-only.
        fitness_B, descriptors_BK = self.evaluate_tensor(inputs_BD, first_index)
        return fitness_B.cpu().numpy(), descriptors_BK.cpu().numpy()

    def _seed_chunk(self, first_index: int) -> None:
        if isinstance(self._task, UserTask):
            seed = derive_seed(self._config.seed, "evaluation", first_index, bits=63)
            seed_generators(seed, self._task.generators, self._device)
            self._task.select_episodes(seed if first_index >= self._config.evaluations else None)
