"""The quality-diversity loop: ask the emitter for solutions, evaluate them, update the archive."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed, restore_rng_state
from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.cells import make_cell_partition

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor

    from mlscale.rl.qd.emitters.base import Emitter
    from mlscale.rl.qd.run_config import RunConfig
    from mlscale.rl.qd.tasks.base import QdTask, TaskEvaluation

CHECKPOINTED_COUNTERS = ("step", "generation", "num_dropped", "num_outside")
POINT_INIT_SIGMA = 0.01
"""Standard deviation of the `--start point` population, as a fraction of the gene range."""


class QdSearchLoop:
    """State of a quality-diversity search, stepped and checkpointed by the core training loop.

    This corresponds to a pyribs `Scheduler` with one emitter. `on_generation` is called after every
    generation.

    Attributes:
        archive: The elites found so far.
        step: Number of solutions evaluated.
        generation: Number of completed generations.
        num_dropped: Number of solutions with a non-finite fitness or descriptor.
        num_outside: Number of solutions with an out-of-bounds descriptor.
    """

    def __init__(
        self,
        config: RunConfig,
        task: QdTask,
        emitter: Emitter,
        device: str = "cpu",
        on_generation: Callable[[QdSearchLoop], None] = lambda _: None,
    ) -> None:
        import torch

        self._config, self.task, self.emitter, self._on_generation = (
            config,
            task,
            emitter,
            on_generation,
        )
        self._bounds_2K = torch.tensor(
            [descriptor[1:] for descriptor in task.descriptors], device=device
        ).T
        cells = make_cell_partition(
            config.cells, *self._bounds_2K, seed=derive_seed(config.seed, "cells")
        )
        self.archive = Archive(cells, task.num_genes, len(task.descriptors), device)
        self.step = self.generation = self.num_dropped = self.num_outside = 0
        self._generator = torch.Generator(device).manual_seed(derive_seed(config.seed, "search"))

    def advance(self) -> None:
        """Run one generation: sample solutions, evaluate them and add them to the archive.

        Raises:
            UserError: No solution in the initial population has a finite fitness and descriptors.
        """
        num = min(self._config.batch, self._config.evaluations - self.step)
        is_first = not len(self.archive.filled_F)
        if is_first:
            genomes_BD = self._sample_initial_population(num)
        else:
            genomes_BD = self.emitter.ask(self.archive, num, self._generator)
        evaluation = self.task.evaluate(genomes_BD)
        if not self.task.always_in_bounds:
            self._count_invalid(evaluation)
        previous_B = self.archive.add(genomes_BD, *evaluation, is_finite=self.task.always_in_bounds)
        if not is_first:
            self.emitter.tell(genomes_BD, evaluation.fitness_B, previous_B)
        elif not len(self.archive.filled_F):
            raise UserError(
                f"{self.task.name}: none of the first {num:,} solutions has finite fitness and "
                "descriptors",
                "test the function directly on genomes within --gene-bounds",
            )
        self.step += num
        self.generation += 1
        self._on_generation(self)

    def _sample_initial_population(self, num: int) -> Tensor:
        """Sample the first generation, uniformly or around the center of the gene range."""
        import torch

        task, device = self.task, self._generator.device
        if self._config.start == "uniform":
            return task.sample(num, self._generator)
        noise_BD = torch.randn(num, task.num_genes, generator=self._generator, device=device)
        genomes_BD = noise_BD.mul_(POINT_INIT_SIGMA * task.gene_range).add_(task.gene_midpoint)
        return genomes_BD.clamp_(*task.gene_bounds) if task.gene_bounds else genomes_BD

    def _count_invalid(self, evaluation: TaskEvaluation) -> None:
        """Count the non-finite solutions (dropped) and the out-of-bounds ones (clipped)."""
        fitness_B, descriptors_BK = evaluation
        is_finite_B = fitness_B.isfinite() & descriptors_BK.isfinite().all(dim=1)
        low_K, high_K = self._bounds_2K
        is_outside_BK = (descriptors_BK < low_K) | (descriptors_BK > high_K)
        self.num_dropped += int((~is_finite_B).sum())
        self.num_outside += int((is_outside_BK.any(dim=1) & is_finite_B).sum())

    def get_metrics(self) -> dict[str, Any]:
        """Return the progress counters, QD-score, coverage and maximum fitness."""
        return {
            "step": self.step,
            "generation": self.generation,
            "qd_score": self.archive.qd_score(self.task.offset),
            "coverage": self.archive.coverage,
            "max_fitness": self.archive.max_fitness,
        }

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and counters needed to resume the search exactly."""
        tensors = {f"archive/{name}": tensor for name, tensor in self.archive.state_dict().items()}
        tensors |= {f"search/{name}": tensor for name, tensor in self.emitter.state_dict().items()}
        tensors["draws"] = self._generator.get_state()
        counts = {name: getattr(self, name) for name in CHECKPOINTED_COUNTERS}
        return tensors, counts

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the archive, emitter, counters and RNG state from a checkpoint."""
        for part, prefix in ((self.archive, "archive/"), (self.emitter, "search/")):
            part.load_state_dict(
                {
                    name.removeprefix(prefix): tensor
                    for name, tensor in tensors.items()
                    if name.startswith(prefix)
                }
            )
        for name in CHECKPOINTED_COUNTERS:
            setattr(self, name, state[name])
        restore_rng_state(self._generator, tensors["draws"])
