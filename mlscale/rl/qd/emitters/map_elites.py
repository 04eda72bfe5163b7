"""MAP-Elites emitter with Iso+LineDD variation of two randomly chosen elites."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from mlscale.rl.qd.emitters.base import Emitter

if TYPE_CHECKING:
    from torch import Generator, Tensor

    from mlscale.rl.qd.archive import Archive
    from mlscale.rl.qd.space import GenomeSpace


class IsoLineEmitter(Emitter):
    """Iso+LineDD emitter: mutate an elite with isotropic noise and a step toward another elite.

    Args:
        space: The genome space.
        iso_sigma: Standard deviation of the per-gene noise, as a fraction of the gene range.
        line_sigma: Standard deviation of the step, as a fraction of the distance between parents.

    Source: Vassiliades and Mouret 2018, "Discovering the Elite Hypervolume by Leveraging
    Interspecies Correlation".
    """

    def __init__(self, space: GenomeSpace, iso_sigma: float, line_sigma: float) -> None:
        self._space = space
        self._iso_sigma = iso_sigma * space.scale
        self._line_sigma = line_sigma

    def ask(self, archive: Archive, num: int, generator: Generator) -> Tensor:
        """Sample (num, D) offspring from random pairs of elites."""
        device = generator.device
        space = self._space
        first_B, second_B = archive.sample_cells(2 * num, generator).view(2, num)
        parents_BD = archive.get_genomes(first_B)
        lines_BD = archive.get_genomes(second_B).sub_(parents_BD)
        along_B1 = torch.randn(num, 1, generator=generator, device=device).mul_(self._line_sigma)
        parents_BD.addcmul_(lines_BD, along_B1)
        del lines_BD
        noise_BD = torch.randn(space.num_genes, num, generator=generator, device=device).T
        return space.clamp_(parents_BD.add_(space.from_isotropic(noise_BD), alpha=self._iso_sigma))
