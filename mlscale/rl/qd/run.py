"""`mlscale qd run`: fill an archive with diverse, high-performing solutions."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.devices import describe_compute_setup, resolve_device, set_torch_threads
from mlscale.core.size_checks import check_sizes
from mlscale.core.training.loop import run_training_loop
from mlscale.rl.qd.evolution import QdSearchLoop
from mlscale.rl.qd.memory import estimate_search
from mlscale.rl.qd.results import finalize_search
from mlscale.rl.qd.tasks.registry import make_task

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.qd.emitters.base import Emitter
    from mlscale.rl.qd.run_config import RunConfig
    from mlscale.rl.qd.tasks.base import QdTask

NUM_LOG_RECORDS = 100
"""Approximate number of log records written per run."""


def run(config: RunConfig, run: Run) -> Result:
    """Run the search until the evaluation budget is spent, resuming from a checkpoint if present.

    Raises:
        UserError: The task is invalid, or the archive or a batch does not fit in memory.
    """
    run.device = resolve_device(config.device)
    log_every = max(1, math.ceil(config.evaluations / config.batch) // NUM_LOG_RECORDS)

    def log(evolution: QdSearchLoop) -> None:
        if evolution.generation % log_every == 0 or evolution.step == config.evaluations:
            metrics = evolution.get_metrics()
            run.log(metrics)
            status = f"coverage {metrics['coverage']:.1%}, QD-score {metrics['qd_score']:,.0f}"
            run.reporter.progress(evolution.step, config.evaluations, status)

    evolution = make_search_loop(config, run.device, log)
    run.reporter.note(describe_compute_setup("float32", run.device))
    run_training_loop(
        evolution,
        run,
        config.evaluations,
        every_s=config.checkpoint_every_s,
        unit="evaluation",
    )
    return finalize_search(config, run, evolution)


def make_search_loop(
    config: RunConfig, device: str, on_generation: Callable[[QdSearchLoop], None] = lambda _: None
) -> QdSearchLoop:
    """Build the task, emitter and empty archive for a config on a resolved device.

    `on_generation` is called after every generation.

    Raises:
        UserError: The task is invalid, or the archive or a batch does not fit in memory.
    """
    set_torch_threads()
    keep_freed_memory()
    task = make_task(config)
    check_sizes(config, lambda candidate: estimate_search(candidate, task, device))
    return QdSearchLoop(config, task, make_emitter(config, task), device, on_generation)


def make_emitter(config: RunConfig, task: QdTask) -> Emitter:
    """Build the emitter selected by `--search`."""
    if config.search == "random":
        from mlscale.rl.qd.emitters.random import RandomEmitter

        return RandomEmitter(task)
    if config.search == "cma-me":
        from mlscale.rl.qd.emitters.cma_me import CmaMeEmitter

        return CmaMeEmitter(task, config.batch, config.cma_sigma)
    from mlscale.rl.qd.emitters.map_elites import IsoLineEmitter

    return IsoLineEmitter(task, config.iso_sigma, config.line_sigma)
