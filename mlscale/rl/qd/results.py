"""From the archive to the result, its notes and its files."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.results import Metric, Result
from mlscale.rl.qd.archive_csv import to_csv

if TYPE_CHECKING:
    from mlscale.core.runs import Run
    from mlscale.rl.qd.config import RunConfig
    from mlscale.rl.qd.evolution import Evolution


def finished(config: RunConfig, run: Run, evolution: Evolution) -> Result:
    """Return the result of a search, and write its archive and its page."""
    task, archive = evolution.task, evolution.archive
    _note(run, evolution)
    run.write("archive.csv", to_csv(archive.elites()))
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
            "descriptors": [f"{one.name}, {one.low:g} to {one.high:g}" for one in task.descriptors],
        },
    )
    if config.report and run.path is not None:
        from mlscale.rl.qd.report import write_report

        write_report(run, result, archive, task)
    return result


def _note(run: Run, evolution: Evolution) -> None:
    """Say what was dropped, clipped, or counts against the QD-score."""
    task, archive = evolution.task, evolution.archive
    if evolution.num_dropped:
        run.note(
            f"{evolution.num_dropped:,} of {evolution.step:,} solutions were dropped: their "
            "fitness or descriptors were no finite numbers"
        )
    if evolution.num_outside:
        share = evolution.num_outside / evolution.step
        hint = "; wider --bounds would tell them apart" if share > 0.5 else ""
        run.note(
            f"{evolution.num_outside:,} of {evolution.step:,} solutions had descriptors outside "
            f"the bounds and went into cells at the edge{hint}"
        )
    below = int((archive.fitness_C[archive.filled_F] < task.offset).sum())
    if below:
        run.note(
            f"{below:,} solutions have a fitness below {task.offset:g} and lower the QD-score: "
            "--offset sets what it counts from"
        )
