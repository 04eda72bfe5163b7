"""Local worker processes: how they start and exit, and the one that runs an attempt of a job."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import sys
import threading
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any

from mlscale.core.engine.attempts import JobAttempts
from mlscale.core.engine.jobs import Record
from mlscale.core.engine.work import WorkerMessage, get_thread_env_vars, run_job
from mlscale.core.resources.float32_kernels import get_float32_kernels, use_float32_kernels
from mlscale.core.resources.library_settings import use_library_settings
from mlscale.core.system.environment import override_environment
from mlscale.core.system.interrupts import (
    INTERRUPT_SIGNALS,
    NOTIFICATION_SIGNALS,
    ignore_signals,
    shield_child_processes,
)
from mlscale.core.user_code.protection.guard import get_protection_scope, protect_user_files
from mlscale.core.user_code.protection.policy import ProtectionScope

# The fork server imports torch once and then forks each job in milliseconds. Outside Linux, system
# libraries are not fork-safe, so processes are spawned, as Python does by default.
if sys.platform == "linux":
    MULTIPROCESSING_CONTEXT = multiprocessing.get_context("forkserver")
else:
    MULTIPROCESSING_CONTEXT = multiprocessing.get_context("spawn")

PRELOAD_HOOK = "mlscale.core.engine.preload"
"""Only the fork server imports this, after this module, which the preloaded modules may need."""
PRELOAD_ENV_VAR = "MLSCALE_PRELOAD"
MIN_WINDOWS_ERROR_STATUS = 0xC0000000
"""Windows reports a crash as an exit code, e.g. 0xC0000005 for an access violation."""


class WorkerProcess:
    """The driver's handle to the worker process that runs one attempt of a job."""

    def __init__(self, work: str, attempts: JobAttempts, num_threads: int) -> None:
        self.attempts = attempts
        self._messages, sender = MULTIPROCESSING_CONTEXT.Pipe(duplex=False)
        alive, self._lifeline = MULTIPROCESSING_CONTEXT.Pipe(duplex=False)
        job = (work, attempts.job.payload, attempts.records, num_threads, attempts.devices)
        try:
            self._process = start_worker_process(
                _send_job_messages, (sender, *job), alive, name=attempts.job.key
            )
        except BaseException:
            self._messages.close()
            self._lifeline.close()
            raise
        finally:
            sender.close()
            alive.close()

    @property
    def sentinel(self) -> int:
        """A handle that becomes ready when the worker process exits."""
        return self._process.sentinel

    @property
    def handles(self) -> list[Connection | int]:
        """The handles that become ready when the worker sends a message or exits."""
        return [self.sentinel] if self._messages.closed else [self.sentinel, self._messages]

    def receive(self) -> Iterator[WorkerMessage]:
        """Yield one pending message, or all remaining messages if the worker has exited."""
        while not self._messages.closed:
            try:
                if not self._messages.poll():  # On Windows, this fails once the pipe is closed.
                    return
                message = self._messages.recv()
            except InterruptedError:  # See `wait_for_handles`.
                continue
            except (EOFError, OSError):  # The worker closed the pipe or died mid-message.
                self._messages.close()
                return
            yield message
            if self._process.is_alive():  # Let the other jobs have a turn.
                return

    def kill(self) -> None:
        """Kill the worker process with a signal that it cannot catch."""
        self._process.kill()

    def close(self) -> str:
        """Wait for the worker to exit, release its resources and describe how it exited."""
        self._process.join()
        exitcode = self._process.exitcode
        self._process.close()
        self._messages.close()
        self._lifeline.close()
        return describe_exit(exitcode)


class PipeWorker:
    """A process that answers requests over a pipe, and exits when this process does.

    It runs `serve(connection, argument)`. See `start_worker_process` for the other arguments.
    """

    def __init__(
        self, serve: Callable[..., None], argument: Any, *, name: str, new_session: bool = False
    ) -> None:
        self.connection, worker_end = MULTIPROCESSING_CONTEXT.Pipe()
        alive, self._lifeline = MULTIPROCESSING_CONTEXT.Pipe(duplex=False)
        with worker_end, alive:
            self.process = start_worker_process(
                serve, (worker_end, argument), alive, name=name, new_session=new_session
            )

    def send_request(self, request: Any) -> None:
        """Send a request. If the worker has died, reading the reply fails instead."""
        with contextlib.suppress(OSError):
            self.connection.send(request)

    def receive_reply(self) -> Any:
        """Wait for the next reply.

        Raises:
            EOFError, OSError: The worker has died.
        """
        while True:
            with contextlib.suppress(InterruptedError):  # See `wait_for_handles`.
                return self.connection.recv()

    def close(self) -> None:
        """End the process and wait for it."""
        self.connection.close()
        self._lifeline.close()
        self.process.join()


def wait_for_handles(handles: Sequence[Connection | int], timeout_s: float) -> set[object]:
    """Return the connections and process sentinels that are ready, once any is or time is up."""
    try:
        return set(wait(handles, timeout_s))
    except InterruptedError:  # On Windows, Ctrl-C ends a wait even if its handler does not raise.
        return set()


