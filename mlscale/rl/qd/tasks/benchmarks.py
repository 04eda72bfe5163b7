"""The sphere and Rastrigin benchmarks with linear projection descriptors, as in pyribs."""

from __future__ import annotations

import functools
import math
from abc import abstractmethod

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.rl.qd.tasks.base import BehaviorDescriptor, QdTask, TaskEvaluation

DEFAULT_NUM_GENES = 100
DOMAIN_LIMIT = 5.12
"""Genes beyond this magnitude contribute less to the descriptors."""
OPTIMUM = 0.4 * DOMAIN_LIMIT
"""Value of every gene at the optimum, which is shifted away from the starting point at 0."""
MAX_FITNESS = 100.0


class LinearProjectionTask(QdTask):
    """Shifted test function of unbounded genes, whose descriptors are the sums of their halves.

    Fitness is 100 at the optimum and 0 if every gene is -5.12. In the descriptors, a gene x outside
    [-5.12, 5.12] counts as 5.12 / x.

    Source: Fontaine et al. 2020, "Covariance Matrix Adaptation for the Rapid Illumination of
    Behavior Space".
    """

    gene_bounds = None
    min_fitness = 0.0
    is_benchmark = True

    def __init__(self, num_genes: int | None = None) -> None:
        self.num_genes = DEFAULT_NUM_GENES if num_genes is None else num_genes
        if self.num_genes < 2:
            raise UserError(f"the {self.name} task requires at least 2 genes")
        self._split = self.num_genes // 2
        sizes = {"first": self._split, "second": self.num_genes - self._split}
        self.descriptors = tuple(
            BehaviorDescriptor(f"sum of the {half} half", -size * DOMAIN_LIMIT, size * DOMAIN_LIMIT)
            for half, size in sizes.items()
        )

    @abstractmethod
    def compute_cost(self, offsets_BD: Tensor) -> Tensor:
        """Compute each gene's cost (B, D) from its offset from the optimum, in place."""

    @functools.cached_property
    def _cost_scale(self) -> float:
        """Loss of fitness per unit of cost."""
        worst_offset_11 = torch.tensor([[-DOMAIN_LIMIT - OPTIMUM]], dtype=torch.float64)
        return MAX_FITNESS / (self.num_genes * float(self.compute_cost(worst_offset_11)))

    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Compute the normalized fitness and the two descriptors."""
        genomes_BD = genomes_BD.contiguous()  # The rounding of the sums depends on the layout.
        cost_B = self.compute_cost(genomes_BD - OPTIMUM).sum(dim=1)
        # With L = 5.12, this is x / L inside the domain and 1 / x outside. `where` is much slower.
        divisors_BD = torch.threshold_(genomes_BD.square(), DOMAIN_LIMIT**2, DOMAIN_LIMIT)
        halves = torch.div(genomes_BD, divisors_BD, out=divisors_BD).tensor_split([self._split], 1)
        descriptors_B2 = torch.stack([half_Bd.sum(dim=1) for half_Bd in halves], dim=1)
        fitness_B = cost_B.mul_(-self._cost_scale).add_(MAX_FITNESS)
        return TaskEvaluation(fitness_B, descriptors_B2.mul_(DOMAIN_LIMIT))


class SphereTask(LinearProjectionTask):
    """Sphere function: the squared distance to the optimum."""

    name = "sphere"
    fitness = "normalized sphere function (100 at the optimum)"

    def compute_cost(self, offsets_BD: Tensor) -> Tensor:
        """Compute x^2."""
        return offsets_BD.square_()


class RastriginTask(LinearProjectionTask):
    """Rastrigin function: the sphere function with a regular grid of local optima."""

    name = "rastrigin"
    fitness = "normalized Rastrigin function (100 at the optimum)"

    def compute_cost(self, offsets_BD: Tensor) -> Tensor:
        """Compute x^2 - 10 cos(2 pi x) + 10."""
        cosines_BD = (offsets_BD * (2 * math.pi)).cos_()
        return offsets_BD.square_().sub_(cosines_BD, alpha=10).add_(10)
