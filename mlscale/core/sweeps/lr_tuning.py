"""Learning rate tuning in seed sweeps, and the warning about a best rate at the grid's edge."""

from __future__ import annotations

import statistics
from dataclasses import replace
from typing import TYPE_CHECKING

from mlscale.core.runs.reporter import WarningNote
from mlscale.core.sweeps.seed_sweep import LR_SELECTION_METHOD, is_job_complete

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from mlscale.core.runs.run import Run
    from mlscale.core.sweeps.grid import GridOutcome, JobGrid
    from mlscale.core.sweeps.seed_sweep import SeedSweep

LR_AXIS = "lr"


def run_tuned_sweep(
    run: Run,
    sweep: SeedSweep,
    grid: JobGrid,
    run_jobs: Callable[[JobGrid], GridOutcome],
    *,
    num_tuning_seeds: int | None,
) -> GridOutcome:
    """Try every learning rate on the first seeds, then run the other seeds at the best rates.

    `select_best_lr` then selects these rates too, because they have the most completed seeds.

    Args:
        run: Has the records of the training runs.
        sweep: A sweep over two axes: "lr" and the method.
        grid: The jobs of the whole sweep.
        run_jobs: Runs the unfinished jobs of a grid.
        num_tuning_seeds: Number of seeds that try every learning rate. None runs the whole grid.
    """
    if num_tuning_seeds is None or num_tuning_seeds >= len(sweep.seeds):
        return run_jobs(grid)
    (method_axis,) = sweep.axes.keys() - {LR_AXIS}
    methods = sweep.axes[method_axis]
    lrs = sweep.axes[LR_AXIS]
    tuning = replace(sweep, seeds=sweep.seeds[:num_tuning_seeds])

    def get_keys(method: str, lr: float, seeds: range) -> set[str]:
        return {sweep.get_key({method_axis: method, LR_AXIS: lr, "seed": seed}) for seed in seeds}

    keys = {key for method in methods for lr in lrs for key in get_keys(method, lr, tuning.seeds)}
    if not keys <= _find_finished_jobs(run, grid):
        outcome = run_jobs(_select_jobs(run, grid, keys))
        if outcome.failures:
            return outcome
        grid = replace(grid, reports_finished_jobs=False)
    for method in methods:
        if (lr := _find_best_lr(run, tuning, {method_axis: method})) is not None:
            keys |= get_keys(method, lr, sweep.seeds)
    return run_jobs(_select_jobs(run, grid, keys))


def _find_finished_jobs(run: Run, grid: JobGrid) -> set[str]:
    records = grid.group_records(run)
    return {job.key for job in grid.jobs if grid.is_done(job, records[job.key])}


def _select_jobs(run: Run, grid: JobGrid, keys: Collection[str]) -> JobGrid:
    """Restrict a grid to the given jobs and the finished ones, whose saved models it manages."""
    selected = {*keys, *_find_finished_jobs(run, grid)}
    return replace(grid, jobs=[job for job in grid.jobs if job.key in selected])


def _find_best_lr(run: Run, sweep: SeedSweep, method: Mapping[str, str]) -> float | None:
    """Apply the rule of `select_best_lr` to a method's records. None if every run diverged."""
    costs: dict[float, tuple[int, float]] = {}
    for lr in sweep.axes[LR_AXIS]:
        runs = sweep.group_by_seed(run.records, is_job_complete, **method, lr=lr)
        losses = [records[-1]["validation_loss"] for records in runs.values()]
        if losses:
            costs[lr] = -len(losses), statistics.fmean(losses)
    return min(costs, key=costs.__getitem__, default=None)


def describe_lr_selection(num_seeds: int, num_tuning_seeds: int | None) -> str:
    """Describe how each method's learning rate was selected, for a result's protocol."""
    if num_tuning_seeds is None or num_tuning_seeds >= num_seeds:
        return LR_SELECTION_METHOD
    seeds = "seed" if num_tuning_seeds == 1 else f"{num_tuning_seeds} seeds"
    return f"{LR_SELECTION_METHOD} on the first {seeds}"


def warn_if_lr_at_edge(run: Run, best_lrs: Mapping[str, float], lrs: Sequence[float]) -> None:
    """Warn about the methods whose best learning rate is the smallest or largest of several.

    Args:
        run: Receives the warnings.
        best_lrs: The selected learning rate of each method, by name.
        lrs: The learning rates that were tried.
    """
    if len(set(lrs)) < 2:
        return
    edges = (min(lrs), "smallest", "lower"), (max(lrs), "largest", "higher")
    for edge, superlative, comparative in edges:
        if names := [name for name, lr in best_lrs.items() if lr == edge]:
            run.note(
                WarningNote(
                    f"the best learning rate is the {superlative} of the grid ({edge:g}) for "
                    f"{', '.join(names)}; add a {comparative} one to --lrs and resume the run"
                )
            )
