"""MAP-Elites emitter with Iso+LineDD variation of two randomly chosen elites."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.rl.qd.emitters.base import Emitter

if TYPE_CHECKING:
    from torch import Generator, Tensor

    from mlscale.rl.qd.archive import Archive
    from mlscale.rl.qd.tasks.base import QdTask


class IsoLineEmitter(Emitter):
    """Iso+LineDD emitter: mutate an elite with isotropic noise and a step toward another elite.

    Args:
        task: Provides the gene bounds.
        iso_sigma: Standard deviation of the per-gene noise, as a fraction of the gene range.
        line_sigma: Standard deviation of the step, as a fraction of the distance between parents.

    Source: Vassiliades and Mouret 2018, "Discovering the Elite Hypervolume by Leveraging
    Interspecies Correlation".
    """

    def __init__(self, task: QdTask, iso_sigma: float, line_sigma: float) -> None:
        self._bounds = task.gene_bounds
        self._iso_sigma, self._line_sigma = iso_sigma * task.gene_range, line_sigma

    def ask(self, archive: Archive, num: int, generator: Generator) -> Tensor:
        """Sample (num, D) offspring from random pairs of elites."""
        import torch

        device = generator.device
        filled_F, genomes_DC = archive.filled_F, archive.genomes_CD.T
        sampled_2B = torch.randint(len(filled_F), (2, num), generator=generator, device=device)
        first_B, second_B = filled_F.index_select(0, sampled_2B.view(-1)).view(2, num)
        parents_DB = genomes_DC.index_select(1, first_B)
        lines_DB = genomes_DC.index_select(1, second_B).sub_(parents_DB)
        along_B = torch.randn(num, generator=generator, device=device).mul_(self._line_sigma)
        noise_DB = torch.randn(parents_DB.shape, generator=generator, device=device)
        children_DB = parents_DB.addcmul_(lines_DB, along_B).add_(noise_DB, alpha=self._iso_sigma)
        return (children_DB.clamp_(*self._bounds) if self._bounds else children_DB).T
