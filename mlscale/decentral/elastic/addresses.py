"""The addresses of elastic training. Standard library only: `--help` imports this."""

from __future__ import annotations

import ipaddress
from typing import NamedTuple
from urllib.parse import urlsplit

from mlscale.core.errors import UserError

DEFAULT_COORDINATOR_PORT = 29510


class Endpoint(NamedTuple):
    """A host name or IP address, and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        """Return HOST:PORT, with an IPv6 address in brackets."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_coordinator(text: str) -> Endpoint:
    """Parse HOST or HOST:PORT.

    Raises:
        UserError: The text has another form.
    """
    try:
        url = urlsplit(f"//{text}")
        if url.hostname and url.netloc == text and url.username is None and url.port != 0:
            return Endpoint(url.hostname, url.port or DEFAULT_COORDINATOR_PORT)
    except ValueError:
        pass
    raise UserError(
        f"invalid --coordinator {text!r}", "use HOST or HOST:PORT, with an IPv6 address in brackets"
    )


def check_listen_address(text: str) -> None:
    """Raise `UserError` unless the text is a single IP address."""
    try:
        is_valid = not ipaddress.ip_address(text).is_unspecified
    except ValueError:
        is_valid = False
    if not is_valid:
        raise UserError(
            f"invalid --address {text!r}",
            "use the IP address at which the other machines reach this one",
        )
