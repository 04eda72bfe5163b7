"""Quality-diversity archive that stores the best solution (elite) found for each cell."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
from torch import Generator, Tensor

from mlscale.rl.qd.cells import CellPartition
from mlscale.rl.qd.dtypes import move_to_device

EMPTY_FITNESS = float("-inf")
MAX_GENE_MAJOR_GENES = 16


class Elites(NamedTuple):
    """The F elites of an archive, ordered by cell index."""

    cells_F: Tensor
    genomes_FD: Tensor
    fitness_F: Tensor
    descriptors_FK: Tensor


class Archive:
    """MAP-Elites archive with at most one elite per cell, stored on one device.

    Values have torch's default dtype. Fitness and descriptors are promoted when float64 is added.

    Attributes:
        cells: Partition of the descriptor space.
        fitness_C: (C,) fitness of each cell's elite, or -inf if the cell is empty.
        filled_F: (F,) indices of the occupied cells, in ascending order.
    """

    def __init__(
        self, cells: CellPartition, num_genes: int, num_descriptors: int, device: str = "cpu"
    ) -> None:
        self.cells = cells
        num_cells = cells.num_cells
        self.fitness_C = torch.full((num_cells,), EMPTY_FITNESS, device=device)
        # Short genomes are gene-major, so that operations on a batch run on long contiguous rows.
        is_gene_major = num_genes <= MAX_GENE_MAJOR_GENES
        self.genomes_CD = (
            self.fitness_C.new_empty(num_genes, num_cells).T
            if is_gene_major
            else self.fitness_C.new_empty(num_cells, num_genes)
        )
        self.descriptors_CK = self.fitness_C.new_zeros(num_cells, num_descriptors)
        self.filled_F = torch.zeros(0, dtype=torch.long, device=device)
        self._winner_C = torch.zeros(num_cells, dtype=torch.long, device=device)

    def add(
        self, genomes_BD: Tensor, fitness_B: Tensor, descriptors_BK: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Insert each solution into its cell if it has higher fitness than the cell's elite.

        Ties go to the earliest solution in the batch, so the result matches sequential insertion on
        every device. All values must be finite, except that a fitness of -inf skips a solution.

        Returns:
            The (B,) cell of each solution, and that cell's (B,) previous fitness, or -inf if empty.
        """
        if fitness_B.dtype != self.fitness_C.dtype:
            self.fitness_C = self.fitness_C.double()
            fitness_B = fitness_B.double()
        if descriptors_BK.dtype != self.descriptors_CK.dtype:
            self.descriptors_CK = self.descriptors_CK.double()
        cell_B = self.cells.index(descriptors_BK)
        previous_B = self.fitness_C.index_select(0, cell_B)
        insert = self._insert_with_numpy if cell_B.device.type == "cpu" else self._insert_with_torch
        if insert(genomes_BD, fitness_B, descriptors_BK, cell_B, previous_B):
            self.filled_F = self._find_filled_cells()
        return cell_B, previous_B

    def _find_filled_cells(self) -> Tensor:
        if self.fitness_C.device.type == "cpu":  # NumPy is several times faster here.
            return torch.from_numpy((self.fitness_C.numpy() > EMPTY_FITNESS).nonzero()[0])
        return (self.fitness_C > EMPTY_FITNESS).nonzero()[:, 0]

    def _insert_with_torch(
        self,
        genomes_BD: Tensor,
        fitness_B: Tensor,
        descriptors_BK: Tensor,
        cell_B: Tensor,
        previous_B: Tensor,
    ) -> bool:
        """Store the best improving solution of each cell; return whether a cell was empty.

        The suffix b marks the rows of the batch that are still candidates:

        1. Keep the rows that improve on their cell's elite.
        2. Raise each cell's fitness to the maximum of its rows.
        3. Of the rows that reach this maximum, keep the first: the cell's winner.
        4. Store the winners. Their cells are distinct, so the order of the writes does not matter.
        """
        rows_b = (fitness_B > previous_B).nonzero()[:, 0]
        if not len(rows_b):
            return False
        cell_b = cell_B[rows_b]
        fitness_b = fitness_B[rows_b]
        self.fitness_C.scatter_reduce_(0, cell_b, fitness_b, "amax")
        # A row below the maximum gets an index past the batch, which is never the smallest.
        best_rows_b = rows_b.masked_fill(fitness_b < self.fitness_C[cell_b], len(cell_B))
        self._winner_C.scatter_reduce_(0, cell_b, best_rows_b, "amin", include_self=False)
        rows_b = rows_b[self._winner_C[cell_b] == rows_b]
        cell_b = cell_B[rows_b]
        self.genomes_CD[cell_b] = genomes_BD[rows_b]
        self.descriptors_CK[cell_b] = descriptors_BK[rows_b].to(self.descriptors_CK.dtype)
        return bool(previous_B[rows_b].min() == EMPTY_FITNESS)

    def _insert_with_numpy(self, *tensors: Tensor) -> bool:
        """Do the same on views of CPU tensors, since NumPy has less overhead per operation."""
        genomes_BD, fitness_B, descriptors_BK, cell_B, previous_B = (x.numpy() for x in tensors)
        rows_b = (fitness_B > previous_B).nonzero()[0]
        if not len(rows_b):
            return False
        fitness_C = self.fitness_C.numpy()
        winner_C = self._winner_C.numpy()
        cell_b = cell_B[rows_b]
        fitness_b = fitness_B[rows_b]
        np.maximum.at(fitness_C, cell_b, fitness_b)
        rows_b = rows_b[fitness_b == fitness_C[cell_b]]
        cell_b = cell_B[rows_b]
        winner_C[cell_b] = len(cell_B)  # discards the winners of earlier batches
        np.minimum.at(winner_C, cell_b, rows_b)
        rows_b = rows_b[winner_C[cell_b] == rows_b]
        cell_b = cell_B[rows_b]
        self.genomes_CD.numpy()[cell_b] = genomes_BD[rows_b]
        self.descriptors_CK.numpy()[cell_b] = descriptors_BK[rows_b]
        return bool(previous_B[rows_b].min() == EMPTY_FITNESS)

    def sample_cells(self, num: int, generator: Generator) -> Tensor:
        """Sample (num,) occupied cells uniformly, with replacement."""
        size = len(self.filled_F)
        device = self.filled_F.device
        return self.filled_F.index_select(
            0, torch.randint(size, (num,), generator=generator, device=device)
        )

    def get_genomes(self, cell_B: Tensor) -> Tensor:
        """Return a copy (B, D) of the genomes in occupied cells, in the archive's memory layout."""
        if self.genomes_CD.is_contiguous():
            return self.genomes_CD.index_select(0, cell_B)
        return self.genomes_CD.T.index_select(1, cell_B).T

    def sample_genomes(self, num: int, generator: Generator) -> Tensor:
        """Sample the genomes (num, D) of random elites."""
        return self.get_genomes(self.sample_cells(num, generator))

    @property
    def coverage(self) -> float:
        """Fraction of cells that contain an elite."""
        return len(self.filled_F) / self.cells.num_cells

    @property
    def max_fitness(self) -> float | None:
        """Highest fitness in the archive, or None if the archive is empty."""
        return float(self.fitness_C.max()) if len(self.filled_F) else None

    def qd_score(self, offset: float, *, clamp: bool = False) -> float:
        """Sum `fitness - offset` over all elites. With `clamp`, a negative term counts as zero."""
        terms_F = self._subtract_offset(offset)
        return float((terms_F.clamp(min=0) if clamp else terms_F).sum())

    def count_below(self, offset: float) -> int:
        """Return the number of elites whose fitness is below an offset."""
        return int((self._subtract_offset(offset) < 0).sum())

    def _subtract_offset(self, offset: float) -> Tensor:
        fitness_F = self.fitness_C.index_select(0, self.filled_F).cpu()  # MPS has no float64.
        return fitness_F.double() - offset

    def elites(self) -> Elites:
        """Return the cell indices, genomes, fitness and descriptors of all elites."""
        cells_F = self.filled_F
        values = (self.genomes_CD, self.fitness_C, self.descriptors_CK)
        return Elites(cells_F, *(tensor.index_select(0, cells_F) for tensor in values))

    def state_dict(self) -> dict[str, Tensor]:
        """Return a copy of the elites, and the cell partition, as checkpoint tensors."""
        elites = self.elites()._replace(cells_F=self.filled_F.clone())
        return {**elites._asdict(), **self.cells.state_dict()}

    def load_state_dict(self, tensors: dict[str, Tensor]) -> None:
        """Replace the archive's content with the output of `state_dict`."""
        self.cells.load_state_dict(tensors)
        device = self.fitness_C.device
        num_cells = self.cells.num_cells
        genomes_FD, fitness_F, descriptors_FK = (
            move_to_device(tensors[name], device) for name in Elites._fields[1:]
        )
        self.filled_F = cells_F = tensors["cells_F"].to(device, copy=True)
        self.fitness_C = fitness_F.new_full((num_cells,), EMPTY_FITNESS)
        self.descriptors_CK = descriptors_FK.new_zeros(num_cells, descriptors_FK.shape[1])
        self.fitness_C[cells_F] = fitness_F
        self.genomes_CD[cells_F] = genomes_FD.to(self.genomes_CD.dtype)
        self.descriptors_CK[cells_F] = descriptors_FK
