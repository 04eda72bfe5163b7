"""A grid of jobs: finished ones are skipped, the others run, and failures keep the rest's result.

A study makes its jobs, runs them with `run_grid`, summarizes the run's records and returns
`ended.checked(result)`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.engine.jobs import (
    Failed,
    Finished,
    Job,
    Lost,
    Progressed,
    Record,
    Recorded,
)
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.files import remove_written

if TYPE_CHECKING:
    from mlscale.core.engine.jobs import Engine, Event
    from mlscale.core.results import Result, Status
    from mlscale.core.runs import Run

HOPELESS_FAILURES = 3
"""When the first jobs all fail and nothing was ever recorded, the others are not tried."""
MAX_NAMED = 6


def has_outcome(job: Job, records: Sequence[Record]) -> bool:
    """Return whether a training run has said what it came to."""
    del job
    return any("outcome" in record for record in records)


def remove_checkpoints(job: Job) -> None:
    """Remove the folder of checkpoints that a job's payload names, if it names one."""
    if job.payload.get("folder"):
        remove_written(Path(job.payload["folder"]))


@dataclass(frozen=True, slots=True, kw_only=True)
class Grid:
    """Jobs of one kind, and how their records are read.

    Attributes:
        work: The `Work` function, as "module:function".
        jobs: All of them, finished ones included.
        key_of: From a record to the key of its job; raises KeyError for what is no such record.
        is_done: Whether a job with these records is finished.
        tidy: Removes what a job needs only until it is finished.
        what: The jobs, in a word or two.
    """

    work: str
    jobs: Sequence[Job]
    key_of: Callable[[Mapping[str, Any]], str]
    is_done: Callable[[Job, Sequence[Record]], bool] = has_outcome
    tidy: Callable[[Job], None] = remove_checkpoints
    what: str = "training runs"

    def finished(self, run: Run) -> dict[str, list[Record]]:
        """Return a run's records by the key of their job; those of other jobs are left out.

        Raises:
            UserError: A record is of another kind.
        """
        found: dict[str, list[Record]] = {job.key: [] for job in self.jobs}
        for number, record in enumerate(run.records, start=1):
            try:
                key = self.key_of(record)
            except KeyError:
                raise UserError(
                    f"{run.path}/metrics.jsonl: line {number} is not a record of {run.study}",
                    "delete that line to resume without it, or start again in another directory",
                ) from None
            if key in found:
                found[key].append(record)
        return found


@dataclass(frozen=True, slots=True)
class Ended:
    """How a grid ended.

    Attributes:
        failures: The jobs that failed.
        num_jobs: Of the whole grid.
        what: The jobs, in a word or two.
    """

    failures: Sequence[Failed]
    num_jobs: int
    what: str

    @property
    def status(self) -> Status:
        """The status of the result."""
        return "failed" if self.failures else "complete"

    def checked(self, result: Result) -> Result:
        """Return the result, or raise the first failure with it as `partial`.

        Raises:
            UserError: The first job that failed did so by the user's mistake.
            WorkFailed: It failed otherwise.
        """
        if not self.failures:
            return result
        first = self.failures[0]
        kind = UserError if isinstance(first.error, UserError) else WorkFailed
        others = ""
        if self.num_jobs > 1:
            keys = [failure.job.key for failure in self.failures]
            named = "; ".join(keys[:MAX_NAMED]) + ("; ..." if len(keys) > MAX_NAMED else "")
            others = f" ({len(keys)} of {self.num_jobs} {self.what} failed: {named})"
        error = kind(f"{first.job.key}: {first.error.message}{others}", first.error.hint)
        if result.tables or kind is WorkFailed:
            error.partial = result
        error.worker_traceback = first.traceback
        raise error


def run_grid(
    run: Run,
    grid: Grid,
    engine: Engine,
    *,
    take: Callable[[Event], None],
    begin: Callable[[], None] | None = None,
) -> Ended:
    """Run the jobs that are not finished, logging what they record.

    Args:
        run: Has the records of earlier processes and takes new ones; notes what was skipped,
            lost, failed or diverged (a record whose `outcome` is "diverged" says `why`).
        grid: The jobs.
        engine: Runs them.
        take: Gets every event, records after they were logged; for progress.
        begin: Called before the first new record is logged, once nothing can be refused any
            more: the place to write files that belong to the run.
    """
    finished = grid.finished(run)
    waiting = [job for job in grid.jobs if not grid.is_done(job, finished[job.key])]
    if len(waiting) < len(grid.jobs):
        num_done = len(grid.jobs) - len(waiting)
        run.note(f"{num_done} of {len(grid.jobs)} {grid.what} are finished already")
    failures: list[Failed] = []
    if not waiting:
        return Ended(failures, len(grid.jobs), grid.what)
    with closing(engine.run(grid.work, waiting, finished)) as events:
        for event in events:
            if isinstance(event, Recorded):
                if begin is not None:
                    begin()
                    begin = None
                run.log(event.record)
            elif isinstance(event, Finished):
                grid.tidy(event.job)
            _note(run, event, failures)
            take(event)
            if len(failures) == HOPELESS_FAILURES < len(waiting) and not run.records:
                run.note(f"stopped: the first {HOPELESS_FAILURES} {grid.what} all failed")
                break
    return Ended(failures, len(grid.jobs), grid.what)


def _note(run: Run, event: Event, failures: list[Failed]) -> None:
    """Say what went wrong, once for each reason, and add to the failures."""
    if isinstance(event, Recorded) and event.record.get("outcome") == "diverged":
        run.note(f"{event.job.key}: {event.record['why']}")
    elif isinstance(event, Lost):
        run.note(f"{event.job.key}: the worker {event.reason}; the job resumes in another")
    elif isinstance(event, Failed):
        if event.error.message not in {failure.error.message for failure in failures}:
            run.note(f"{event.job.key} failed: {event.error.message}")
        failures.append(event)


class GridProgress:
    """Tells a run's reporter how much of all jobs together is done, and how fast it goes.

    Args:
        run: The run.
        unit: The number by which jobs say how far they are, as in "step".
        sizes: That number at a job's end, by the job's key.
    """

    def __init__(self, run: Run, unit: str, sizes: Mapping[str, int]) -> None:
        self._reporter = run.reporter
        self._unit, self._sizes = unit, sizes
        self._done: dict[str, float] = {}
        self._began_s = time.monotonic()

    def take(self, event: Event) -> None:
        """Take in an event of the engine."""
        if isinstance(event, Progressed):
            self._done[event.job.key] = float(event.values[self._unit] or 0)
        elif isinstance(event, Finished):
            self._done[event.job.key] = self._sizes[event.job.key]
        else:
            return
        done, total = sum(self._done.values()), sum(self._sizes.values())
        rate = done / max(time.monotonic() - self._began_s, 1e-3)
        speed = f", {rate:,.0f} {self._unit.removesuffix('s')}s/s" if rate >= 1 else ""
        self._reporter.progress(done, total, f"{event.job.key}{speed}")
