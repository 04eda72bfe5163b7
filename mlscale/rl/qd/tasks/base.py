"""Base class and data types for quality-diversity tasks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch import Generator, Tensor

    from mlscale.rl.qd.archive import Elites


class BehaviorDescriptor(NamedTuple):
    """One dimension of the behavior space (a "measure" in pyribs).

    Attributes:
        name: Display name, including the unit.
        low: Lower bound of the archive along this dimension.
        high: Upper bound of the archive along this dimension.
    """

    name: str
    low: float
    high: float


class TaskEvaluation(NamedTuple):
    """Fitness (B,) and behavior descriptors (B, K) of a batch of solutions."""

    fitness_B: Tensor
    descriptors_BK: Tensor


class EliteVisualization(NamedTuple):
    """Assets that visualize the behavior of elites in the HTML report.

    Attributes:
        script: JavaScript that defines `createViewer`; see page/map.js.
        style: CSS for the viewer.
        motions: Per-elite data that the script needs in addition to the genome.
    """

    script: str
    style: str = ""
    motions: list[Any] | None = None


class QdTask(ABC):
    """Quality-diversity problem: a genome space, a fitness function and behavior descriptors.

    Attributes:
        name: The value of `--task`.
        num_genes: Genome length.
        gene_bounds: Lower and upper bound of every gene, or None if genes are unbounded.
        descriptors: Name and bounds of each descriptor.
        offset: Lower bound on fitness, subtracted in the QD-score.
        always_in_bounds: Whether fitness is always finite and descriptors are always within their
            bounds, so that these checks can be skipped.
        fitness: Human-readable description of the fitness function.
        protocol: Further settings to record in the result.
        bytes_per_solution: Memory that evaluating one solution takes, in addition to its genome.
    """

    name: str
    num_genes: int
    gene_bounds: tuple[float, float] | None = (0.0, 1.0)
    descriptors: tuple[BehaviorDescriptor, ...]
    offset: float = 0.0
    always_in_bounds: bool = False
    fitness: str = "fitness"
    protocol: Mapping[str, Any] = MappingProxyType({})
    bytes_per_solution: int = 0

    @abstractmethod
    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Compute fitness (B,) and descriptors (B, K) for genomes (B, D) on their device."""

    def set_device(self, device: str) -> None:
        """Announce the search's device, on which `protocol` and `bytes_per_solution` may depend."""
        del device

    def check_resume(self, protocol: Mapping[str, Any]) -> None:
        """Raise `UserError` if a search that began with this `protocol` cannot be continued."""
        del protocol

    def build_visualization(self, elites: Elites) -> EliteVisualization | None:
        """Build the report visualization for these elites, or return None if the task has none."""
        del elites
        return None

    def sample(self, num: int, generator: Generator) -> Tensor:
        """Sample (num, D) uniformly random genomes on the generator's device."""
        import torch

        low, high = self.gene_bounds or (-1.0, 1.0)
        genomes_BD = torch.rand(num, self.num_genes, generator=generator, device=generator.device)
        return genomes_BD.mul_(high - low).add_(low)

    @property
    def gene_range(self) -> float:
        """Width of the gene bounds (1 if unbounded), used to scale mutation strengths."""
        low, high = self.gene_bounds or (0.0, 1.0)
        return high - low

    @property
    def gene_midpoint(self) -> float:
        """Midpoint of the gene bounds (0 if unbounded)."""
        return sum(self.gene_bounds or (0.0, 0.0)) / 2
