"""`mlscale qd study`: runs MAP-Elites with several batch sizes and the same evaluation budget.

Each search is a job that is deterministic given its seed. An interrupted job restarts from scratch,
reproduces the same archive and logs the missing records.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import list_job_devices
from mlscale.core.engine.factory import make_job_engine
from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.size_checks import fit_sweep, override
from mlscale.core.sweep import run_sweep
from mlscale.rl.qd.memory import estimate_search
from mlscale.rl.qd.run import make_search_loop
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.study.report import write_report
from mlscale.rl.qd.study.results import compare_batch_sizes, make_sweep
from mlscale.rl.qd.tasks.registry import make_task

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.allocations import Allocation
    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.qd.study.config import StudyConfig

JOB_FUNCTION_PATH = "mlscale.rl.qd.study.run:search_job"
NUM_CURVE_POINTS = 32
WARMUP_GENERATIONS = 3
"""Untimed generations, because the first calls load code and allocate memory."""


def run(config: StudyConfig, run: Run) -> Result:
    """Run the unfinished MAP-Elites searches and compare QD-scores across batch sizes.

    Raises:
        UserError: A batch or the archive does not fit in memory.
        WorkFailed: A search failed; `partial` holds the results of the others.
    """
    engine = make_job_engine(config, ("torch",))
    largest = config.make_run_config(max(config.batches), config.seed)
    task, device = make_task(largest), engine.device or "cpu"

    def estimate(study: StudyConfig) -> list[Allocation]:
        search = override(largest, batch=max(study.batches), cells=study.cells)
        return estimate_search(search, task, device)

    engine = fit_sweep(config, run, engine, estimate, jobs_per_seed=len(config.batches))
    if not engine.is_remote:  # fail here rather than in every job
        make_search_loop(largest, list_job_devices(engine.device or "cpu")[0])

    def make_payload(batch: int, seed: int) -> dict[str, Any]:
        return {"settings": to_dict(config.make_run_config(batch, seed))}

    sweep = make_sweep(config)
    grid = sweep.make_grid(JOB_FUNCTION_PATH, sweep.make_jobs(make_payload))
    outcome = run_sweep(run, grid, engine, unit="evaluations", job_size=config.evaluations)
    result = compare_batch_sizes(config, run, status=outcome.status)
    if config.report and run.path is not None and result.tables["batches"]:
        write_report(run, result)
    return outcome.raise_on_failure(result)


def search_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Run one search and yield the archive metrics that are not yet logged; see `Work`."""
    config = from_dict(RunConfig, payload["settings"], where="job settings")
    device = payload["device"]
    warmup_search = make_search_loop(config, device)
    for _ in range(min(WARMUP_GENERATIONS, config.evaluations // config.batch)):
        warmup_search.advance()
    del warmup_search
    evolution = make_search_loop(config, device)
    # CPU time is robust to machine load, but does not include GPU work.
    clock = time.process_time if device == "cpu" else time.perf_counter
    seconds, num_points, num_recorded = 0.0, 0, 0
    while evolution.step < config.evaluations:
        start = clock()
        evolution.advance()
        seconds += clock() - start
        if evolution.step * NUM_CURVE_POINTS < (num_points + 1) * config.evaluations:
            continue
        num_points = evolution.step * NUM_CURVE_POINTS // config.evaluations
        record: Record = {"batch": config.batch, "seed": config.seed, **evolution.get_metrics()}
        record["seconds"] = round(seconds, 6)
        if evolution.step == config.evaluations:
            record["outcome"] = "finished"
        if num_recorded >= len(finished):
            yield record
        num_recorded += 1
        yield Progress({"evaluations": evolution.step})
