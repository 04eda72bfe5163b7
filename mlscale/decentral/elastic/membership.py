"""Membership through the lighthouse of torchft, which forms a quorum of the live replicas.

torchrun's elastic rendezvous is not used, because it restarts all processes on every change, which
loses their state without a shared disk.

torchft's `Manager` is not used, because it listens on all interfaces and unpickles recovered state.
The data that replicas attach to a quorum is JSON.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import ModuleType
from typing import Any, NamedTuple

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.shell import quote_argument
from mlscale.decentral.elastic.addresses import Endpoint
from mlscale.decentral.elastic.blocking import ConnectionLostError, call_peer

PEER_TIMEOUT_FRACTION = 1 / 3
"""Fraction of the timeout after which a live replica that does not respond is excluded."""
MAX_HEARTBEAT_TIMEOUT_S = 10.0
HEARTBEAT_INTERVAL_S = 0.25
CONNECT_TIMEOUT_S = 2.0
QUORUM_TICK_MS = 50
SHUTDOWN_DELAY_S = 1.0
"""Time for the last quorum to reach the other replicas before the coordinator stops."""


class NoQuorumError(Exception):
    """The coordinator responds, but is waiting for other replicas."""


class Quorum(NamedTuple):
    """The live replicas.

    Attributes:
        name: Differs for every quorum.
        reports: The data that each replica has sent, by replica ID, in the same order everywhere.
    """

    name: str
    reports: dict[str, dict[str, Any]]


def import_torchft() -> ModuleType:
    """Import torchft's coordination API, with its telemetry and its logging disabled.

    Raises:
        UserError: torchft is not installed, or does not exist for this platform.
    """
    if sys.platform != "linux":
        raise UserError(
            "--elastic requires torchft, which exists only for Linux",
            "run it on Linux (WSL 2 on Windows), or omit --elastic",
        )
    os.environ["TORCHFT_USE_OTEL"] = "false"
    os.environ.setdefault("RUST_LOG", "error")
    try:
        from torchft import coordination
    except ImportError as error:
        raise UserError(
            f"--elastic requires torchft: {summarize_error(error)}",
            "in an environment of Python 3.13, the newest that torchft 0.2 supports, run "
            f"pip install -c constraints.txt {quote_argument('.[elastic]')}",
        ) from None
    module: ModuleType = coordination
    return module


@contextlib.contextmanager
def host_coordinator(coordinator: Endpoint, address: str, timeout_s: float) -> Iterator[bool]:
    """Run the lighthouse if its address is this replica's and its port is free. Yield whether."""
    server = None
    with contextlib.suppress(OSError, RuntimeError):  # The port is in use, or the host is unknown.
        if address in {info[4][0] for info in socket.getaddrinfo(coordinator.host, None)}:
            peer_timeout_s = PEER_TIMEOUT_FRACTION * timeout_s
            server = import_torchft().LighthouseServer(
                bind=str(Endpoint(address, coordinator.port)),
                min_replicas=1,  # Replicas apply --min-replicas themselves, to report the pause.
                join_timeout_ms=round(1000 * peer_timeout_s),
                quorum_tick_ms=QUORUM_TICK_MS,
                heartbeat_timeout_ms=round(1000 * min(MAX_HEARTBEAT_TIMEOUT_S, peer_timeout_s)),
            )
    try:
        yield server is not None
    finally:
        if server is not None:
            time.sleep(SHUTDOWN_DELAY_S)
            server.shutdown()


class Membership:
    """This replica's connection to the coordinator. It sends heartbeats from the first `join` on.

    They pause while `is_stalled` returns True.

    Attributes:
        replica_id: The replica's address, and a suffix that differs for every process.
    """

    def __init__(
        self,
        coordinator: Endpoint,
        address: str,
        check_interrupt: Callable[[], None],
        is_stalled: Callable[[], bool],
    ) -> None:
        self._torchft = import_torchft()
        self._url = f"http://{coordinator}"
        self._check_interrupt = check_interrupt
        self._is_stalled = is_stalled
        self._acknowledged_s = -math.inf
        self.replica_id = f"{address}/{uuid.uuid4().hex[:6]}"
        self._client: Any = None
        self._is_closed = threading.Event()
        self._heartbeats = threading.Thread(target=self._send_heartbeats, daemon=True)
        self._heartbeats.start()

    def join(self, report: dict[str, Any], timeout_s: float) -> Quorum:
        """Wait for the next quorum.

        Raises:
            ConnectionLostError: The coordinator is unreachable.
            NoQuorumError: It has acknowledged heartbeats, but no quorum has formed in time.
        """
        limit = timedelta(seconds=max(timeout_s, HEARTBEAT_INTERVAL_S))
        if self._client is None:
            connect_limit = min(limit, timedelta(seconds=CONNECT_TIMEOUT_S))
            self._client = call_peer(
                lambda: self._torchft.LighthouseClient(self._url, connect_limit),
                limit.total_seconds(),
                self._check_interrupt,
            )
        client = self._client
        deadline_s = time.monotonic() + limit.total_seconds()
        try:
            quorum = call_peer(
                lambda: client.quorum(self.replica_id, limit, data=report),
                limit.total_seconds(),
                self._check_interrupt,
            )
        except ConnectionLostError:
            self._client = None
            now_s = time.monotonic()
            has_timed_out = now_s >= deadline_s - HEARTBEAT_INTERVAL_S
            if has_timed_out and now_s - self._acknowledged_s < CONNECT_TIMEOUT_S:
                raise NoQuorumError from None
            raise
        return Quorum(
            f"{quorum.created.seconds}.{quorum.created.nanos}",
            {member.replica_id: member.data or {} for member in quorum.participants},
        )

    def close(self) -> None:
        """Stop sending heartbeats."""
        self._is_closed.set()
        self._heartbeats.join(2 * CONNECT_TIMEOUT_S)

    def _send_heartbeats(self) -> None:
        while not self._is_closed.wait(HEARTBEAT_INTERVAL_S):
            if (client := self._client) is not None and not self._is_stalled():
                with contextlib.suppress(TimeoutError, RuntimeError):  # `join` reports failures
                    client.heartbeat(self.replica_id, timedelta(seconds=CONNECT_TIMEOUT_S))
                    self._acknowledged_s = time.monotonic()
