"""Recording which custom methods a sweep's jobs use, and restarting those that were corrected."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from mlscale.core.engine.jobs import Job
from mlscale.core.errors import UserError, format_truncated_list
from mlscale.core.inputs.fingerprints import get_input_name
from mlscale.core.inputs.methods import SHARED, MethodInputs, get_method_key
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.grid import JobGrid
from mlscale.core.sweeps.names import FILE_PREFIX
from mlscale.core.trackers.base import record_restart
from mlscale.core.user_code.trust import is_class_reference

MAX_LISTED_RESTARTS = 2


def select_custom_methods(names: Iterable[str]) -> tuple[str, ...]:
    """Return the value of `Job.methods`: the names that refer to the user's files."""
    return tuple(name for name in names if name.startswith(FILE_PREFIX) or is_class_reference(name))


def prepare_custom_methods(run: Run, grid: JobGrid) -> None:
    """Discard the work of outdated jobs, and record the files of every job before it starts.

    Raises:
        UserError: The checkpoints of an outdated job cannot be deleted.
    """
    recorder = run.inputs
    if recorder is None or recorder.methods is None:
        return
    sweep = recorder.methods
    records = grid.group_records(run)
    pending = [job for job in grid.jobs if not grid.is_done(job, records[job.key])]
    _discard_work(run, grid, [job for job in pending if job.key in sweep.outdated_jobs])
    sweep.outdated_jobs = [key for key in sweep.outdated_jobs if key not in records]

    recorder.update_code(SHARED)
    shared_code = sweep.by_method[SHARED].references
    for methods in dict.fromkeys(job.methods for job in grid.jobs if job.methods):
        key = get_method_key(methods)
        paths = [name.removeprefix(FILE_PREFIX) for name in methods if name.startswith(FILE_PREFIX)]
        code = [name for name in methods if not name.startswith(FILE_PREFIX)]
        method = sweep.by_method.setdefault(key, MethodInputs(references=[*shared_code, *code]))
        recorder.update_code(key)
        recorder.assign(key, (get_input_name(Path(path)) for path in paths))
        unfinished = [job.key for job in pending if job.methods == methods]
        method.jobs = sorted({*method.jobs, *unfinished})
        if len(unfinished) < sum(job.methods == methods for job in grid.jobs):
            method.has_result = True
    recorder.save()


def _discard_work(run: Run, grid: JobGrid, jobs: Sequence[Job]) -> None:
    """Delete the checkpoints and records of some jobs. After a kill, this is simply repeated."""
    for job in jobs:
        grid.cleanup(job)
        if (folder := job.payload.get("folder")) and Path(folder).exists():
            raise UserError(
                f"cannot delete {folder}, whose checkpoints are from before a correction",
                "move that directory elsewhere",
            )
    keys = {job.key for job in jobs}
    record_keys = list(map(grid.get_job_key, run.records))
    if started := sorted(keys.intersection(record_keys)):
        listed = format_truncated_list(started, MAX_LISTED_RESTARTS, "; ")
        run.note(f"restarting the unfinished {grid.job_label} whose files have changed: {listed}")
        if run.path is not None:
            record_restart(run.path)
    run.remove_records({index for index, key in enumerate(record_keys) if key in keys})
