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
import re
import secrets
from collections.abc import Iterable, Iterator
from typing import Any

from mlscale.core.errors import UserError
from mlscale.core.system.environment import override_environment
from mlscale.core.system.overrides import override_attribute

MIN_RAY_VERSION = (2, 55)
"""Ray has tokens since 2.52, but the HTTP server of its node agent checks them only since 2.54.
2.55 is the oldest version with a wheel for Python 3.14, and the oldest that was tested."""

_LOOPBACK_ATTRIBUTES = (
    "_private.ray_constants.ENABLE_RAY_CLUSTER",
    "_private.node.Node.start_api_server",
)
_TOKEN_ATTRIBUTES = ("_raylet.Config.initialize", "_raylet.AuthenticationTokenLoader.instance")


@contextlib.contextmanager
def isolate_ray(ray: Any) -> Iterator[None]:
    """Confine the Ray nodes started in this context to the loopback interface.

    Shut the nodes down before the context ends: it restores the environment and Ray's settings.
    The nodes require a new token, unless the user has set RAY_AUTH_MODE=disabled.

    Args:
        ray: The imported `ray` module.

    Raises:
        UserError: This version of Ray cannot be confined or cannot require a token, or
            RAY_AUTH_MODE is invalid.
    """
    # Other users of the machine can reach loopback ports, so authentication is on by default.
    auth_mode = os.environ.get("RAY_AUTH_MODE") or "token"
    if auth_mode.lower() not in ("token", "disabled"):  # Older versions take it as "disabled".
        raise UserError(f"RAY_AUTH_MODE must be token or disabled, got {auth_mode!r}")
    _check_isolation_support(ray, needs_token=auth_mode.lower() == "token")
    variables = {
        "RAY_USAGE_STATS_ENABLED": "0",
        # Despite its name, this selects single-machine mode on every platform.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_OVERRIDE_RESOURCES": '{"TPU": 0}',  # a given count skips autodetection
        "RAY_AUTH_MODE": auth_mode,
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
    }
    # Ray read these from the environment when it was imported.
    constants = ray._private.ray_constants
    node_type = ray._private.node.Node
    with contextlib.ExitStack() as stack:
        stack.callback(_reload_authentication, ray)
        stack.enter_context(override_environment(variables))
        _reload_authentication(ray)
        for name in ("ENABLE_RAY_CLUSTER", "RAY_ENABLE_UV_RUN_RUNTIME_ENV"):
            if hasattr(constants, name):
                stack.enter_context(override_attribute(constants, name, False))
        # No setting disables the API server. Tasks do not need it, and without the dashboard its
        # only module is the one for usage statistics.
        stack.enter_context(
            override_attribute(node_type, "start_api_server", lambda *_, **__: None)
        )
        yield


def _check_isolation_support(ray: Any, *, needs_token: bool) -> None:
    version = tuple(map(int, re.findall(r"\d+", ray.__version__)[:2]))
    has_token = version >= MIN_RAY_VERSION and _has_attributes(ray, _TOKEN_ATTRIBUTES)
    if not _has_attributes(ray, _LOOPBACK_ATTRIBUTES):
        problem = "cannot be confined to this machine"
    elif needs_token and not has_token:
        problem = "cannot be protected with a token, so other users could run code on it"
    else:
        return
    raise UserError(
        f"a local instance of Ray {ray.__version__} {problem}",
        "install the version of Ray in mlscale's constraints.txt, or use another --engine",
    )


def _has_attributes(owner: object, paths: Iterable[str]) -> bool:
    return all(find_attribute(owner, path) is not None for path in paths)


def find_attribute(owner: object, path: str) -> Any:
    """Return the attribute at a dotted path, or None if this version of Ray does not have it."""
    for name in path.split("."):
        owner = getattr(owner, name, None)
    return owner


def _reload_authentication(ray: Any) -> None:
    """Make Ray read its cached authentication mode and token from the environment again."""
    initialize, get_loader = (find_attribute(ray, path) for path in _TOKEN_ATTRIBUTES)
    if initialize and get_loader:  # They may be missing if the user has disabled authentication.
        initialize("")
        get_loader().reset_cache()
