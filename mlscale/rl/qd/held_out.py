"""The fitness of a search's elites in evaluations that did not select them.

On a stochastic task, each cell keeps the solution that was luckiest, or that suits the search's few
episodes best. Its fitness in the archive overstates what it earns afterward.

Shape suffixes: F elites; B batch size; D genes.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
from torch import Tensor

from mlscale.core.errors import MlscaleError
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.seeding import derive_seed
from mlscale.core.statistics.comparison import summarize_values
from mlscale.core.user_code.loading import isolate_user_output
from mlscale.rl.qd.answer import HELD_OUT_DEFINITION
from mlscale.rl.qd.evolution import QdSearchLoop
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.config import is_gym_task
from mlscale.rl.qd.tasks.user_task import UserTask, isolate_user_code

if TYPE_CHECKING:
    from mlscale.rl.qd.tasks.gym import GymTask

NUM_EVALUATIONS = 32
NUM_DETERMINISM_CHECKS = 8
"""A custom function counts as deterministic if it repeats the elite's fitness this many times."""
ROUNDING_TOLERANCE = 1e-4
"""Fraction of the archive's largest absolute fitness by which another batch may round a result."""


class HeldOutScore(NamedTuple):
    """The QD-score of one more evaluation of each elite.

    Attributes:
        qd_score: The score, or None if it needs a lower offset.
        num_below: The number of elites whose new fitness is below the offset.
        is_stochastic: Whether the evaluations can differ from those of the search.
    """

    qd_score: float | None
    num_below: int
    is_stochastic: bool


def evaluate_elites(config: RunConfig, loop: QdSearchLoop) -> HeldOutScore | None:
    """Evaluate each elite once more. Return None for a built-in task, which is deterministic.

    An elite keeps its cell, and counts as zero if its new fitness is not finite.

    Raises:
        UserError: The task's code raised.
        WorkFailed: A worker died.
    """
    task = loop.task
    cells_F = loop.archive.filled_F
    if not isinstance(task, UserTask) or not len(cells_F):
        return None
    batch_size = min(config.batch_size, config.evaluations)
    parts = []
    for begin in range(0, len(cells_F), batch_size):
        # The last batch is padded, because a function may accept only the search's batch size.
        index_B = torch.arange(begin, begin + batch_size, device=cells_F.device) % len(cells_F)
        genomes_BD = loop.archive.get_genomes(cells_F[index_B])
        first_index = loop.step + NUM_EVALUATIONS + begin  # after those of the best elite
        parts.append(loop.evaluator.evaluate(genomes_BD, first_index).fitness_B.cpu())
    fitness_F = torch.cat(parts)[: len(cells_F)].double()
    archived_F = loop.archive.fitness_C[cells_F].cpu().double()
    tolerance = ROUNDING_TOLERANCE * archived_F.abs().max()
    is_repeated = bool(((fitness_F - archived_F).abs() <= tolerance).all())
    terms_F = fitness_F[fitness_F.isfinite()] - task.offset
    num_below = int((terms_F < 0).sum())
    needs_offset = not task.is_offset_known and (num_below or loop.archive.count_below(task.offset))
    value = None if needs_offset else float(terms_F.clamp(min=0).sum())
    return HeldOutScore(value, num_below, is_gym_task(config.task) or not is_repeated)


