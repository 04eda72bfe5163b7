"""Keep a Ray instance that is started on this machine off the network and out of `$HOME`.

By default, a new instance of Ray 2.60:

- queries the Azure, GCP and AWS metadata services from its API server, even with the dashboard and
  usage statistics disabled, and posts a usage report unless `ray.init` started it;
- queries the GCP metadata service if it finds a device that looks like a TPU;
- finds its IP address by connecting a socket to a public DNS server, and listens on all interfaces;
- under `uv run`, builds a new environment for its workers, which downloads packages;
- writes an authentication token to `~/.ray/auth_token`.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import warnings
from typing import TYPE_CHECKING, Any

from mlscale.core.system.environment import override_environment

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextlib.contextmanager
def isolate_ray(ray: Any) -> Iterator[None]:
    """Confine the Ray nodes started in this context to the loopback interface.

    Shut the nodes down before the context ends: it restores the environment and Ray's settings.
    If Ray lacks the private names that this needs, warn and use its public settings only.

    Args:
        ray: The imported `ray` module.
    """
    variables = {
        "RAY_USAGE_STATS_ENABLED": "0",
        # Despite its name, this selects single-machine mode on every platform.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_OVERRIDE_RESOURCES": '{"TPU": 0}',  # a given count skips autodetection
        # Other users of the machine can reach loopback ports, so authentication stays on.
        "RAY_AUTH_MODE": os.environ.get("RAY_AUTH_MODE", "token"),
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
    }
    # Ray read these from the environment when it was imported.
    constants = find_attribute(ray, "_private.ray_constants")
    node_type = find_attribute(ray, "_private.node.Node")
    if not hasattr(constants, "ENABLE_RAY_CLUSTER") or not hasattr(node_type, "start_api_server"):
        warnings.warn(
            f"the local instance of Ray {ray.__version__} is configured by environment variables "
            "only, so it may listen on all interfaces and query cloud metadata services; install "
            "the Ray version in constraints.txt to prevent that",
            stacklevel=1,
        )
    with contextlib.ExitStack() as stack:
        stack.callback(_reload_authentication, ray)
        stack.enter_context(override_environment(variables))
        _reload_authentication(ray)
        for name in ("ENABLE_RAY_CLUSTER", "RAY_ENABLE_UV_RUN_RUNTIME_ENV"):
            if hasattr(constants, name):
                stack.enter_context(override_attribute(constants, name, False))
        # No setting disables the API server. Tasks do not need it, and without the dashboard its
        # only module is the one for usage statistics.
        if hasattr(node_type, "start_api_server"):
            stack.enter_context(
                override_attribute(node_type, "start_api_server", lambda *_, **__: None)
            )
        yield


def find_attribute(owner: object, path: str) -> Any:
    """Return the attribute at a dotted path, or None if this version of Ray does not have it."""
    for name in path.split("."):
        owner = getattr(owner, name, None)
    return owner


@contextlib.contextmanager
def override_attribute(owner: object, name: str, value: object) -> Iterator[None]:
    """Replace an attribute for the duration of the context.

    Raises:
        AttributeError: The attribute does not exist, so that replacing it would have no effect.
    """
    previous = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, previous)


def _reload_authentication(ray: Any) -> None:
    """Make Ray read its cached authentication mode and token from the environment again."""
    initialize = find_attribute(ray, "_raylet.Config.initialize")
    get_loader = find_attribute(ray, "_raylet.AuthenticationTokenLoader.instance")
    if initialize and get_loader:  # older versions have no authentication
        initialize("")
        get_loader().reset_cache()
