"""Random search baseline, which ignores the archive."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.rl.qd.emitters.base import Emitter

if TYPE_CHECKING:
    from torch import Generator, Tensor

    from mlscale.rl.qd.archive import Archive
    from mlscale.rl.qd.tasks.base import QdTask


class RandomEmitter(Emitter):
    """Baseline emitter that samples every solution from the task's initial distribution."""

    def __init__(self, task: QdTask) -> None:
        self._task = task

    def ask(self, archive: Archive, num: int, generator: Generator) -> Tensor:
        """Sample (num, D) genomes independently of the archive."""
        del archive
        return self._task.sample(num, generator)
