"""Quality-diversity archive that stores the best solution (elite) found for each cell."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from mlscale.rl.qd.tasks.outputs import move_to_device

if TYPE_CHECKING:
    import torch
    from torch import Generator, Tensor

    from mlscale.rl.qd.cells import CellPartition

EMPTY_FITNESS = float("-inf")
MAX_GENE_MAJOR_GENES = 16


class Elites(NamedTuple):
    """The F elites of an archive, ordered by cell index."""

    cells_F: Tensor
    genomes_FD: Tensor
    fitness_F: Tensor
    descriptors_FK: Tensor


def get_widest_float_dtype(device: torch.device) -> torch.dtype:
    """Return float64, or float32 on MPS, which has no float64."""
    import torch

    return torch.float32 if device.type == "mps" else torch.float64


class Archive:
    """MAP-Elites archive with at most one elite per cell, stored on one device.

    Genomes are float32. Fitness and descriptors are float32 until float64 values are added.

    Attributes:
        cells: Partition of the descriptor space.
        fitness_C: (C,) fitness of each cell's elite, or -inf if the cell is empty.
        filled_F: (F,) indices of the occupied cells, in ascending order.
    """

    def __init__(
        self, cells: CellPartition, num_genes: int, num_descriptors: int, device: str = "cpu"
    ) -> None:
        import torch

        self.cells, num_cells = cells, cells.num_cells
        self.fitness_C = torch.full((num_cells,), EMPTY_FITNESS, dtype=torch.float32, device=device)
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
            self.fitness_C, fitness_B = _promote(self.fitness_C, fitness_B)
        cell_B = self.cells.index(descriptors_BK)
        previous_B = self.fitness_C.index_select(0, cell_B)
        better_b = (fitness_B > previous_B).nonzero()[:, 0]
        if len(better_b):
            rows_b, cell_b = self._update_fitness(fitness_B, cell_B, better_b)
            descriptors_bK = descriptors_BK.index_select(0, rows_b)
            if descriptors_bK.dtype != self.descriptors_CK.dtype:
                self.descriptors_CK, descriptors_bK = _promote(self.descriptors_CK, descriptors_bK)
            self.descriptors_CK.index_copy_(0, cell_b, descriptors_bK)
            self.genomes_CD.index_put_((cell_b,), _select_rows(genomes_BD, rows_b))
            if float(previous_B.index_select(0, rows_b).min()) == EMPTY_FITNESS:
                self.filled_F = (self.fitness_C > EMPTY_FITNESS).nonzero()[:, 0]
        return cell_B, previous_B

    def _update_fitness(
        self, fitness_B: Tensor, cell_B: Tensor, better_b: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Store the best fitness per cell of the rows `better_b`; return the winners and cells."""
        cell_b, fitness_b = cell_B.index_select(0, better_b), fitness_B.index_select(0, better_b)
        self.fitness_C.scatter_reduce_(0, cell_b, fitness_b, "amax")
        is_beaten_b = fitness_b < self.fitness_C.index_select(0, cell_b)
        rows_b = better_b.masked_fill(is_beaten_b, len(cell_B))
        self._winner_C.scatter_reduce_(0, cell_b, rows_b, "amin", include_self=False)
        is_winner_b = self._winner_C.index_select(0, cell_b) == better_b
        winners = is_winner_b.nonzero()[:, 0]
        return better_b.index_select(0, winners), cell_b.index_select(0, winners)

    def sample_cells(self, num: int, generator: Generator) -> Tensor:
        """Sample (num,) occupied cells uniformly, with replacement."""
        import torch

        size, device = len(self.filled_F), self.filled_F.device
        return self.filled_F.index_select(
            0, torch.randint(size, (num,), generator=generator, device=device)
        )

    def get_genomes(self, cell_B: Tensor) -> Tensor:
        """Return a copy (B, D) of the genomes in occupied cells, in the archive's memory layout."""
        return _select_rows(self.genomes_CD, cell_B)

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

    def qd_score(self, offset: float) -> float:
        """Compute the QD-score: the sum of `fitness - offset` over all elites."""
        fitness_F = self.fitness_C.index_select(0, self.filled_F).cpu()  # MPS has no float64.
        return float((fitness_F.double() - offset).sum())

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
        device, num_cells = self.fitness_C.device, self.cells.num_cells
        genomes_FD, fitness_F, descriptors_FK = (
            move_to_device(tensors[name], device) for name in Elites._fields[1:]
        )
        self.filled_F = cells_F = tensors["cells_F"].to(device, copy=True)
        self.fitness_C = fitness_F.new_full((num_cells,), EMPTY_FITNESS)
        self.descriptors_CK = descriptors_FK.new_zeros(num_cells, descriptors_FK.shape[1])
        self.fitness_C[cells_F] = fitness_F
        self.genomes_CD[cells_F] = genomes_FD
        self.descriptors_CK[cells_F] = descriptors_FK


def _promote(first: Tensor, second: Tensor) -> tuple[Tensor, Tensor]:
    """Convert a float32 and a float64 tensor, in either order, to float64."""
    return first.double(), second.double()


def _select_rows(values_ND: Tensor, rows_B: Tensor) -> Tensor:
    """Gather rows (B, D), keeping a row-major or column-major layout."""
    if values_ND.is_contiguous():
        return values_ND.index_select(0, rows_B)
    return values_ND.T.index_select(1, rows_B).T
