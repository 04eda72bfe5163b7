"""One search of `mlscale qd study`, as a job of an execution engine.

An interrupted job continues from its last checkpoint, or from the start if it has none, and logs
only the records that are missing.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import from_dict
from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.rl.qd.driver import make_search_loop
from mlscale.rl.qd.evolution import QdSearchLoop
from mlscale.rl.qd.held_out import evaluate_elites
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.study.config import CHEAP_TASKS, uses_cpu_time
from mlscale.rl.qd.tasks.quadruped import QuadrupedTask

NUM_CURVE_POINTS = 32
WARMUP_GENERATIONS = 3
"""Untimed generations, because the first calls load code and allocate memory."""
PROGRESS_INTERVAL_S = 0.5
"""Minimum time between a job's progress reports, which are also its heartbeats."""


def search_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Run one search and yield the archive metrics that are not yet logged; see `WorkFunction`."""
    config = from_dict(RunConfig, payload["settings"], where="job settings")
    directory = Path(payload["folder"]) if payload["folder"] else None
    _warm_up(config, payload["device"])
    search = make_search_loop(config, payload["device"])
    try:
        if isinstance(search.task, QuadrupedTask):
            search.task.warm_up(config.batch_size, payload["device"])
        yield None
        yield from _run_search(search, config, payload["device"], directory, finished)
    finally:
        search.close()


def _warm_up(config: RunConfig, device: str) -> None:
    """Run a few generations of the search algorithm, on the arm if the task may be slow."""
    if config.task not in CHEAP_TASKS:
        config = RunConfig(
            search=config.search, batch_size=config.batch_size, evaluations=config.evaluations
        )
    budget = min(WARMUP_GENERATIONS * config.batch_size, config.evaluations)
    search = make_search_loop(replace(config, evaluations=budget), device)
    while search.step < budget:
        search.advance()
    search.close()


def _run_search(
    search: QdSearchLoop,
    config: RunConfig,
    device: str,
    directory: Path | None,
    finished: Sequence[Record],
) -> Iterator[Record | Progress]:
    """Spend the evaluation budget, with a record after each of `NUM_CURVE_POINTS` equal parts."""
    last_logged = max((int(str(record["step"])) for record in finished), default=0)
    seconds, last_point = _restore(search, directory, last_logged) if directory else (0.0, 0)
    clock = time.process_time if uses_cpu_time(config.task, device) else time.perf_counter
    saved_s = time.monotonic()
    reported_s = -math.inf
    while search.step < config.evaluations:
        start = clock()
        search.advance()
        seconds += clock() - start
        part, last_part = (
            step * NUM_CURVE_POINTS // config.evaluations for step in (search.step, last_point)
        )
        if part > last_part:
            last_point = search.step
            if search.step > last_logged:
                yield _make_record(search, config, seconds)
        if search.step == config.evaluations:
            break  # the driver may remove the checkpoints as soon as it has the last record
        if directory and time.monotonic() - saved_s >= config.checkpoint_every_s:
            tensors, state = search.state_dict()
            state = {**state, "job": {"seconds": seconds, "last_point": last_point}}
            save_checkpoint(directory, search.step, tensors, state)
            saved_s = time.monotonic()
        if time.monotonic() - reported_s >= PROGRESS_INTERVAL_S:
            reported_s = time.monotonic()
            yield Progress({"evaluations": search.step})


def _restore(search: QdSearchLoop, directory: Path, last_logged: int) -> tuple[float, int]:
    """Load the latest checkpoint whose records were all logged, if there is one.

    Returns:
        The time that the search has taken so far, and the step of its last record.
    """
    for step in reversed(list_checkpoint_steps(directory)):
        tensors, state = load_checkpoint(directory, step)
        job = state.pop("job")
        if job["last_point"] <= last_logged:
            search.load_state_dict(tensors, state)
            return job["seconds"], job["last_point"]
    return 0.0, 0


def _make_record(search: QdSearchLoop, config: RunConfig, seconds: float) -> Record:
    record: Record = {"batch_size": config.batch_size, "seed": config.seed, **search.get_metrics()}
    record["seconds"] = round(seconds, 6)
    if "physics" in search.task.protocol:
        record["physics"] = search.task.protocol["physics"]
    if search.step == config.evaluations:
        record["outcome"] = "finished"
        task = search.task
        if num_below := search.archive.count_below(task.offset):
            is_clamped = task.is_offset_known and not task.is_benchmark
            record["num_counted_as_zero" if is_clamped else "num_below_offset"] = num_below
        if score := evaluate_elites(config, search):
            record |= {f"held_out_{name}": value for name, value in score._asdict().items()}
    return record
