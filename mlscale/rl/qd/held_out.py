"""The fitness of a search's best elite in evaluations that did not select it.

On a stochastic task, the highest fitness in the archive belongs to the solution that was luckiest,
or that suits the search's few episodes best. It overstates what that solution earns afterward.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, cast

from torch import Tensor

from mlscale.core.errors import MlscaleError
from mlscale.core.runs.results import Metric
from mlscale.core.runs.run import Run
from mlscale.core.seeding import derive_seed
from mlscale.core.statistics.comparison import summarize_values
from mlscale.core.user_code.loading import isolate_user_output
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


def evaluate_best_elite(config: RunConfig, loop: QdSearchLoop, run: Run) -> Metric | None:
    """Return the best elite's mean fitness in new evaluations, or None for a deterministic task."""
    if not isinstance(loop.task, UserTask) or not len(loop.archive.filled_F):
        return None
    is_repeated = (
        run.earlier_metrics and run.earlier_config.get("evaluations") == config.evaluations
    )
    if is_repeated and not is_gym_task(config.task):
        # A custom function may be expensive, and need not give the same values again.
        if not (stored := run.earlier_metrics.get("held_out_fitness")):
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
