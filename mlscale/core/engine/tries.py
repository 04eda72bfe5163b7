"""Driver-side state of a job: its attempts, its records and the time since its last heartbeat."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.engine.jobs import (
    Failed,
    Finished,
    Lost,
    Progress,
    Progressed,
    Recorded,
)
from mlscale.core.engine.work import DoneMessage, FailureMessage
from mlscale.core.errors import MlscaleError, WorkFailed
from mlscale.core.inputs.recorder import InputReport, get_active_recorder

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.engine.jobs import Event, Job, Record
    from mlscale.core.engine.work import WorkerMessage


def get_poll_interval_s(silence_limit_s: float) -> float:
    """Return how many seconds an engine waits for messages between heartbeat checks.

    Time without a heartbeat is summed over these waits rather than read from the clock, so that a
    suspended (Ctrl-Z) or busy driver does not time out healthy jobs.
    """
    return min(1.0, silence_limit_s / 4)


class JobAttempts:
    """Tracks one job across its attempts and converts worker messages into events.

    Attributes:
        job: The tracked job.
        records: All records so far, starting with those of earlier runs.
        is_done: Whether the job has finished or failed.
        has_started: Whether the current attempt has sent any message.
        silent_s: Seconds that the engine has waited since the current attempt's last message.
    """

    def __init__(self, job: Job, records: Sequence[Record], max_attempts: int) -> None:
        self.job = job
        self.records = list(records)
        self.is_done = False
        self.has_started = False
        self.silent_s = 0.0
        self._attempt = 0
        self._max_attempts = max_attempts
        self._inputs = get_active_recorder()

    def start_attempt(self) -> None:
        """Start a new attempt and reset its heartbeat timer."""
        self._attempt += 1
        self.has_started = False
        self.silent_s = 0.0

    def handle_message(self, message: WorkerMessage) -> Event | None:
        """Process a worker's message and return the corresponding event, if any."""
        self.has_started = True
        self.silent_s = 0.0
        if self.is_done or message is None:
            return None
        if isinstance(message, InputReport):
            return self._check_inputs(message)
        if isinstance(message, Progress):
            return Progressed(self.job, message.values)
        if isinstance(message, DoneMessage):
            self.is_done = True
            return Finished(self.job)
        if isinstance(message, FailureMessage):
            self.is_done = True
            return Failed(self.job, message.error, message.traceback)
        self.records.append(message)
        return Recorded(self.job, message)

    def _check_inputs(self, report: InputReport) -> Failed | None:
        """Record a worker's inputs, and fail the job if they differ from the run's."""
        try:
            if self._inputs is not None:
                self._inputs.merge(report)
        except MlscaleError as error:
            self.is_done = True
            return Failed(self.job, error)
        return None

    def handle_worker_loss(self, reason: str) -> Lost | Failed:
        """Handle a worker's death: retry the job, or fail it once its attempts are exhausted."""
        if self._attempt < self._max_attempts:
            return Lost(self.job, self._attempt, reason)
        self.is_done = True
        if self._attempt == 1:
            return Failed(self.job, WorkFailed(f"the job's worker {reason}"))
        message = f"the job's worker died {self._attempt} times; the last one {reason}"
        return Failed(self.job, WorkFailed(message))

    def fail_on_timeout(self, limit_s: float) -> Failed:
        """Fail the job because its worker sent no heartbeat within `limit_s` seconds."""
        self.is_done = True
        return Failed(
            self.job,
            WorkFailed(
                f"the job sent no heartbeat for {limit_s:g} s",
                "the job is hung or a step is too slow; raise silence_limit_s in a --config file",
            ),
        )


def tries_of(
    jobs: Sequence[Job], finished: Mapping[str, Sequence[Record]], max_attempts: int
) -> list[JobAttempts]:
    """Create a `JobAttempts` tracker for each job.

    Raises:
        ValueError: The job keys are not unique.
    """
    if len({job.key for job in jobs}) != len(jobs):
        raise ValueError("job keys must be unique, but two jobs have the same key")
    return [JobAttempts(job, finished.get(job.key, ()), max_attempts) for job in jobs]
