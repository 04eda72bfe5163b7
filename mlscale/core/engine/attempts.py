"""Driver-side state of a job: its attempts, its records and the time since its last heartbeat."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from mlscale.core.engine.job_files import FileChunk, check_file_name
from mlscale.core.engine.jobs import (
    Job,
    JobEvent,
    JobFailed,
    JobFiles,
    JobFilesReceived,
    JobFinished,
    JobProgressed,
    JobRecorded,
    Progress,
    Record,
    WorkerLost,
)
from mlscale.core.engine.work import JobDoneMessage, JobFailureMessage, WorkerMessage
from mlscale.core.errors import MlscaleError, WorkFailed
from mlscale.core.inputs.methods import get_method_key
from mlscale.core.inputs.recorder import WorkerInputReport, get_active_recorder
from mlscale.core.resources.graph_outcomes import GraphOutcome, report_graph_outcome


def get_poll_interval_s(heartbeat_timeout_s: float) -> float:
    """Return how many seconds an engine waits for messages between heartbeat checks.

    Time without a heartbeat is summed over these waits rather than read from the clock, so that a
    suspended (Ctrl-Z) or busy driver does not time out healthy jobs.
    """
    return min(1.0, heartbeat_timeout_s / 4)


class JobAttempts:
    """Tracks one job across its attempts and converts worker messages into events.

    Attributes:
        job: The tracked job, with the devices of the current attempt in its payload.
        devices: The devices of the current attempt, if the engine assigns any.
        records: All records so far, starting with those of earlier runs.
        is_done: Whether the job has finished or failed.
        has_started: Whether the current attempt has sent any message.
        silent_s: Seconds that the engine has waited since the current attempt's last message.
    """

    def __init__(self, job: Job, records: Sequence[Record], max_attempts: int) -> None:
        self.job = job
        self.devices: tuple[str, ...] = ()
        self.records = list(records)
        self.is_done = False
        self.has_started = False
        self.silent_s = 0.0
        self._attempt = 0
        self._chunks: dict[str, list[bytes]] = {}
        self._max_attempts = max_attempts
        self._inputs = get_active_recorder()

    def start_attempt(self, devices: tuple[str, ...] = ()) -> None:
        """Start a new attempt on the given devices and reset its heartbeat timer."""
        self.devices = devices
        if devices:
            payload = {**self.job.payload, "device": devices[0], "devices": devices}
            self.job = replace(self.job, payload=payload)
        self._chunks.clear()
        self._attempt += 1
        self.has_started = False
        self.silent_s = 0.0

    def cancel_attempt(self) -> None:
        """Do not count the current attempt, which ended before the job could run."""
        self._attempt -= 1

    def handle_message(self, message: WorkerMessage) -> JobEvent | None:
        """Process a worker's message and return the corresponding event, if any."""
        self.has_started = True
        self.silent_s = 0.0
        if self.is_done or message is None:
            return None
        if isinstance(message, WorkerInputReport):
            return self._check_inputs(message)
        if isinstance(message, GraphOutcome):
            report_graph_outcome(message)
            return None
        if isinstance(message, FileChunk):
            return self._add_chunk(message)
        if isinstance(message, Progress):
            return JobProgressed(self.job, message.values)
        if isinstance(message, JobDoneMessage):
            self.is_done = True
            return JobFinished(self.job)
        if isinstance(message, JobFailureMessage):
            self.is_done = True
            return JobFailed(self.job, message.error, message.traceback)
        self.records.append(message)
        return JobRecorded(self.job, message)

    def _add_chunk(self, chunk: FileChunk) -> JobFilesReceived | JobFailed | None:
        """Collect a part of the job's files, and return them once they are complete."""
        try:
            check_file_name(chunk.name, chunk.directory)
        except MlscaleError as error:
            self.is_done = True
            return JobFailed(self.job, error)
        self._chunks.setdefault(chunk.name, []).append(chunk.content)
        if not chunk.is_last:
            return None
        contents = {name: b"".join(self._chunks.pop(name)) for name in list(self._chunks)}
        return JobFilesReceived(self.job, JobFiles(contents, chunk.directory))

    def _check_inputs(self, report: WorkerInputReport) -> JobFailed | None:
        """Record a worker's inputs, and fail the job if they differ from the run's."""
        try:
            if self._inputs is not None:
                self._inputs.merge(report, get_method_key(self.job.methods))
        except MlscaleError as error:
            self.is_done = True
            return JobFailed(self.job, error)
        return None

    def handle_worker_loss(self, reason: str) -> WorkerLost | JobFailed:
        """Handle a worker's death: retry the job, or fail it once its attempts are exhausted."""
        if self._attempt < self._max_attempts:
            return WorkerLost(self.job, self._attempt, reason)
        self.is_done = True
        self._chunks.clear()
        if self._attempt == 1:
            return JobFailed(self.job, WorkFailed(f"the job's worker {reason}"), exit_reason=reason)
        message = f"the job's worker died {self._attempt} times; the last one {reason}"
        return JobFailed(self.job, WorkFailed(message), exit_reason=reason)

    def fail_on_timeout(self, limit_s: float) -> JobFailed:
        """Fail the job because its worker sent no heartbeat within `limit_s` seconds."""
        self.is_done = True
        return JobFailed(
            self.job,
            WorkFailed(
                f"the job sent no heartbeat for {limit_s:g} s",
                "the job is hung or a step is too slow; raise timeout in a --config file",
            ),
            has_timed_out=True,
        )


def create_job_attempts(
    jobs: Sequence[Job], finished: Mapping[str, Sequence[Record]], max_attempts: int
) -> list[JobAttempts]:
    """Create a `JobAttempts` tracker for each job.

    Raises:
        ValueError: The job keys are not unique.
    """
    if len({job.key for job in jobs}) != len(jobs):
        raise ValueError("job keys must be unique, but two jobs have the same key")
    return [JobAttempts(job, finished.get(job.key, ()), max_attempts) for job in jobs]
