"""Result, notes and output files of a finished quality-diversity search."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.results import Metric, Result
from mlscale.rl.qd.archive_csv import elites_to_csv

if TYPE_CHECKING:
    from mlscale.core.runs import Run
    from mlscale.rl.qd.evolution import QdSearchLoop
    from mlscale.rl.qd.run_config import RunConfig


def finalize_search(config: RunConfig, run: Run, evolution: QdSearchLoop) -> Result:
    """Build the result of a search, and write `archive.csv` and the HTML report."""
    task, archive = evolution.task, evolution.archive
    _add_notes(run, evolution)
    run.write("archive.csv", elites_to_csv(archive.elites()))
    result = Result(
        study=run.study,
        metrics={
            "qd_score": Metric(archive.qd_score(task.offset), f"fitness above {task.offset:g}", 1),
            "coverage": Metric(archive.coverage, "share of cells", 1),
            "max_fitness": Metric(archive.max_fitness, task.fitness, 1),
        },
        protocol={
            "task": task.name,
            "search": config.search,
            "evaluations": evolution.step,
            "generations": evolution.generation,
            "cells": archive.cells.num_cells,
            "start": config.start,
            "fitness": task.fitness,
            "offset": task.offset,
            "descriptors": [
                f"{axis.name}, {axis.low:g} to {axis.high:g}" for axis in task.descriptors
            ],
        },
    )
    if config.report and run.path is not None:
        from mlscale.rl.qd.report import write_report

        write_report(run, result, archive, task)
    return result


def _add_notes(run: Run, evolution: QdSearchLoop) -> None:
    """Warn about dropped solutions, clipped descriptors and elites that lower the QD-score."""
    task, archive = evolution.task, evolution.archive
    if evolution.num_dropped:
        run.note(
            f"{evolution.num_dropped:,} of {evolution.step:,} solutions were dropped because "
            "their fitness or descriptors were not finite"
        )
    if evolution.num_outside:
        fraction = evolution.num_outside / evolution.step
        hint = "; widen --bounds to distinguish them" if fraction > 0.5 else ""
        run.note(
            f"{evolution.num_outside:,} of {evolution.step:,} solutions had out-of-bounds "
            f"descriptors and were assigned to edge cells{hint}"
        )
    num_below = int((archive.fitness_C[archive.filled_F] < task.offset).sum())
    if num_below:
        run.note(
            f"{num_below:,} solutions have fitness below the offset of {task.offset:g} and lower "
            "the QD-score; set a lower --offset"
        )
