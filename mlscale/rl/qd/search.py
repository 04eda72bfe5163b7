"""The public ask/tell interface of a quality-diversity search."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.resources.devices import choose_device
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.seeding import derive_seed
from mlscale.core.system.files import translate_write_errors, write_atomic
from mlscale.rl.qd.archive import EMPTY_FITNESS, Archive
from mlscale.rl.qd.archive_csv import elites_to_csv
from mlscale.rl.qd.cells import make_cell_partition
from mlscale.rl.qd.emitters.base import Feedback
from mlscale.rl.qd.emitters.registry import check_num_genes, make_emitter
from mlscale.rl.qd.initialization import InitialPopulation, convert_genomes
from mlscale.rl.qd.memory import estimate_search
from mlscale.rl.qd.results import generate_notes
from mlscale.rl.qd.search_arguments import (
    DEFAULT_BATCH_SIZE,
    flags_to_keywords,
    parse_search_arguments,
    use_keyword_names,
)
from mlscale.rl.qd.search_config import (
    DEFAULT_ARCHIVE_LR,
    DEFAULT_CMA_SIGMA,
    DEFAULT_EMITTER_BATCH_SIZE,
    DEFAULT_ISO_SIGMA,
    DEFAULT_LINE_SIGMA,
    Algorithm,
    Initialization,
)
from mlscale.rl.qd.search_state import (
    PendingBatch,
    SearchState,
    load_search_state,
    save_search_state,
)
from mlscale.rl.qd.space import GenomeSpace
from mlscale.rl.qd.tasks.base import BaseProblem, TaskEvaluation
from mlscale.rl.qd.tasks.outputs import convert_outputs


class EliteArrays(NamedTuple):
    """The F elites of a search, ordered by cell index, as NumPy arrays or torch tensors.

    Attributes:
        genomes: (F, D) solutions.
        fitness: (F,) fitness.
        descriptors: (F, K) behavior descriptors.
        cells: (F,) cell indices.
    """

    genomes: Any
    fitness: Any
    descriptors: Any
    cells: Any


class QdSearch:
    """Quality-diversity search that maximizes fitness, driven by alternating `ask` and `tell`.

    Step sizes are fractions of each gene's range, which is 1 for an unbounded gene. Genomes have
    torch's default dtype, which is float32 unless it was changed before the search is created.

    Args:
        problem: The genome space and descriptor space.
        algorithm: "map-elites", "cma-me", "cma-mae", "sep-cma-mae" or "random".
        cells: Number of grid cells along each descriptor, or "cvt:N" for a centroidal Voronoi
            tessellation with N cells. Default: a grid of about 4,096 cells.
        batch_size: Number of solutions per generation.
        start: "uniform" samples the initial population within the gene bounds, or in [-1, 1] if
            there are none. "point" clusters it around their midpoint.
        initial_genomes: (N, D) or (D,) solutions to evaluate first, instead of `start`. The rest of
            their last batch is filled with slightly perturbed copies.
        iso_sigma: MAP-Elites: standard deviation of the isotropic mutation.
        line_sigma: MAP-Elites: standard deviation along the line between two parents.
        cma_sigma: CMA-ME and CMA-MAE: initial step size.
        archive_lr: CMA-MAE: learning rate of the cell thresholds.
        min_threshold: CMA-MAE: initial threshold of every cell. Default: the problem's offset if
            it was given, otherwise the lowest fitness in the initial population.
        rank_one_update: CMA-MAE: whether to apply the rank-one covariance update.
        emitter_batch_size: CMA-MAE: approximate number of solutions per emitter.
        seed: Seed of the search's own random number generator.
        device: Device of the archive and the emitters.
        array_type: Whether to return "numpy" arrays, or "torch" tensors on `device`.
        warn: Whether `tell` and `add` warn, once each, of dropped and out-of-bounds solutions.

    Raises:
        UserError: An argument is invalid, or the archive or a batch does not fit in memory.

    Example:
        >>> from mlscale.rl.qd import QdProblem, QdSearch
        >>> problem = QdProblem(3, descriptor_bounds=[(-1, 1)] * 2, gene_bounds=(-1, 1), offset=-3)
        >>> search = QdSearch(problem, cells=(4, 4))
        >>> for _ in range(10):
        ...     genomes = search.ask()
        ...     search.tell(-(genomes**2).sum(axis=1), descriptors=genomes[:, :2])
        >>> search.elites().genomes.shape  # one elite per cell
        (16, 3)
    """

    def __init__(
        self,
        problem: BaseProblem,
        *,
        algorithm: Algorithm = "map-elites",
        cells: Sequence[int] | str | None = None,
        batch_size: int = DEFAULT_BATCH_SIZE,
        start: Initialization = "uniform",
        initial_genomes: Any = None,
        iso_sigma: float = DEFAULT_ISO_SIGMA,
        line_sigma: float = DEFAULT_LINE_SIGMA,
        cma_sigma: float = DEFAULT_CMA_SIGMA,
        archive_lr: float = DEFAULT_ARCHIVE_LR,
        min_threshold: float | None = None,
        rank_one_update: bool = True,
        emitter_batch_size: int = DEFAULT_EMITTER_BATCH_SIZE,
        seed: int = 0,
        device: Any = "cpu",
        array_type: Literal["numpy", "torch"] = "numpy",
        warn: bool = True,
    ) -> None:
        if array_type not in ("numpy", "torch"):
            raise UserError(f"array_type must be 'numpy' or 'torch', got {array_type!r}")
        config = parse_search_arguments(
            problem,
            cells,
            search=algorithm,
            batch_size=batch_size,
            start=start,
            iso_sigma=iso_sigma,
            line_sigma=line_sigma,
            cma_sigma=cma_sigma,
            archive_lr=archive_lr,
            min_threshold=min_threshold,
            rank_one_update=rank_one_update,
            emitter_batch_size=emitter_batch_size,
            seed=seed,
        )
        self.problem = problem
        self.config = config
        self.device = choose_device(str(device)).device
        self._array_type = array_type
        self._warn = warn
        self._warned: set[tuple[str, str]] = set()
        check_num_genes(config.search, problem)
        with use_keyword_names():
            check_sizes(config, lambda sizes: estimate_search(sizes, problem, self.device))

        self._space = GenomeSpace(problem.num_genes, problem.gene_bounds, self.device)
        bounds = [descriptor[1:] for descriptor in problem.descriptors]
        self._bounds_2K = torch.tensor(bounds, dtype=torch.float64).T
        partition = make_cell_partition(
            config.cells, *self._bounds_2K, seed=derive_seed(config.seed, "cells")
        )
        self.state = SearchState(
            problem,
            config,
            archive=Archive(partition, problem.num_genes, len(bounds), self.device),
            emitter=make_emitter(
                config,
                problem,
                self._space,
                batch_size=config.batch_size,
                num_cells=partition.num_cells,
                device=self.device,
            ),
            initial=InitialPopulation(problem, self._space, start, initial_genomes, self.device),
            generator=torch.Generator(self.device).manual_seed(derive_seed(config.seed, "search")),
        )

    @property
    def num_evaluations(self) -> int:
        """Number of solutions whose results have been passed to `tell`."""
        return self.state.step

    def ask(self, num: int | None = None, *, copy: bool = True) -> Any:
        """Return the next (B, D) genomes to evaluate.

        Until `tell` is called, asking again returns the same batch, so a failed evaluation can be
        repeated. Asking for another number of solutions replaces that batch.

        Args:
            num: Number of solutions, at most the batch size, e.g. for the rest of a budget.
            copy: If False, the caller must not modify the result.
        """
        state = self.state
        batch_size = self.config.batch_size
        if num is None:
            num = batch_size
        elif not isinstance(num, int | np.integer) or not 1 <= num <= batch_size:
            raise UserError(f"ask() requires an integer from 1 to {batch_size}, got {num!r}")
        if state.pending is None or len(state.pending.genomes_BD) != num:
            is_initial = bool(state.initial.num_remaining) or not len(state.archive.filled_F)
            if is_initial:
                genomes_BD = state.initial.sample(int(num), state.generator)
            else:
                genomes_BD = state.emitter.ask(state.archive, int(num), state.generator)
            state.pending = PendingBatch(genomes_BD, is_initial)
        return self._export(state.pending.genomes_BD, copy=copy)

    def tell(self, fitness: Any, descriptors: Any) -> None:
        """Report the results of the last `ask`, in the same order, as any numeric arrays.

        Solutions with a non-finite fitness or descriptor are dropped. Descriptors outside their
        bounds are assigned to edge cells. If this raises, the search is unchanged.

        Args:
            fitness: (B,) values to maximize. float64 keeps its precision.
            descriptors: (B, K) behavior descriptors.

        Raises:
            UserError: There is no pending batch, or an argument has the wrong type or shape.
        """
        state = self.state
        if state.pending is None:
            raise UserError("tell() was called without a preceding ask()", "call ask() first")
        genomes_BD, is_initial = state.pending
        counts = state.num_dropped, state.num_outside
        feedback = self._insert(genomes_BD, fitness, descriptors, "tell() received")
        if is_initial:
            state.initial.consume(len(genomes_BD))
            state.emitter.observe(feedback)
        else:
            state.emitter.tell(feedback)
        state.pending = None
        state.step += len(genomes_BD)
        state.generation += 1
        if state.history.is_due(state.generation):
            state.history.append(state.get_metrics())
        self._warn_of_new_faults("tell", *counts)

    def add(self, genomes: Any, fitness: Any, descriptors: Any) -> None:
        """Insert solutions that were evaluated elsewhere. They do not count as evaluations.

        Non-finite and out-of-bounds values are handled and counted as in `tell`.

        Raises:
            UserError: An argument has the wrong type or shape.
        """
        genomes_BD = convert_genomes(genomes, self.problem.num_genes, self.device, "genomes")
        counts = self.state.num_dropped, self.state.num_outside
        self.state.emitter.observe(self._insert(genomes_BD, fitness, descriptors, "add() received"))
        self.state.num_added += len(genomes_BD)
        self._warn_of_new_faults("add", *counts)

    def _warn_of_new_faults(self, method: str, num_dropped: int, num_outside: int) -> None:
        dropped = self.state.num_dropped - num_dropped
        outside = self.state.num_outside - num_outside
        faults = {
            "had a non-finite fitness or descriptor and were dropped": dropped,
            "had out-of-bounds descriptors and were assigned to edge cells": outside,
        }
        for fault, count in faults.items():
            if count and self._warn and (method, fault) not in self._warned:
                self._warned.add((method, fault))
                message = f"{method}(): {count:,} solutions {fault}; get_metrics() has the totals"
                warnings.warn(message, RuntimeWarning, stacklevel=3)

    def _insert(self, genomes_BD: Tensor, fitness: Any, descriptors: Any, source: str) -> Feedback:
        evaluation = convert_outputs(
            fitness,
            descriptors,
            num=len(genomes_BD),
            num_descriptors=len(self.problem.descriptors),
            device=self.device,
            source=source,
        )
        is_trusted = self.problem.always_in_bounds and not self._warn
        fitness_B, descriptors_BK = evaluation if is_trusted else self._mask_invalid(evaluation)
        cell_B, previous_B = self.state.archive.add(genomes_BD, fitness_B, descriptors_BK)
        return Feedback(genomes_BD, fitness_B, cell_B, previous_B)

    def _mask_invalid(self, evaluation: TaskEvaluation) -> tuple[Tensor, Tensor]:
        """Give non-finite solutions a fitness of -inf; count them and the out-of-bounds ones."""
        fitness_B, descriptors_BK = evaluation
        if self._is_valid(evaluation):
            return evaluation
        low_K, high_K = self._bounds_2K.to(descriptors_BK.dtype).to(self.device)
        is_finite_B = fitness_B.isfinite() & descriptors_BK.isfinite().all(dim=1)
        is_outside_B = ((descriptors_BK < low_K) | (descriptors_BK > high_K)).any(
            dim=1
        ) & is_finite_B
        self.state.num_dropped += len(is_finite_B) - int(is_finite_B.sum())
        self.state.num_outside += int(is_outside_B.sum())
        return (
            fitness_B.where(is_finite_B, EMPTY_FITNESS),
            descriptors_BK.where(is_finite_B[:, None], 0.0),
        )

    def _is_valid(self, evaluation: TaskEvaluation) -> bool:
        """Return whether all values are finite and in bounds, which NumPy checks fastest."""
        if self.device != "cpu":
            return False
        fitness_B, descriptors_BK = (tensor.numpy() for tensor in evaluation)
        return bool(np.isfinite(fitness_B).all()) and all(
            low <= float(column_B.min()) and float(column_B.max()) <= high
            for column_B, (_, low, high) in zip(
                descriptors_BK.T, self.problem.descriptors, strict=True
            )
        )

    def elites(self) -> EliteArrays:
        """Return a copy of the best solution in every occupied cell."""
        cells_F, *values = self.state.archive.elites()
        arrays = [self._export(tensor, copy=False) for tensor in values]
        return EliteArrays(*arrays, self._export(cells_F, copy=True))  # type: ignore[call-arg]

    def _export(self, tensor: Tensor, *, copy: bool) -> Any:
        if copy:
            tensor = tensor.clone(memory_format=torch.contiguous_format)
        return tensor if self._array_type == "torch" else tensor.cpu().numpy()

    def get_metrics(self) -> dict[str, Any]:
        """Return `step` (evaluations), `generation`, `qd_score`, `coverage` and `max_fitness`.

        `num_dropped` and `num_outside` count the non-finite and the out-of-bounds solutions.
        `qd_score` is None if the problem has no offset and an elite has a negative fitness.
        """
        state = self.state
        counts = {"num_dropped": state.num_dropped, "num_outside": state.num_outside}
        return state.get_metrics() | counts

    def get_notes(self) -> list[str]:
        """Return the notes that `mlscale qd run` would print, e.g. on an unsuitable offset."""
        return [flags_to_keywords(note) for note in generate_notes(self.state)]

    def state_dict(self) -> dict[str, Tensor]:
        """Return a snapshot for `torch.save` or safetensors, including a batch awaiting `tell`."""
        return save_search_state(self.state, self._describe_structure())

    def load_state_dict(self, state_dict: Mapping[str, Tensor]) -> None:
        """Restore a snapshot of a search that was created with the same arguments.

        Raises:
            UserError: The snapshot belongs to a different problem, archive or algorithm.
        """
        load_search_state(self.state, state_dict, self._describe_structure())

    def _describe_structure(self) -> dict[str, Any]:
        """Return the arguments that determine the meaning and shapes of the state."""
        return {
            "algorithm": self.config.search,
            "num_genes": self.problem.num_genes,
            "descriptor_bounds": self._bounds_2K.T.tolist(),
            "dtype": str(self.state.archive.genomes_CD.dtype),
            "cells": self.config.cells,
            "batch_size": self.config.batch_size,
            "emitter_batch_size": self.config.emitter_batch_size,
        }

    def write_csv(self, path: str | os.PathLike[str]) -> None:
        """Write the elites to a CSV file with the columns of pyribs."""
        _write_file(Path(path), elites_to_csv(self.state.archive.elites()))

    def write_report(self, path: str | os.PathLike[str]) -> None:
        """Write a self-contained HTML report with the archive heatmap and the progress curves.

        Raises:
            UserError: The archive is empty.
        """
        from mlscale.rl.qd.report import render_search_report

        if not len(self.state.archive.filled_F):
            raise UserError("cannot write a report: the archive is empty")
        _write_file(Path(path), render_search_report(self.state))


def _write_file(path: Path, text: str) -> None:
    with translate_write_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(path, text)
