"""Result, notes and output files of a finished quality-diversity search."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from mlscale.core.results import Metric, Result
from mlscale.rl.qd.archive_csv import ARCHIVE_FILE, elites_to_csv
from mlscale.rl.qd.emitters.cma_mae import CmaMaeEmitter

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mlscale.core.results import RunStatus
    from mlscale.core.runs import Run
    from mlscale.rl.qd.evolution import QdSearchLoop
    from mlscale.rl.qd.run_config import RunConfig
    from mlscale.rl.qd.search import QdSearch

MAX_FRACTION_BELOW_THRESHOLD = 0.1


def finalize_search(config: RunConfig, run: Run, loop: QdSearchLoop) -> Result:
    """Build the result of a search, and write `archive.csv` and the HTML report."""
    for note in generate_notes(loop.search):
        run.note(note)
    run.write(ARCHIVE_FILE, elites_to_csv(loop.archive.elites()))
    result = build_run_result(config, run, loop)
    if config.report and run.path is not None:
        from mlscale.rl.qd.report import write_report

        write_report(run, result, loop.search)
    return result


def build_run_result(
    config: RunConfig, run: Run, loop: QdSearchLoop, status: RunStatus = "complete"
) -> Result:
    """Build the result of `mlscale qd run` from the current archive."""
    result = build_search_result(loop.search, run.study, status)
    if config.init_from is None:
        return result
    return replace(result, protocol={**result.protocol, "init_from": str(config.init_from)})


def build_search_result(search: QdSearch, study: str, status: RunStatus = "complete") -> Result:
    """Collect the metrics and the protocol of a search."""
    problem, state, metrics = search.problem, search.state, search.get_metrics()
    protocol: dict[str, Any] = {
        "task": problem.name,
        "search": search.config.search,
        "evaluations": state.step,
        "generations": state.generation,
        "cells": state.archive.cells.num_cells,
        "start": search.config.start,
        "fitness": problem.fitness,
        "offset": problem.offset,
        "descriptors": [
            f"{axis.name}, {axis.low:g} to {axis.high:g}" for axis in problem.descriptors
        ],
        **problem.protocol,
    }
    if isinstance(state.emitter, CmaMaeEmitter):
        protocol["emitters"] = state.emitter.num_emitters
        protocol["min_threshold"] = state.emitter.min_threshold
    return Result(
        study=study,
        status=status,
        metrics={
            "qd_score": Metric(metrics["qd_score"], f"fitness above {problem.offset:g}", 1),
            "coverage": Metric(metrics["coverage"], "share of cells", 1),
            "max_fitness": Metric(metrics["max_fitness"], problem.fitness, 1),
        },
        protocol=protocol,
    )


def generate_notes(search: QdSearch) -> Iterator[str]:
    """Warn about dropped solutions, clipped descriptors, and unsuitable offsets or thresholds."""
    state, offset = search.state, search.problem.offset
    if state.num_dropped:
        yield (
            f"{state.num_dropped:,} of {state.step:,} solutions were dropped because their fitness "
            "or descriptors were not finite"
        )
    if state.num_outside:
        hint = "; widen --bounds to distinguish them" if 2 * state.num_outside > state.step else ""
        yield (
            f"{state.num_outside:,} of {state.step:,} solutions had out-of-bounds descriptors and "
            f"were assigned to edge cells{hint}"
        )
    if num_below := int((state.archive.fitness_C[state.archive.filled_F] < offset).sum()):
        yield (
            f"{num_below:,} solutions have fitness below the offset of {offset:g} and lower the "
            "QD-score; set a lower --offset"
        )
    emitter = state.emitter
    if isinstance(emitter, CmaMaeEmitter) and (
        emitter.num_below_threshold > MAX_FRACTION_BELOW_THRESHOLD * state.step
    ):
        yield (
            f"{emitter.num_below_threshold:,} of {state.step:,} solutions were below CMA-MAE's "
            f"minimum threshold of {emitter.min_threshold:g}, which limits exploration; set a "
            "lower --min-threshold"
        )
