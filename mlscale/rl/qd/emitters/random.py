"""Random search baseline, which ignores the archive."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.rl.qd.emitters.base import Emitter

if TYPE_CHECKING:
    from torch import Generator, Tensor

    from mlscale.rl.qd.archive import Archive
    from mlscale.rl.qd.tasks.base import BaseProblem


class RandomEmitter(Emitter):
    """Baseline emitter that samples every solution from the problem's initial distribution."""

    def __init__(self, problem: BaseProblem) -> None:
        self._problem = problem

    def ask(self, archive: Archive, num: int, generator: Generator) -> Tensor:
        """Sample (num, D) genomes independently of the archive."""
        del archive
        return self._problem.sample(num, generator)
