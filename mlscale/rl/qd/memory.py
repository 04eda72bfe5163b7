"""Lower bound of the memory that a search takes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.allocations import FLOAT32_BYTES, Allocation
from mlscale.rl.qd.cells import CVT_PREFIX, CVT_SAMPLES_PER_CELL, count_cells
from mlscale.rl.qd.emitters.cma_me import MAX_CMA_GENES, OFFSPRING_PER_STRATEGY
from mlscale.rl.qd.tasks.custom import CustomTask

if TYPE_CHECKING:
    from mlscale.rl.qd.run_config import RunConfig
    from mlscale.rl.qd.tasks.base import QdTask

SCRATCH_BYTES = 12
"""Scratch memory per cell or solution, in addition to its genes, fitness and descriptors."""
NUM_BATCH_COPIES = {"map-elites": 3, "cma-me": 3, "random": 1}
"""Batch-sized tensors that are alive at once, such as parents, noise and offspring."""
NUM_COVARIANCE_COPIES = 4
"""Matrices that a CMA-ME update holds per strategy: covariance, eigenvectors and two updates."""


def estimate_search(config: RunConfig, task: QdTask, device: str) -> list[Allocation]:
    """Estimate the memory of the archive and one batch."""
    num_genes = config.genes if isinstance(task, CustomTask) and config.genes else task.num_genes
    num_floats, num_cells = num_genes + len(task.descriptors) + 1, count_cells(config.cells)
    cell_bytes = FLOAT32_BYTES * num_floats + SCRATCH_BYTES
    solution_bytes = NUM_BATCH_COPIES[config.search] * FLOAT32_BYTES * num_floats + SCRATCH_BYTES
    if config.search == "cma-me" and num_genes <= MAX_CMA_GENES:
        strategy_bytes = NUM_COVARIANCE_COPIES * FLOAT32_BYTES * num_genes**2
        solution_bytes += strategy_bytes // OFFSPRING_PER_STRATEGY
    archive_bytes = num_cells * cell_bytes
    if config.cells.startswith(CVT_PREFIX) and not device.startswith("cuda"):
        # k-means runs first, with float64 coordinates, a distance and an index for each sample.
        sample_bytes = 8 * (len(task.descriptors) + 2)
        archive_bytes = max(archive_bytes, num_cells * CVT_SAMPLES_PER_CELL * sample_bytes)
    return [
        Allocation(
            f"the archive of {num_cells:,} cells", archive_bytes, ("cells", "genes"), device
        ),
        Allocation("a batch", config.batch * solution_bytes, ("batch", "batches", "genes"), device),
    ]
