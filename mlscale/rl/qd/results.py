"""Result and notes of a quality-diversity search."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from mlscale.core.report.numbers import format_count
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.rl.qd.emitters.cma_mae import CmaMaeEmitter
from mlscale.rl.qd.search_state import SearchState

MAX_FRACTION_BELOW_THRESHOLD = 0.1


def build_search_result(state: SearchState, study: str, status: RunStatus = "complete") -> Result:
    """Collect the metrics and the protocol of a search."""
    problem = state.problem
    metrics = state.get_metrics()
    protocol: dict[str, Any] = {
        "task": problem.name,
        "search": state.config.search,
        "evaluations": state.step,
        "generations": state.generation,
        "cells": state.archive.cells.num_cells,
        "start": state.config.start,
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
    reported = {
        "qd_score": Metric(metrics["qd_score"], f"fitness above {problem.offset:g}", 1),
        "coverage": Metric(metrics["coverage"], "fraction of cells", 1),
        "max_fitness": Metric(metrics["max_fitness"], problem.fitness, 1),
    }
    if metrics["qd_score"] is None:
        del reported["qd_score"]
    return Result(study=study, status=status, metrics=reported, protocol=protocol)


def describe_best_elite(state: SearchState) -> dict[str, Any] | None:
    """Return the cell index and the named descriptors of the fittest elite, if there is one."""
    elites = state.archive.elites()
    if not len(elites.cells_F):
        return None
    best = int(elites.fitness_F.argmax())
    values = zip(state.problem.descriptors, elites.descriptors_FK[best].tolist(), strict=True)
    return {
        "index": int(elites.cells_F[best]),
        "descriptors": [{"name": axis.name, "value": value} for axis, value in values],
    }


def generate_notes(state: SearchState) -> Iterator[str]:
    """Warn about dropped solutions, clipped descriptors, and unsuitable offsets or thresholds."""
    total = state.step + state.num_added
    if state.num_dropped:
        yield (
            f"{state.num_dropped:,} of {total:,} solutions were dropped because their fitness "
            "or descriptors were not finite"
        )
    if state.num_outside:
        hint = "; widen --bounds to distinguish them" if 2 * state.num_outside > total else ""
        yield (
            f"{state.num_outside:,} of {total:,} solutions had out-of-bounds descriptors and "
            f"were assigned to edge cells{hint}"
        )
    if num_below := state.archive.count_below(state.problem.offset):
        yield state.problem.describe_elites_below_offset(format_count(num_below, "elite"))
    emitter = state.emitter
    if isinstance(emitter, CmaMaeEmitter) and (
        emitter.num_below_threshold > MAX_FRACTION_BELOW_THRESHOLD * state.step
    ):
        yield (
            f"{emitter.num_below_threshold:,} of {state.step:,} solutions were below CMA-MAE's "
            f"minimum threshold of {emitter.min_threshold:g}, which can limit exploration; set a "
            "lower --min-threshold"
        )
