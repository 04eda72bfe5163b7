"""The Ray engine, which runs each attempt of a job as a streaming task on a Ray cluster."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import threading
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.engine.attempts import JobAttempts, create_job_attempts, get_poll_interval_s
from mlscale.core.engine.jobs import JobFailed, WorkerLost
from mlscale.core.engine.ray_isolation import isolate_ray, override_attribute, override_environment
from mlscale.core.engine.ray_worker import WorkerStarted, create_driver_context, run_job_in_context
from mlscale.core.engine.work import make_failure_message
from mlscale.core.environment import get_default_num_workers
from mlscale.core.errors import UserError, WorkFailed, summarize_error

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Mapping, Sequence

    from mlscale.core.engine.jobs import Job, JobEvent, Record

# Records are small and bypass the object store, so a local cluster needs only a minimal one.
_LOCAL_STORE_BYTES = 100_000_000

_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_CONNECT_TIMEOUT_S = 20.0
_MIN_START_TIMEOUT_S = 60.0  # Startup is slow regardless of the heartbeat timeout.

_DEFAULT_ENV = {
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",  # jobs that request no GPU still see all GPUs
    "PYTHONBREAKPOINT": "",  # `ray.init` overwrites it; listed so that it is restored
}


@dataclass(slots=True)
class _TaskQueue:
    """Driver-side state of one call to `RayEngine.run`.

    Attributes:
        waiting: Jobs that have not been submitted. The last one is submitted next.
        running: Submitted jobs, by result stream.
        workers: The worker of each stream that has started.
        idle_s: Seconds that the driver has waited while the cluster ran none of its jobs.
    """

    waiting: list[JobAttempts]
    running: dict[Any, JobAttempts] = field(default_factory=dict)
    workers: dict[Any, WorkerStarted] = field(default_factory=dict)
    idle_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RayEngine:
    """Engine that runs jobs on a Ray cluster with the driver's working directory and import path.

    A job fails if its worker has a different mlscale installation, or does not share the job's
    output directory (the payload key "folder") with the driver.

    Attributes:
        address: Cluster address. Default: RAY_ADDRESS, or a new instance that is confined to this
            machine (see `isolate_ray`).
        num_workers: Maximum number of jobs submitted at a time. Default: all jobs.
        threads_per_worker: Number of CPUs reserved for each job, and of threads that it may use.
        max_attempts: Number of worker deaths after which a job fails.
        silence_limit_s: Heartbeat timeout in seconds, counted once a job has started. It also
            limits how long the cluster may leave all jobs pending.
    """

    address: str | None = None
    num_workers: int | None = None
    threads_per_worker: int = 1
    max_attempts: int = 3
    silence_limit_s: float = 600.0

    def run(
        self, work: str, jobs: Sequence[Job], finished: Mapping[str, Sequence[Record]]
    ) -> Generator[JobEvent]:
        """Run the jobs on the Ray cluster and yield their events. See `Engine.run`."""
        waiting = create_job_attempts(jobs, finished, self.max_attempts)[::-1]
        max_running = self.num_workers or len(waiting)
        with self._open_cluster() as ray, create_driver_context(jobs) as context:
            remote = ray.remote(
                num_cpus=self.threads_per_worker,
                num_returns="streaming",
                max_retries=0,  # A retry by Ray would repeat the finished records.
            )(run_job_in_context)
            tasks = _TaskQueue(waiting)
            running = tasks.running
            try:
                while waiting or running:
                    while waiting and len(running) < max_running:
                        attempts = waiting.pop()
                        attempts.start_attempt()
                        stream = remote.remote(
                            context,
                            work,
                            attempts.job.payload,
                            attempts.records,
                            self.threads_per_worker,
                        )
                        running[stream] = attempts
                    yield from self._poll_tasks(ray, tasks)
            finally:
                for stream in reversed(
                    running
                ):  # Newest first, so no pending task takes a freed CPU.
                    ray.cancel(stream, force=True)

    def _poll_tasks(self, ray: Any, tasks: _TaskQueue) -> Iterator[JobEvent]:
        """Wait for worker messages or the poll interval, and yield the resulting events."""
        running = tasks.running
        timeout_s = get_poll_interval_s(self.silence_limit_s)
        start_s = time.monotonic()
        streams = list(running)
        ray.wait(streams, timeout=timeout_s, fetch_local=False)
        waited_s = min(time.monotonic() - start_s, timeout_s)
        # The first wait returns a single stream. Collect all ready streams so that none starves.
        ready, silent = ray.wait(streams, num_returns=len(streams), timeout=0, fetch_local=False)
        for stream in ready:
            attempts = running[stream]
            event, ended = _next_event(ray, stream, tasks, self.silence_limit_s)
            if ended:
                del running[stream]
                if not attempts.is_done:
                    tasks.waiting.append(attempts)
            if event is not None:
                yield _add_host_to_failure(event, tasks.workers.get(stream))
        for stream in silent:
            attempts = running[stream]
            if not attempts.has_started:  # Still pending, possibly behind other jobs.
                continue
            attempts.silent_s += waited_s
            if attempts.silent_s >= self.silence_limit_s:
                ray.cancel(stream, force=True)
                del running[stream]
                if not attempts.is_done:
                    event = attempts.fail_on_timeout(self.silence_limit_s)
                    yield _add_host_to_failure(event, tasks.workers.get(stream))
        is_idle = not ready and not any(attempts.has_started for attempts in running.values())
        tasks.idle_s = tasks.idle_s + waited_s if is_idle else 0.0
        start_timeout_s = max(self.silence_limit_s, _MIN_START_TIMEOUT_S)
        if tasks.idle_s >= start_timeout_s:
            raise WorkFailed(
                f"the Ray cluster started no job within {start_timeout_s:g} s",
                f"check with `ray status` that a node has {self.threads_per_worker} free CPU(s); "
                "silence_limit_s in a --config file sets the timeout",
            )

    @contextlib.contextmanager
    def _open_cluster(self) -> Iterator[Any]:
        """Connect to the Ray cluster, or start a local one, for the duration of the context."""
        ray = _import_ray()
        if ray.is_initialized() and not self.address:  # Reuse the caller's connection.
            yield ray
            return
        quiet = {"log_to_driver": False, "logging_level": logging.ERROR}
        address = self.address or os.environ.get("RAY_ADDRESS")
        variables = {name: os.environ.get(name, value) for name, value in _DEFAULT_ENV.items()}
        on_sigterm = signal.getsignal(signal.SIGTERM)
        with contextlib.ExitStack() as stack:
            stack.enter_context(override_environment(variables))
            if address and address != "local":  # Ray uses "local" for a new instance.
                _connect(ray, address, quiet, self.silence_limit_s)
            else:
                stack.enter_context(isolate_ray(ray))
                num_cpus = self.num_workers or get_default_num_workers(self.threads_per_worker)
                ray.init(
                    address="local",
                    num_cpus=num_cpus * self.threads_per_worker,
                    include_dashboard=False,
                    object_store_memory=_LOCAL_STORE_BYTES,
                    **quiet,
                )
            stack.callback(ray.shutdown)
            if on_sigterm is not None and threading.current_thread() is threading.main_thread():
                # `ray.init` installs its own, which exits without marking the run as interrupted.
                signal.signal(signal.SIGTERM, on_sigterm)
            stack.enter_context(_redirect_cluster_errors(ray))
            yield ray


def _next_event(
    ray: Any, stream: Any, tasks: _TaskQueue, timeout_s: float
) -> tuple[JobEvent | None, bool]:
    """Read the next message of a ready stream. Return its event and whether the stream ended."""
    attempts = tasks.running[stream]
    try:
        message = ray.get(next(stream), timeout=timeout_s)
    except StopIteration:
        return (
            None
            if attempts.is_done
            else attempts.handle_worker_loss("exited without reporting a result")
        ), True
    except ray.exceptions.RayTaskError as error:  # Raised outside the job, e.g. on import.
        failure = make_failure_message(error)
        if stream not in tasks.workers:
            message = f"the worker on {error.ip} cannot run mlscale: {summarize_error(error.cause)}"
            hint = "install the same mlscale version on every machine, then restart the cluster"
            failure = replace(failure, error=UserError(message, hint))
        return attempts.handle_message(failure), True
    except ray.exceptions.RayError as error:
        # Cancel even if only one message was lost, because later records would be out of order.
        ray.cancel(stream, force=True)
        return attempts.handle_worker_loss(f"was lost: {type(error).__name__}"), True
    if isinstance(message, WorkerStarted):
        tasks.workers[stream], message = message, None
    return attempts.handle_message(message), False


def _add_host_to_failure(event: JobEvent, worker: WorkerStarted | None) -> JobEvent:
    """Add the worker's host to a failure, unless the worker is on the driver's machine."""
    if worker is None or not isinstance(event, JobFailed | WorkerLost):
        return event
    if worker.has_cwd and worker.host == socket.gethostname():
        return event
    if isinstance(event, WorkerLost):
        return replace(event, reason=f"on {worker.host} {event.reason}")
    location = f"on {worker.host}"
    if worker.has_cwd and f"{location} " in event.error.message:
        return event
    if not worker.has_cwd:
        location += f", where the working directory {Path.cwd()} does not exist"
    error_type = UserError if isinstance(event.error, UserError) else WorkFailed
    return replace(event, error=error_type(f"{location}: {event.error.message}", event.error.hint))


def _connect(ray: Any, address: str, options: Mapping[str, Any], timeout_s: float) -> None:
    host, _, port = address.rpartition("://")[2].rpartition(":")
    try:
        if port.isdecimal():  # `ray.init` retries for many minutes
            with socket.create_connection((host, int(port)), _CONNECT_TIMEOUT_S) as connection:
                _wait_for_reply(connection, address, max(timeout_s, _CONNECT_TIMEOUT_S))
        ray.init(address=address, **options)
    except OSError as error:
        raise UserError(
            f"no Ray cluster found at {address}",
            "start one with `ray start --head`, or omit the address to use a local instance",
        ) from error


def _wait_for_reply(connection: socket.socket, address: str, timeout_s: float) -> None:
    """Check that the head's gRPC server responds: a frozen process still accepts connections."""
    connection.settimeout(timeout_s)
    try:
        with contextlib.suppress(ConnectionError):  # a TLS server hangs up, which is a response
            connection.sendall(_HTTP2_PREFACE)
            connection.recv(1)
    except TimeoutError:
        raise WorkFailed(
            f"the Ray cluster at {address} did not respond within {timeout_s:g} s",
            "check the head node with `ray status`",
        ) from None


def _import_ray() -> Any:
    try:
        import ray
    except ModuleNotFoundError as error:
        raise UserError(
            "--engine ray requires the 'ray' extra", "pip install 'mlscale[ray]'"
        ) from error
    return ray


def _redirect_cluster_errors(ray: Any) -> contextlib.AbstractContextManager[None]:
    """Redirect the cluster errors that Ray prints to stderr. Ray has no setting for this.

    These messages explain problems that produce no event, such as no node having enough CPUs.
    """
    module = ray._private.worker
    show = module.print_to_stdstream
    return override_attribute(
        module, "print_to_stdstream", lambda data, **rest: show({**data, "is_err": True}, **rest)
    )
