"""Values of many steps that are read from the device in groups."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

MAX_PENDING_VALUES = 50


class DeferredValues:
    """Collects small tensors of one shape, such as losses, without synchronizing for each.

    On the CPU, they are read at once. A small tensor that outlives its step fragments the heap, so
    a list of them makes the process grow by about one activation per step.

    Args:
        max_pending: The number of unread tensors at which all are read; None to read on request.
    """

    def __init__(self, max_pending: int | None = MAX_PENDING_VALUES) -> None:
        self._max_pending = max_pending
        self._pending: list[Tensor] = []
        self._values: list[Any] = []

    def __len__(self) -> int:
        return len(self._values) + len(self._pending)

    def append(self, value: Tensor) -> None:
        """Add a tensor."""
        self._pending.append(value)
        if value.device.type == "cpu" or len(self._pending) == self._max_pending:
            self.tolist()

    def tolist(self) -> list[Any]:
        """Return all values as numbers or nested lists, which synchronizes with the device."""
        if self._pending:
            self._values += torch.stack(self._pending).tolist()
            self._pending = []
        return self._values

    def pop_all(self, *, wait: bool) -> list[Any]:
        """Remove and return the values in order: all with `wait`, or else those already read."""
        values, self._values = (self.tolist() if wait else self._values), []
        return values
