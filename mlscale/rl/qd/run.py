"""`mlscale qd run`: fill an archive with solutions that are good, each in its own way."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.devices import choice_in_words, resolve_device, use_threads
from mlscale.core.training.loop import train
from mlscale.rl.qd.cells import count_cells
from mlscale.rl.qd.evolution import Evolution
from mlscale.rl.qd.memory import check_memory
from mlscale.rl.qd.results import finished
from mlscale.rl.qd.tasks.registry import make_task

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.qd.config import RunConfig
    from mlscale.rl.qd.search.base import Search
    from mlscale.rl.qd.tasks.base import Task

NUM_RECORDS = 100
"""Of a run, about."""


def run(config: RunConfig, run: Run) -> Result:
    """Search until all evaluations are spent, from the last checkpoint where there is one.

    Raises:
        UserError: The task cannot be used, or the archive or a batch does not fit into memory.
    """
    run.device = resolve_device(config.device)
    every = max(1, math.ceil(config.evaluations / config.batch) // NUM_RECORDS)

    # Now and then, note what the archive is worth
    def log(evolution: Evolution) -> None:
        if evolution.generation % every == 0 or evolution.step == config.evaluations:
            measured = evolution.measured()
            run.log(measured)
            words = f"{measured['coverage']:.1%} of cells, QD-score {measured['qd_score']:,.0f}"
            run.reporter.progress(evolution.step, config.evaluations, words)

    evolution = make_evolution(config, run.device, log)
    run.reporter.note(choice_in_words("float32", run.device))
    train(
        evolution,
        run,
        config.evaluations,
        every_s=config.checkpoint_every_s,
        unit="evaluation",
    )
    return finished(config, run, evolution)


def make_evolution(
    config: RunConfig, device: str, after: Callable[[Evolution], None] = lambda _: None
) -> Evolution:
    """Return the search that settings describe, at its start.

    Args:
        config: The settings.
        device: From `resolve_device`.
        after: Called after every generation.

    Raises:
        UserError: The task cannot be used, or the archive or a batch does not fit into memory.
    """
    use_threads()
    keep_freed_memory()
    task = make_task(config)
    check_memory(task, count_cells(config.cells), config.batch, device)
    return Evolution(config, task, make_search(config, task), device, after)


def make_search(config: RunConfig, task: Task) -> Search:
    """Return the search that settings name."""
    if config.search == "random":
        from mlscale.rl.qd.search.random import RandomSearch

        return RandomSearch(task)
    if config.search == "cma-me":
        from mlscale.rl.qd.search.cma_me import CmaMe

        return CmaMe(task, config.batch, config.cma_sigma)
    from mlscale.rl.qd.search.map_elites import MapElites

    return MapElites(task, config.iso_sigma, config.line_sigma)
