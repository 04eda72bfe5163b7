"""The search of `mlscale qd run` in the main process: setup, logging, checkpoints and results."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable
from dataclasses import replace

import torch
from torch import Tensor

from mlscale.core.errors import MlscaleError, UserError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.resources.devices import (
    choose_device,
    describe_compute_setup,
    describe_obstacle,
    set_torch_threads,
)
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.system.interrupts import is_stopping
from mlscale.core.system.shell import quote_argument
from mlscale.core.training.loop import CheckpointManager, run_training_loop
from mlscale.rl.qd.archive_csv import ARCHIVE_FILE, elites_to_csv, read_archive_genomes
from mlscale.rl.qd.cells import check_cells
from mlscale.rl.qd.emitters.registry import check_num_genes
from mlscale.rl.qd.evaluation.evaluator import open_evaluator
from mlscale.rl.qd.evolution import QdSearchLoop, make_search
from mlscale.rl.qd.held_out import add_held_out_metrics
from mlscale.rl.qd.memory import estimate_search
from mlscale.rl.qd.results import build_search_result, describe_best_elite, generate_notes
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.devices import get_task_support
from mlscale.rl.qd.tasks.registry import make_task

NUM_LOG_RECORDS = 100
"""Approximate number of log records written per run."""


def run_search(config: RunConfig, run: Run) -> Result:
    """Run or resume the search, and write its archive and report."""
    set_torch_threads()
    run.device, obstacle = choose_device(config.device, support=get_task_support(config.task))
    run.reporter.note(describe_compute_setup("float32", run.device))
    if obstacle:
        run.note(describe_obstacle(obstacle))
    log_every = max(1, math.ceil(config.evaluations / config.batch_size) // NUM_LOG_RECORDS)

    status = ""

    def report_progress(num_evaluated: int) -> None:
        run.reporter.progress(min(num_evaluated, config.evaluations), config.evaluations, status)

    def log() -> None:
        nonlocal status
        if loop.search.state.generation % log_every == 0 or loop.step == config.evaluations:
            metrics = loop.get_metrics()
            run.log(metrics)
            status = f"coverage {metrics['coverage']:.1%}"
            if metrics["qd_score"] is not None:
                status += f", QD-score {metrics['qd_score']:,.0f}"
            report_progress(loop.step)

    read_genomes = functools.partial(_read_initial_genomes, config, run)
    loop = make_search_loop(
        config, run.device, read_genomes, on_progress=report_progress, on_note=run.note
    )
    with contextlib.closing(loop):
        loop.on_generation = log
        loop.on_evaluation_error = lambda error: _save_after_error(config, run, loop, error)
        try:
            run_training_loop(
                loop, run, config.evaluations, every_s=config.checkpoint_every_s, unit="evaluation"
            )
            result = add_held_out_metrics(config, loop, run, _build_result(config, run, loop))
        except KeyboardInterrupt:
            # Without a checkpoint of this step, a second Ctrl-C has asked to exit without saving.
            if loop.step in CheckpointManager(run).steps() and ARCHIVE_FILE not in run.artifacts:
                run.write(ARCHIVE_FILE, elites_to_csv(loop.archive.elites()))
            raise
    return _finalize_search(config, run, loop, result)


def _finalize_search(config: RunConfig, run: Run, loop: QdSearchLoop, result: Result) -> Result:
    """Complete the result of a search, and write `archive.csv` and the HTML report."""
    for note in generate_notes(loop.search.state):
        run.note(note)
    run.write(ARCHIVE_FILE, elites_to_csv(loop.archive.elites()))
    result = replace(result, tables={"best": describe_best_elite(loop.search.state)})
    if config.report and run.path is not None:
        from mlscale.rl.qd.report import write_report

        write_report(run, result, loop.search.state)
    return result


def _build_result(
    config: RunConfig, run: Run, loop: QdSearchLoop, status: RunStatus = "complete"
) -> Result:
    """Build the result of `mlscale qd run` from the current archive."""
    result = build_search_result(loop.search.state, run.study, status)
    if config.init_from is None:
        return result
    return replace(result, protocol={**result.protocol, "init_from": str(config.init_from)})


def _read_initial_genomes(config: RunConfig, run: Run) -> Tensor | None:
    """Read the genomes of `--init-from`, unless a checkpoint already contains them."""
    if config.init_from is None or CheckpointManager(run).steps():
        return None
    dtype = "float64" if torch.get_default_dtype() == torch.float64 else "float32"
    genomes_FD = torch.from_numpy(read_archive_genomes(config.init_from, dtype))
    if len(genomes_FD) > config.evaluations:
        run.note(
            f"only the first {config.evaluations:,} of the {len(genomes_FD):,} solutions in "
            f"{config.init_from} fit in --evaluations"
        )
    return genomes_FD


def _save_after_error(
    config: RunConfig, run: Run, loop: QdSearchLoop, error: BaseException
) -> None:
    """Save the finished generations, so that the run can be resumed or can seed a new run."""
    if run.path is None or not len(loop.archive.filled_F):
        return
    if isinstance(error, MlscaleError):
        error.partial = _build_result(config, run, loop, "failed")
    try:
        CheckpointManager(run).save(loop)
        run.write(ARCHIVE_FILE, elites_to_csv(loop.archive.elites()))
    except MlscaleError as save_error:  # The evaluation's error is the one to report.
        run.note(f"the archive could not be saved: {save_error.message}")
        return
    if not is_stopping():
        run.reporter.note(
            f"saved the archive after {loop.step:,} evaluations; resume the run, or start a new "
            f"one with --init-from {quote_argument(str(run.path))} if you change the task"
        )


def make_search_loop(
    config: RunConfig,
    device: str,
    read_genomes: Callable[[], Tensor | None] = lambda: None,
    *,
    on_progress: Callable[[int], None] | None = None,
    on_note: Callable[[str], None] = lambda _: None,
) -> QdSearchLoop:
    """Build the task, its evaluator and an empty search for a config on a resolved device.

    The caller must close the loop. See `open_evaluator` for the callbacks. `read_genomes`
    returns the initial genomes, after the task's code has had the chance to set the default dtype.

    Raises:
        UserError: The task is invalid, or the archive or a batch does not fit in memory.
    """
    set_torch_threads()
    keep_freed_memory()
    task = make_task(config)
    task.set_device(device)
    check_cells(config.cells, len(task.descriptors))
    check_num_genes(config.search, task)
    initial_genomes = read_genomes()
    if initial_genomes is not None and initial_genomes.shape[1] != task.num_genes:
        raise UserError(
            f"the solutions in {config.init_from} have {initial_genomes.shape[1]:,} genes, but "
            f"{task.name} has {task.num_genes:,}"
        )
    check_sizes(config, lambda candidate: estimate_search(candidate, task, device))
    search = make_search(config, task, device)
    if initial_genomes is not None:  # `QdSearch(initial_genomes=...)` would copy them
        search.state.initial.set_queue(initial_genomes.to(device))
    evaluator = open_evaluator(config, task, device, on_progress=on_progress, on_note=on_note)
    return QdSearchLoop(config, task, search, evaluator)
