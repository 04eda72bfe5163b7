"""Jobs as tasks on a Ray cluster, one streaming task for each attempt of a job."""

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

from mlscale.core.engine.jobs import Failed, Lost
from mlscale.core.engine.ray_isolation import isolate_ray, override_attribute, override_environment
from mlscale.core.engine.ray_worker import Started, driver_context, perform_in_context
from mlscale.core.engine.tries import Tries, tick_s, tries_of
from mlscale.core.engine.work import describe
from mlscale.core.environment import default_workers
from mlscale.core.errors import UserError, WorkFailed, one_line

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Mapping, Sequence

    from mlscale.core.engine.jobs import Event, Job, Record

# Records are small and travel beside the object store, so a local cluster needs the least of it.
_LOCAL_STORE_BYTES = 100_000_000

_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_CONNECT_TIMEOUT_S = 20.0
_MIN_START_TIMEOUT_S = 60.0  # a worker takes a while to start, however short the silence limit

_DEFAULT_ENV = {
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",  # jobs that request no GPU still see all GPUs
    "PYTHONBREAKPOINT": "",  # `ray.init` overwrites it; listed so that it is restored
}


@dataclass(slots=True)
class _Tasks:
    """The state of one call of `RayEngine.run`.

    Attributes:
        waiting: Jobs that are not submitted yet, the next one last.
        running: Submitted jobs by their stream.
        workers: The worker of each started stream.
        idle_s: How long the driver has listened while the cluster ran none of its jobs.
    """

    waiting: list[Tries]
    running: dict[Any, Tries] = field(default_factory=dict)
    workers: dict[Any, Started] = field(default_factory=dict)
    idle_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RayEngine:
    """Runs jobs on a Ray cluster, in the driver's working directory and with its import path.

    A job fails if its worker has another mlscale, or does not share the job's output folder (the
    key "folder" of its payload) with the driver.

    Attributes:
        address: Cluster address. Default: RAY_ADDRESS, or a new instance that is confined to this
            machine (see `isolate_ray`).
        num_workers: Jobs given to the cluster at one time; all of them when None.
        threads_per_worker: Processor cores taken by each job, and threads it may use.
        max_attempts: Workers that may die over one job before it is given up.
        silence_limit_s: Seconds without a sign of life, from its start, after which a job
            is killed. Also the time that the cluster may leave all jobs pending.
    """

    address: str | None = None
    num_workers: int | None = None
    threads_per_worker: int = 1
    max_attempts: int = 3
    silence_limit_s: float = 600.0

    def run(
        self, work: str, jobs: Sequence[Job], finished: Mapping[str, Sequence[Record]]
    ) -> Generator[Event]:
        """Run the jobs; see `Engine.run`."""
        waiting = tries_of(jobs, finished, self.max_attempts)[::-1]
        most = self.num_workers or len(waiting)
        with self._cluster() as ray, driver_context(jobs) as context:
            remote = ray.remote(
                num_cpus=self.threads_per_worker,
                num_returns="streaming",
                max_retries=0,  # Ray's own retry would not know the finished records
            )(perform_in_context)
            tasks = _Tasks(waiting)
            running = tasks.running
            try:
                while waiting or running:
                    while waiting and len(running) < most:
                        tries = waiting.pop()
                        tries.begin()
                        stream = remote.remote(
                            context, work, tries.job.payload, tries.records, self.threads_per_worker
                        )
                        running[stream] = tries
                    yield from self._listen(ray, tasks)
            finally:
                for stream in reversed(running):  # none begins on the core of one before it
                    ray.cancel(stream, force=True)

    def _listen(self, ray: Any, tasks: _Tasks) -> Iterator[Event]:
        """Wait for the next messages or the next tick, and yield what they mean."""
        running = tasks.running
        timeout_s = tick_s(self.silence_limit_s)
        began_s = time.monotonic()
        streams = list(running)
        ray.wait(streams, timeout=timeout_s, fetch_local=False)
        listened_s = min(time.monotonic() - began_s, timeout_s)
        # The first wait ends with one stream; the others must not have to wait for it.
        ready, silent = ray.wait(streams, num_returns=len(streams), timeout=0, fetch_local=False)
        for stream in ready:
            tries = running[stream]
            event, ended = _next_event(ray, stream, tasks, self.silence_limit_s)
            if ended:
                del running[stream]
                if not tries.over:
                    tasks.waiting.append(tries)
            if event is not None:
                yield _name_host(event, tasks.workers.get(stream))
        for stream in silent:
            tries = running[stream]
            if not tries.heard:  # it is pending, possibly behind the other jobs
                continue
            tries.silent_s += listened_s
            if tries.silent_s >= self.silence_limit_s:
                ray.cancel(stream, force=True)
                del running[stream]
                if not tries.over:
                    event = tries.give_up_silent(self.silence_limit_s)
                    yield _name_host(event, tasks.workers.get(stream))
        is_idle = not ready and not any(tries.heard for tries in running.values())
        tasks.idle_s = tasks.idle_s + listened_s if is_idle else 0.0
        start_timeout_s = max(self.silence_limit_s, _MIN_START_TIMEOUT_S)
        if tasks.idle_s >= start_timeout_s:
            raise WorkFailed(
                f"the Ray cluster started no job within {start_timeout_s:g} s",
                f"check with `ray status` that a node has {self.threads_per_worker} free CPU(s); "
                "silence_limit_s in a --config file sets the timeout",
            )

    @contextlib.contextmanager
    def _cluster(self) -> Iterator[Any]:
        """Connect to the cluster, or start one, for the time of the context."""
        ray = _import_ray()
        if ray.is_initialized() and not self.address:  # the caller's own connection
            yield ray
            return
        quiet = {"log_to_driver": False, "logging_level": logging.ERROR}
        address = self.address or os.environ.get("RAY_ADDRESS")
        variables = {name: os.environ.get(name, value) for name, value in _DEFAULT_ENV.items()}
        on_sigterm = signal.getsignal(signal.SIGTERM)
        with contextlib.ExitStack() as stack:
            stack.enter_context(override_environment(variables))
            if address and address != "local":  # Ray's own name for a new instance
                _connect(ray, address, quiet, self.silence_limit_s)
            else:
                stack.enter_context(isolate_ray(ray))
                num_cpus = self.num_workers or default_workers(self.threads_per_worker)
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
            stack.enter_context(_cluster_errors_on_stderr(ray))
            yield ray