def describe_exit(exitcode: int | None) -> str:
    """Describe a process exit code, e.g. "was killed by SIGKILL"."""
    if exitcode is not None and exitcode >= MIN_WINDOWS_ERROR_STATUS:
        return f"crashed with status 0x{exitcode:X}"
    if exitcode is None or exitcode >= 0:
        return f"exited with code {exitcode}"
    try:
        name = signal.Signals(-exitcode).name
    except ValueError:
        name = f"signal {-exitcode}"
    out_of_memory = " (out of memory?)" if name == "SIGKILL" else ""
    return f"was killed by {name}{out_of_memory}"


def prepare_fork_server(modules: Sequence[str], num_threads: int) -> None:
    """Start this process's fork server unless it is already running.

    A process has a single fork server for its lifetime, so modules requested by later calls are
    imported by each job instead.

    Args:
        modules: Modules to import once for all future jobs.
        num_threads: Number of threads that the imported libraries may use.
    """
    if not _uses_fork_server():
        return
    forkserver.set_forkserver_preload([__name__, PRELOAD_HOOK])
    environment = {
        **get_thread_env_vars(num_threads),
        PRELOAD_ENV_VAR: ",".join(modules),
        "PYTHONPATH": os.pathsep.join(sys.path),  # Python 3.13.0 does not pass it on.
        # Keep a queue.py in the working directory from shadowing the stdlib.
        "PYTHONSAFEPATH": "1",
    }
    with override_environment(environment), _block_interrupts(True):
        forkserver.ensure_running()


def start_worker_process(
    target: Callable[..., None],
    args: tuple[Any, ...],
    alive: Connection,
    *,
    name: str,
    new_session: bool = False,
) -> BaseProcess:
    """Start a process that calls `target(*args)`, with this process's environment.

    Args:
        target: A module-level function.
        args: Its arguments, which must be picklable.
        alive: The read end of a pipe. The process is killed when the write end is closed.
        name: The name of the process.
        new_session: Whether the process leads its own process group, on Linux. It then receives no
            terminal signals, and the processes that it starts are killed with it.
    """
    context = (dict(os.environ), get_protection_scope(), get_float32_kernels())
    main_args = (alive, *context, new_session, target, args)
    process = MULTIPROCESSING_CONTEXT.Process(target=_main, args=main_args, name=name)
    with _hide_main_module(), _block_interrupts(not _uses_fork_server()):
        process.start()
    return process


def _main(
    alive: Connection,
    environment: Mapping[str, str],
    scope: ProtectionScope | None,
    float32_kernels: str,
    new_session: bool,
    target: Callable[..., None],
    args: tuple[Any, ...],
) -> None:
    if new_session and sys.platform == "linux":
        os.setsid()
    exit_when_pipe_closes(alive, with_group=new_session)
    ignore_signals((signal.SIGINT, *NOTIFICATION_SIGNALS))  # Only the driver handles them.
    if hasattr(signal, "pthread_sigmask"):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    os.dup2(2, 1)  # stdout is reserved for the command's result.
    os.environ.clear()  # The fork server's environment is stale.
    os.environ.update(environment)
    # A `DataLoader` in the job starts its workers as it would in a script, not by a fork server.
    multiprocessing.set_start_method(None, force=True)
    with protect_user_files(scope), use_library_settings(), use_float32_kernels(float32_kernels):
        target(*args)


def _send_job_messages(
    sender: Connection,
    work: str,
    payload: Mapping[str, Any],
    finished: Sequence[Record],
    num_threads: int,
    devices: Sequence[str],
) -> None:
    with contextlib.suppress(BrokenPipeError):  # The driver has stopped listening.
        for message in run_job(work, payload, finished, num_threads, devices):
            sender.send(message)


def _uses_fork_server() -> bool:
    return MULTIPROCESSING_CONTEXT.get_start_method() == "forkserver"


@contextlib.contextmanager
def _hide_main_module() -> Iterator[None]:
    """Temporarily hide `__main__`, which multiprocessing would re-execute in every job.

    Re-executing it would import the whole CLI, and a script without a main guard would launch its
    jobs again. Jobs do not need it, because work functions are referenced by module name.
    """
    main = sys.modules["__main__"]
    sys.modules["__main__"] = types.ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


@contextlib.contextmanager
def _block_interrupts(enabled: bool) -> Iterator[None]:
    """Block the interrupt signals, so that processes started in the block inherit the mask.

    A signal to the process group would otherwise kill a starting worker or the fork server.
    """
    if not enabled or not hasattr(signal, "pthread_sigmask"):
        yield
        return
    with shield_child_processes():
        resource_tracker.ensure_running()  # Starting the tracker unblocks SIGINT and SIGTERM.
    with shield_child_processes(INTERRUPT_SIGNALS):
        yield


def exit_when_pipe_closes(lifeline: Connection, *, with_group: bool = False) -> None:
    """Kill this process as soon as the other end of `lifeline` is closed.

    Args:
        lifeline: The read end of a pipe.
        with_group: Whether to kill the whole process group that this process leads, on Linux.
    """
    if sys.platform == "linux":
        import fcntl

        fd = lifeline.fileno()
        fcntl.fcntl(fd, fcntl.F_SETOWN, -os.getpid() if with_group else os.getpid())
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_ASYNC)
        if lifeline.poll():  # The pipe closed before the signal was armed.
            os._exit(1)
    else:
        threading.Thread(target=_wait_and_exit, args=(lifeline,), daemon=True).start()


def _wait_and_exit(lifeline: Connection) -> None:
    with contextlib.suppress(BrokenPipeError):  # On Windows, if the pipe is already closed.
        lifeline.poll(None)
    os._exit(1)
