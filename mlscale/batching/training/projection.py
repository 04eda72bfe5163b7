"""What the projected training times of `mlscale batch` rest on."""

from __future__ import annotations


def describe_projection(micro_batch_size: int) -> str:
    """Say that the times hold only for gradient accumulation with this micro-batch size."""
    return (
        f"Every batch ran as micro-batches of {micro_batch_size:,} (--micro-batch-size), and "
        "the projected times hold only for that size. Larger micro-batches can be much faster even "
        "on one worker, which was not measured. The times exclude communication."
    )
