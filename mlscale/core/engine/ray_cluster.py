"""Connection to an existing Ray cluster, or startup of a local instance."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator, Mapping
from typing import Any

from mlscale.core.engine.ray_isolation import find_attribute, isolate_ray
from mlscale.core.engine.ray_resources import Resources, list_node_resources
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.system.environment import override_environment
from mlscale.core.system.overrides import override_attribute
from mlscale.core.system.shell import format_install_command

# Records bypass the object store, and files pass through it in chunks, so a small one is enough.
_LOCAL_STORE_BYTES = 100_000_000

_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_CONNECT_TIMEOUT_S = 20.0

_DEFAULT_ENV = {
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",  # jobs that request no GPU still see all GPUs
    "PYTHONBREAKPOINT": "",  # `ray.init` overwrites it; listed so that it is restored
}


def uses_existing_cluster(address: str | None) -> bool:
    """Return whether `open_cluster` uses a running cluster instead of starting an instance."""
    ray = sys.modules.get("ray")
    is_connected = not address and ray is not None and ray.is_initialized()
    return is_connected or _get_cluster_address(address) is not None


def count_cluster_gpus(address: str | None, timeout_s: float) -> int:
    """Count the GPUs of a running cluster's live nodes.

    Raises:
        UserError: The cluster cannot be reached.
    """
    with open_cluster(address, timeout_s) as ray:
        return math.ceil(sum(node.num_gpus for node in list_node_resources(ray)))


@contextlib.contextmanager
def open_cluster(
    address: str | None, timeout_s: float, local: Resources | None = None
) -> Iterator[Any]:
    """Connect to the Ray cluster, or start a local one, and yield the `ray` module.

    Args:
        address: Cluster address. Default: the caller's connection, RAY_ADDRESS, or a new instance
            that is confined to this machine (see `isolate_ray`).
        timeout_s: Time that the head node may take to respond.
        local: Resources of a new instance. Default: those that Ray detects.
    """
    ray = _import_ray()
    if ray.is_initialized() and not address:  # Reuse the caller's connection.
        yield ray
        return
    quiet = {"log_to_driver": False, "logging_level": logging.ERROR}
    variables = {name: os.environ.get(name, value) for name, value in _DEFAULT_ENV.items()}
    on_sigterm = signal.getsignal(signal.SIGTERM)
    with contextlib.ExitStack() as stack:
        stack.enter_context(override_environment(variables))
        if address := _get_cluster_address(address):
            _connect(ray, address, quiet, timeout_s)
        else:
            stack.enter_context(isolate_ray(ray))
            ray.init(
                address="local",
                include_dashboard=False,
                object_store_memory=_LOCAL_STORE_BYTES,
                **(local._asdict() if local else {}),
                **quiet,
            )
        stack.callback(ray.shutdown)
        if on_sigterm is not None and threading.current_thread() is threading.main_thread():
            # `ray.init` installs its own, which exits without marking the run as interrupted.
            signal.signal(signal.SIGTERM, on_sigterm)
        stack.enter_context(_redirect_cluster_errors(ray))
        yield ray


def _get_cluster_address(address: str | None) -> str | None:
    address = address or os.environ.get("RAY_ADDRESS")
    return address if address and address != "local" else None  # Ray's name for a new instance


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
            "--engine ray requires the 'ray' extra", format_install_command("ray")
        ) from error
    return ray


def _redirect_cluster_errors(ray: Any) -> contextlib.AbstractContextManager[object]:
    """Redirect the cluster errors that Ray prints to stderr. Ray has no setting for this.

    These messages explain problems that produce no event, such as no node having enough CPUs.
    """
    module = find_attribute(ray, "_private.worker")
    show = find_attribute(module, "print_to_stdstream")
    if show is None:  # This also redirects the caller's output, so it is only the fallback.
        return contextlib.redirect_stdout(sys.stderr)
    return override_attribute(
        module, "print_to_stdstream", lambda data, **rest: show({**data, "is_err": True}, **rest)
    )
