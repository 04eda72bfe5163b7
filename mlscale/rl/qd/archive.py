"""Quality-diversity archive that stores the best solution (elite) found for each cell."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.qd.cells import CellPartition

EMPTY_FITNESS = float("-inf")


class Elites(NamedTuple):
    """The F elites of an archive, ordered by cell index."""

    cells_F: Tensor
    genomes_FD: Tensor
    fitness_F: Tensor
    descriptors_FK: Tensor


class Archive:
    """MAP-Elites archive with at most one elite per cell, stored in float32 on one device.

    Attributes:
        cells: Partition of the descriptor space.
        fitness_C: (C,) fitness of each cell's elite, or -inf if the cell is empty.
    """

    def __init__(
        self, cells: CellPartition, num_genes: int, num_descriptors: int, device: str = "cpu"
    ) -> None:
        import torch

        self.cells = cells
        self.fitness_C = torch.full((cells.num_cells,), EMPTY_FITNESS, device=device)
        # Gene-major layout, so that operations over all solutions run on long contiguous rows.
        self.genomes_CD = torch.zeros(num_genes, cells.num_cells, device=device).T
        self.descriptors_CK = torch.zeros(cells.num_cells, num_descriptors, device=device)
        self.filled_F = torch.zeros(0, dtype=torch.long, device=device)
        """Indices of the occupied cells."""

    def add(
        self,
        genomes_BD: Tensor,
        fitness_B: Tensor,
        descriptors_BK: Tensor,
        *,
        is_finite: bool = False,
    ) -> Tensor:
        """Insert each solution into its cell if it has higher fitness than the cell's elite.

        Ties go to the earliest solution in the batch, so the result matches sequential insertion on
        every device. Solutions with a non-finite fitness or descriptor are skipped; pass
        `is_finite=True` to skip that check.

        Returns:
            (B,) previous fitness of each solution's cell, or -inf if the cell was empty.
        """
        if not is_finite and not bool((descriptors_BK.sum() + fitness_B.sum()).isfinite()):
            is_finite_B = fitness_B.isfinite() & descriptors_BK.isfinite().all(dim=1)
            fitness_B = fitness_B.where(is_finite_B, EMPTY_FITNESS)
            descriptors_BK = descriptors_BK.where(is_finite_B[:, None], 0.0)
        cell_B = self.cells.index(descriptors_BK)
        previous_B = self.fitness_C.index_select(0, cell_B)
        better_b = (fitness_B > previous_B).nonzero()[:, 0]
        if len(better_b):
            self._replace(genomes_BD, fitness_B, descriptors_BK, cell_B, better_b)
        return previous_B

    def _replace(
        self,
        genomes_BD: Tensor,
        fitness_B: Tensor,
        descriptors_BK: Tensor,
        cell_B: Tensor,
        better_b: Tensor,
    ) -> None:
        """Replace each cell's elite with the best of the improving solutions `better_b`."""
        cell_b, fitness_b = cell_B[better_b], fitness_B[better_b]
        # If several solutions map to one cell, the best wins, and ties go to the earliest.
        best_C = self.fitness_C.scatter_reduce(0, cell_b, fitness_b, "amax")
        best_b = better_b[fitness_b == best_C[cell_b]]
        cell_b = cell_B[best_b]
        first_C = best_b.new_full((self.cells.num_cells,), len(cell_B))
        first_C.scatter_reduce_(0, cell_b, best_b, "amin")
        best_b = best_b[first_C[cell_b] == best_b]
        cell_b = cell_B[best_b]
        is_new = bool((self.fitness_C[cell_b] == EMPTY_FITNESS).any())
        self.fitness_C[cell_b] = fitness_B[best_b]
        self.genomes_CD[cell_b] = genomes_BD[best_b]
        self.descriptors_CK[cell_b] = descriptors_BK[best_b]
        if is_new:
            self.filled_F = (self.fitness_C > EMPTY_FITNESS).nonzero()[:, 0]

    @property
    def coverage(self) -> float:
        """Fraction of cells that contain an elite."""
        return len(self.filled_F) / self.cells.num_cells

    @property
    def max_fitness(self) -> float | None:
        """Highest fitness in the archive, or None if the archive is empty."""
        return float(self.fitness_C.max()) if len(self.filled_F) else None

    def qd_score(self, offset: float) -> float:
        """Compute the QD-score: the sum of `fitness - offset` over all elites."""
        fitness_F = self.fitness_C[self.filled_F].cpu()  # MPS has no float64.
        return float((fitness_F.double() - offset).sum())

    def elites(self) -> Elites:
        """Return the cell indices, genomes, fitness and descriptors of all elites."""
        cells_F = self.filled_F
        return Elites(
            cells_F, self.genomes_CD[cells_F], self.fitness_C[cells_F], self.descriptors_CK[cells_F]
        )

    def state_dict(self) -> dict[str, Tensor]:
        """Return the elites and the cell partition as checkpoint tensors."""
        return {**self.elites()._asdict(), **self.cells.state_dict()}

    def load_state_dict(self, tensors: dict[str, Tensor]) -> None:
        """Restore an empty archive from the output of `state_dict`."""
        self.cells.load_state_dict(tensors)
        device = self.fitness_C.device
        cells_F, genomes_FD, fitness_F, descriptors_FK = (
            tensors[name].to(device) for name in Elites._fields
        )
        self.fitness_C[cells_F] = fitness_F
        self.genomes_CD[cells_F] = genomes_FD
        self.descriptors_CK[cells_F] = descriptors_FK
        self.filled_F = cells_F
