"""Up-front check that the archive and one batch fit in memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.devices import get_memory_bytes
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from mlscale.rl.qd.tasks.base import QdTask

BYTES_PER_GB = 1e9
FLOAT32_BYTES = 4
MEMORY_OVERHEAD_BYTES = 24
"""Scratch memory per cell or solution, in addition to its genes, fitness and descriptors."""
NUM_BATCH_COPIES = 5
"""Batch-sized tensors alive at once: parents, directions, noise, offspring and task scratch."""


def check_search_fits_memory(task: QdTask, num_cells: int, batch: int, device: str) -> None:
    """Check that the archive and one batch fit in the device's memory.

    Raises:
        UserError: They do not fit; the hint gives the largest cell count or batch size that does.
    """
    total_bytes = get_memory_bytes(device)
    if total_bytes is None:
        return
    num_floats = task.num_genes + len(task.descriptors) + 1
    cell_bytes = FLOAT32_BYTES * num_floats + MEMORY_OVERHEAD_BYTES
    solution_bytes = NUM_BATCH_COPIES * FLOAT32_BYTES * num_floats + MEMORY_OVERHEAD_BYTES
    archive_bytes, batch_bytes = num_cells * cell_bytes, batch * solution_bytes
    # If both are too large, reserve half of the memory for the batch.
    available_bytes = total_bytes - min(batch_bytes, total_bytes // 2)
    if archive_bytes > available_bytes:
        raise UserError(
            f"--cells: {num_cells:,} cells need {archive_bytes / BYTES_PER_GB:,.1f} GB, but the "
            f"device has {total_bytes / BYTES_PER_GB:,.1f} GB of memory",
            f"use at most {available_bytes // cell_bytes:,} cells",
        )
    if batch_bytes > total_bytes - archive_bytes:
        raise UserError(
            f"--batch-size {batch:,} needs {batch_bytes / BYTES_PER_GB:,.1f} GB, but only "
            f"{(total_bytes - archive_bytes) / BYTES_PER_GB:,.1f} GB of memory remain after "
            "allocating the archive",
            f"use at most --batch-size {(total_bytes - archive_bytes) // solution_bytes}",
        )