def add_held_out_metrics(config: RunConfig, loop: QdSearchLoop, run: Run, result: Result) -> Result:
    """Replace the QD-score of a finished search, and add the best elite's `held_out_fitness`."""
    metrics = {name: metric for name, metric in result.metrics.items() if name != "qd_score"}
    stored = _get_stored_metrics(config, run)
    unit = f"fitness above {loop.task.offset:g}"
    held_out_unit = f"{unit} in {HELD_OUT_DEFINITION}"
    score: HeldOutScore | None
    try:
        if stored.get("qd_score", {}).get("unit") == held_out_unit:
            score = HeldOutScore(stored["qd_score"]["value"], 0, is_stochastic=True)
        elif "qd_score" in stored and "held_out_fitness" not in stored:
            score = None  # It was deterministic.
        else:
            score = evaluate_elites(config, loop)
    except MlscaleError as error:  # The archive is complete, and must not be lost to this error.
        run.note(f"there is no QD-score, because evaluating the elites failed: {error.message}")
        return replace(result, metrics=metrics)
    if score is None:
        return result
    protocol = dict(result.protocol)
    if score.is_stochastic:
        protocol["qd_score"] = HELD_OUT_DEFINITION
        unit = held_out_unit
        if score.num_below and not loop.archive.count_below(loop.task.offset):
            elites = f"{format_count(score.num_below, 'elite')} in a new evaluation"
            run.note(loop.task.describe_elites_below_offset(elites))
    if score.qd_score is not None:
        metrics = {"qd_score": Metric(score.qd_score, unit, 1), **metrics}
    if best := _evaluate_best_elite(config, loop, run):
        metrics["held_out_fitness"] = best
    return replace(result, metrics=metrics, protocol=protocol)


def _get_stored_metrics(config: RunConfig, run: Run) -> Mapping[str, Any]:
    """Return the metrics of a custom function's finished search that is repeated, or none.

    The function may be expensive, and need not give the same values again.
    """
    is_repeated = run.earlier_config.get("evaluations") == config.evaluations
    return run.earlier_metrics if is_repeated and not is_gym_task(config.task) else {}


def _evaluate_best_elite(config: RunConfig, loop: QdSearchLoop, run: Run) -> Metric | None:
    """Return the best elite's mean fitness in new evaluations, or None for a deterministic task."""
    if stored_metrics := _get_stored_metrics(config, run):
        if not (stored := stored_metrics.get("held_out_fitness")):
            return None
        interval = tuple(stored["ci95"]) if stored["ci95"] else None
        return Metric(stored["value"], stored["unit"], stored["n"], interval)
    genome_1D = loop.archive.get_genomes(loop.archive.fitness_C.argmax().reshape(1))
    try:
        if is_gym_task(config.task):
            values = _play_new_episodes(config, cast("GymTask", loop.task), genome_1D)
            unit = "return of the best elite on new episodes"
        else:
            values = _repeat_evaluation(loop, genome_1D)
            unit = "fitness of the best elite in new evaluations"
    except MlscaleError as error:  # The archive is complete, and must not be lost to this error.
        run.note(f"the best elite could not be evaluated again: {error.message}")
        return None
    finite = [value for value in values if math.isfinite(value)]  # as in the search
    if not finite:
        return None
    summary = summarize_values(finite)
    return Metric(summary["mean"], unit, len(finite), summary["ci95"])


def _play_new_episodes(config: RunConfig, task: GymTask, genome_1D: Tensor) -> list[float]:
    # The seeds after the search's own could be those of a search that `--init-from` continues.
    seeds = (derive_seed(config.seed, "held-out episode", i) for i in range(NUM_EVALUATIONS))
    with isolate_user_output(), isolate_user_code(config.eval_threads), contextlib.closing(task):
        return [task.play_episode(genome_1D.cpu().numpy(), seed) for seed in seeds]


def _repeat_evaluation(loop: QdSearchLoop, genome_1D: Tensor) -> list[float]:
    """Evaluate a custom function with new seeds. Return no values if it is deterministic."""
    fitness_F = loop.archive.fitness_C[loop.archive.filled_F]
    best = float(fitness_F.max())
    tolerance = ROUNDING_TOLERANCE * float(fitness_F.abs().max())
    values: list[float] = []
    for index in range(NUM_EVALUATIONS):
        # Each call has one row, because a function may share its random numbers within a call.
        values.append(float(loop.evaluator.evaluate(genome_1D, loop.step + index).fitness_B[0]))
        is_constant = len(values) == NUM_DETERMINISM_CHECKS and len(set(values)) == 1
        if is_constant and abs(values[0] - best) <= tolerance:
            return []
    return values
