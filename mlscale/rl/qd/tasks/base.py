"""Base class and data types for quality-diversity tasks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.rl.qd.space import GeneBounds, GenomeSpace

if TYPE_CHECKING:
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


class BaseProblem:
    """Genome space and descriptor space of a quality-diversity problem.

    Attributes:
        name: Display name. For a task, the value of `--task`.
        num_genes: Genome length.
        gene_bounds: Lower and upper bounds, each shared or per gene. None if genes are unbounded.
        descriptors: Name and bounds of each descriptor.
        offset: Value subtracted from each elite's fitness in the QD-score.
        is_offset_known: Whether the task or the user chose the offset. If not, an archive with an
            elite below it has no QD-score.
        is_benchmark: Whether the QD-score follows a paper, in which an elite below the offset
            lowers it. Otherwise such an elite counts as zero.
        min_fitness: Known lower bound on useful fitness, the default minimum threshold of CMA-MAE.
        always_in_bounds: Whether fitness is always finite and descriptors are always within their
            bounds, so that these checks can be skipped.
        fitness: Human-readable description of the fitness function.
        protocol: Further settings to record in the result.
        bytes_per_solution: Memory that evaluating one solution takes, in addition to its genome.
    """

    name: str
    num_genes: int
    gene_bounds: GeneBounds = (0.0, 1.0)
    descriptors: tuple[BehaviorDescriptor, ...]
    offset: float = 0.0
    is_offset_known: bool = True
    is_benchmark: bool = False
    min_fitness: float | None = None
    always_in_bounds: bool = False
    fitness: str = "fitness"
    protocol: Mapping[str, Any] = MappingProxyType({})
    bytes_per_solution: int = 0

    def build_visualization(self, elites: Elites) -> EliteVisualization | None:
        """Build the report visualization for these elites, or return None if there is none."""
        del elites
        return None

    def describe_elites_below_offset(self, elites: str) -> str:
        """Say what elites below the offset do to the QD-score. `elites` is e.g. "some elites"."""
        if not self.is_offset_known:
            return (
                f"there is no QD-score, because the fitness of {elites} is negative; set --offset "
                "to a lower bound of the fitness"
            )
        effect = "lowers" if self.is_benchmark else "counts as zero in"
        return (
            f"the fitness of {elites} is below the offset of {self.offset:g}, and {effect} the "
            "QD-score; set a lower --offset"
        )

    def sample(self, num: int, generator: Generator) -> Tensor:
        """Sample (num, D) initial genomes on the generator's device. Default: uniformly."""
        space = GenomeSpace(self.num_genes, self.gene_bounds, str(generator.device))
        return space.sample_uniform(num, generator)


class QdTask(BaseProblem, ABC):
    """Quality-diversity problem that can evaluate its solutions."""

    @abstractmethod
    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Compute fitness (B,) and descriptors (B, K) for genomes (B, D) on their device."""

    def set_device(self, device: str) -> None:
        """Announce the search's device, on which `protocol` and `bytes_per_solution` may depend."""
        del device

    def check_resume(self, protocol: Mapping[str, Any]) -> None:
        """Raise `UserError` if a search that began with this `protocol` cannot be continued."""
        del protocol
