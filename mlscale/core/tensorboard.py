"""Logging of a run's numeric records to TensorBoard."""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from torch.utils.tensorboard import SummaryWriter

TENSORBOARD_DIR = "tensorboard"
STEP_KEY = "step"


def check_tensorboard() -> None:
    """Check that TensorBoard is installed, before the run starts.

    Raises:
        UserError: The `tensorboard` extra is not installed.
    """
    if importlib.util.find_spec("tensorboard") is None:
        raise UserError(
            "--tensorboard requires the 'tensorboard' extra", "pip install 'mlscale[tensorboard]'"
        )


class TensorBoardListener:
    """A `RecordListener` that writes a run's records to its `tensorboard` directory.

    Each process starts a new event file with all records so far, and purges the earlier files'
    events. This is necessary because the run may have rolled back to a checkpoint, or may have
    continued without this listener.
    """

    def __init__(self, run_path: Path) -> None:
        self._folder = run_path / TENSORBOARD_DIR
        self._writer: SummaryWriter | None = None

    def logged(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Write the newest record to the event file."""
        if self._writer is None:
            self._writer = self._open(records[:-1])
        self._write(self._writer, records, len(records) - 1)
        self._writer.flush()  # Survive a crash, as metrics.jsonl does.

    def close(self) -> None:
        """Close the event file."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None

    def _open(self, earlier_records: Sequence[Mapping[str, Any]]) -> SummaryWriter:
        """Start an event file with the earlier records, superseding all previous files."""
        from torch.utils.tensorboard import SummaryWriter

        writer = SummaryWriter(str(self._folder), purge_step=0)
        for index in range(len(earlier_records)):
            self._write(writer, earlier_records, index)
        return writer

    @staticmethod
    def _write(writer: SummaryWriter, records: Sequence[Mapping[str, Any]], index: int) -> None:
        step = _get_step(records, index)
        for name, value in records[index].items():
            if name != STEP_KEY and isinstance(value, int | float):
                writer.add_scalar(name, float(value), step)


def _get_step(records: Sequence[Mapping[str, Any]], index: int) -> int:
    """Return a record's step, or its index if it has no step."""
    return int(records[index].get(STEP_KEY, index))
