"""`mlscale qd study`: the same number of evaluations in batches of many sizes.

A search is a job and a function of its seed alone: one that was cut off starts again, comes to the
same archive, and records what is missing.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from mlscale.core.config import from_dict, to_dict
from mlscale.core.devices import devices_for_jobs, resolve_device
from mlscale.core.engine.jobs import Job, Progress, Record
from mlscale.core.engine.make import engine_for
from mlscale.core.grid import Grid, GridProgress, run_grid
from mlscale.rl.qd.config import RunConfig
from mlscale.rl.qd.run import make_evolution
from mlscale.rl.qd.study.results import compare

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run
    from mlscale.rl.qd.config import StudyConfig

WORK = "mlscale.rl.qd.study.run:search_job"
NUM_POINTS = 32
"""Of a curve."""
WARM_UP = 3
"""Generations before the clock starts: first calls load code and take memory."""


def run(config: StudyConfig, run: Run) -> Result:
    """Run the searches that are missing and compare all of them.

    Raises:
        UserError: A batch or the archive does not fit into memory.
        WorkFailed: A search failed; `partial` holds the result of those that did not.
    """
    run.device = device = resolve_device(config.device)
    devices = devices_for_jobs(device)
    largest = config.search_of(max(config.batches), config.seed)
    make_evolution(largest, devices[0])  # refused here, not once in every job

    # One job per batch size and seed
    pairs = [(batch, seed) for seed in _seeds(config) for batch in config.batches]
    jobs = [
        Job(
            _key(batch, seed),
            {
                "settings": to_dict(config.search_of(batch, seed)),
                "device": devices[number % len(devices)],
            },
        )
        for number, (batch, seed) in enumerate(pairs)
    ]
    grid = Grid(
        work=WORK,
        jobs=jobs,
        key_of=lambda record: _key(record["batch"], record["seed"]),
        what="searches",
    )
    progress = GridProgress(run, "evaluations", {job.key: config.evaluations for job in jobs})

    # Search, then compare everything that is finished
    ended = run_grid(run, grid, engine_for(config, devices, ("torch",)), take=progress.take)
    return ended.checked(compare(config, run, status=ended.status))


def _seeds(config: StudyConfig) -> range:
    return range(config.seed, config.seed + config.seeds)


def _key(batch: int, seed: int) -> str:
    return f"batch {batch:,}/{seed}"


def search_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Search, and record the archive's worth along the way."""
    config = from_dict(RunConfig, payload["settings"], where="settings of the job")
    device = payload["device"]
    warm_up = make_evolution(config, device)
    for _ in range(min(WARM_UP, config.evaluations // config.batch)):
        warm_up.advance()
    del warm_up
    evolution = make_evolution(config, device)
    # CPU time is the same on a busy machine; a GPU's work is not in it
    clock = time.process_time if device == "cpu" else time.perf_counter
    seconds, num_points, num_recorded = 0.0, 0, 0
    while evolution.step < config.evaluations:
        began = clock()
        evolution.advance()
        seconds += clock() - began
        if evolution.step * NUM_POINTS < (num_points + 1) * config.evaluations:
            continue
        num_points = evolution.step * NUM_POINTS // config.evaluations
        record: Record = {"batch": config.batch, "seed": config.seed, **evolution.measured()}
        record["seconds"] = round(seconds, 6)
        if evolution.step == config.evaluations:
            record["outcome"] = "finished"
        if num_recorded >= len(finished):
            yield record
        num_recorded += 1
        yield Progress({"evaluations": evolution.step})