def _next_event(
    ray: Any, stream: Any, tasks: _Tasks, timeout_s: float
) -> tuple[Event | None, bool]:
    """Take the next message of a stream that has one; return its event and whether it ended."""
    tries = tasks.running[stream]
    try:
        message = ray.get(next(stream), timeout=timeout_s)
    except StopIteration:
        return (None if tries.over else tries.lose("ended without a word")), True
    except ray.exceptions.RayTaskError as error:  # before or around the job, such as an import
        failure = describe(error)
        if stream not in tasks.workers:
            message = f"the worker on {error.ip} cannot run mlscale: {one_line(error.cause)}"
            hint = "install the same mlscale on every machine, then restart the cluster"
            failure = replace(failure, error=UserError(message, hint))
        return tries.take(failure), True
    except ray.exceptions.RayError as error:
        # Also when only one message is lost: those after it would come out of order.
        ray.cancel(stream, force=True)
        return tries.lose(f"was lost: {type(error).__name__}"), True
    if isinstance(message, Started):
        tasks.workers[stream], message = message, None
    return tries.take(message), False


def _name_host(event: Event, worker: Started | None) -> Event:
    """Add the worker's host to a failure, unless the worker is on the driver's machine."""
    if worker is None or not isinstance(event, Failed | Lost):
        return event
    if worker.has_cwd and worker.host == socket.gethostname():
        return event
    if isinstance(event, Lost):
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
            f"there is no Ray cluster at {address}",
            "start one with `ray start --head`, or leave the address out for a local one",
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
            "engine 'ray' needs the extra 'ray'", "pip install 'mlscale[ray]'"
        ) from error
    return ray


def _cluster_errors_on_stderr(ray: Any) -> contextlib.AbstractContextManager[None]:
    """Send to stderr what Ray prints of a cluster's errors; it has no setting for that.

    They say what an event cannot, such as that no machine has the cores a job asks for.
    """
    module = ray._private.worker
    show = module.print_to_stdstream
    return override_attribute(
        module, "print_to_stdstream", lambda data, **rest: show({**data, "is_err": True}, **rest)
    )
