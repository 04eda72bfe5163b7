"""Run the methods of an `EmulatorShard` in this process or in a worker process.

ale-py holds the GIL while it emulates, so parallel emulation needs processes.
"""

from __future__ import annotations

import contextlib
from collections import deque
from multiprocessing.connection import Connection
from typing import Any

from threadpoolctl import threadpool_limits

from mlscale.core.engine.process import PipeWorker, describe_exit, prepare_fork_server
from mlscale.core.errors import MlscaleError, WorkFailed
from mlscale.core.system.interrupts import INTERRUPT_SIGNALS, ignore_signals
from mlscale.rl.dqn.atari.emulator_shard import EmulatorShard


class LocalShard:
    """A shard in this process, created from the arguments of `EmulatorShard`."""

    def __init__(self, *arguments: Any) -> None:
        self._shard = EmulatorShard(*arguments)
        self._requests: deque[tuple[str, tuple[Any, ...]]] = deque()

    def send(self, method: str, *arguments: Any) -> None:
        """Request a method call, which runs in `receive`, while the workers run theirs."""
        self._requests.append((method, arguments))

    def receive(self) -> Any:
        """Return the result of the oldest requested call."""
        method, arguments = self._requests.popleft()
        return getattr(self._shard, method)(*arguments)

    def close(self) -> None:
        """Do nothing: the emulators are released with this object."""


class WorkerShard(PipeWorker):
    """A shard in a worker process, which exits when this object is closed or its process dies."""

    def __init__(self, *arguments: Any) -> None:
        prepare_fork_server([__name__], 1)
        super().__init__(_serve, arguments, name="emulators")

    def send(self, method: str, *arguments: Any) -> None:
        """Start a method call in the worker."""
        self.send_request((method, arguments))

    def receive(self) -> Any:
        """Wait for the result of the oldest call.

        Raises:
            WorkFailed: The call failed, or the worker died.
        """
        try:
            result, error = self.receive_reply()
        except (EOFError, OSError):
            self.process.join()
            raise WorkFailed(
                f"an emulator process {describe_exit(self.process.exitcode)}",
                "resume from the last checkpoint with `mlscale runs resume`",
            ) from None
        if error:
            raise WorkFailed(*error)
        return result


def _serve(connection: Connection, arguments: tuple[Any, ...]) -> None:
    # A scheduler signals every process of a job, and the last checkpoint needs these emulators.
    ignore_signals(INTERRUPT_SIGNALS)
    shard = EmulatorShard(*arguments)
    with threadpool_limits(1), contextlib.suppress(EOFError, ConnectionError):
        while True:
            method, method_arguments = connection.recv()
            try:
                connection.send((getattr(shard, method)(*method_arguments), None))
            except MlscaleError as error:
                connection.send((None, (error.message, error.hint)))
