"""Options of `local` and `diloco` for slow links. Standard library only: `--help` imports this."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal, get_args

from mlscale.core.errors import UserError

SyncDtype = Literal["float32", "bfloat16", "int8"]

OUTER_SYNC_ALGORITHMS = ("local", "diloco")
MAX_FRAGMENTS = 4
"""Number of fragments of the model that overlapped synchronization sends in turn."""


@dataclass(frozen=True, slots=True)
class SyncOptions:
    """How replicas synchronize. The defaults are a blocking all-reduce every few steps.

    Attributes:
        dtype: The dtype in which updates are sent.
        overlap: Whether fragments of the model are synchronized while training continues.
        round_seconds: The duration of a round, or None for a fixed number of steps.

    Raises:
        UserError: The dtype is unknown, or the duration is not positive.
    """

    dtype: SyncDtype = "float32"
    overlap: bool = False
    round_seconds: float | None = None

    def __post_init__(self) -> None:
        """Validate the values."""
        if self.dtype not in get_args(SyncDtype):
            raise UserError(
                f"invalid sync_dtype {self.dtype!r}", f"use {', '.join(get_args(SyncDtype))}"
            )
        if self.round_seconds is not None and not 0 < self.round_seconds < math.inf:
            raise UserError(f"round_seconds must be positive, got {self.round_seconds}")

    @property
    def is_default(self) -> bool:
        """Whether no option is set."""
        return self == SyncOptions()

    def count_fragments(self, inner_steps: int) -> int:
        """Return the number of fragments. Each exchange of a fragment needs two steps."""
        if not self.overlap:
            return 1
        return MAX_FRAGMENTS if self.round_seconds else max(1, min(MAX_FRAGMENTS, inner_steps // 2))
