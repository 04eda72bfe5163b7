"""Two machines as Linux namespaces, joined by a veth pair and without any other route.

Each has its own host name, its own disk at one common path, and Debian's default `/etc/hosts`,
which maps the host name to 127.0.1.1. The namespaces disappear when their processes exit.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

ADDRESSES = {"alpha": "10.77.0.1", "beta": "10.77.0.2"}
WAIT_FOR_EOF = ("sh", "-c", "echo ready; exec cat")


@dataclass
class Host:
    """One machine. Its `disk` is mounted at `mount_point`, where its commands start."""

    name: str
    disk: Path
    mount_point: Path
    pid: int
    processes: list[subprocess.Popen[str]] = field(default_factory=list)

    def enter(self) -> list[str]:
        """Return the command prefix that enters this machine."""
        return ["nsenter", f"--target={self.pid}", "-U", "-n", "-m", "-u", "--preserve-credentials"]

    def shell(self, script: str) -> None:
        """Run a shell script to completion."""
        subprocess.run([*self.enter(), "sh", "-ec", script], check=True, capture_output=True)

    def start(self, *args: object, env: Mapping[str, str] | None = None) -> subprocess.Popen[str]:
        """Start a command, with stdout and stderr in one pipe."""
        inherited = {key: value for key, value in os.environ.items() if key != "GLOO_SOCKET_IFNAME"}
        process = subprocess.Popen(
            [*self.enter(), "env", "-C", str(self.mount_point), *map(str, args)],
            env=inherited | dict(env or {}),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.processes.append(process)
        return process

    def stop_all(self) -> None:
        """Terminate the commands that are still running."""
        for process in self.processes:
            with process:
                process.terminate()


@contextlib.contextmanager
def two_hosts(directory: Path) -> Iterator[tuple[Host, Host]]:
    """Yield the machines alpha and beta. Skip the test if namespaces are unavailable."""
    (directory / "disk").mkdir()
    hosts: list[Host] = []
    with contextlib.ExitStack() as stack:
        try:
            for name in ADDRESSES:
                unshare = [*hosts[0].enter(), "unshare", "-nmu"] if hosts else ["unshare", "-rnmu"]
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
                holder = stack.enter_context(subprocess.Popen([*unshare, *WAIT_FOR_EOF], **pipes))
                if not holder.stdout.readline():
                    pytest.skip("user namespaces are unavailable")
                hosts.append(Host(name, directory / name, directory / "disk", holder.pid))
                stack.callback(hosts[-1].stop_all)
            hosts[0].shell(f"ip link add veth0 type veth peer name veth0 netns {hosts[1].pid}")
            for host in hosts:
                _configure(host, directory / f"{host.name}.hosts")
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"network namespaces are unavailable: {error}")
        yield hosts[0], hosts[1]


def _configure(host: Host, hosts_file: Path) -> None:
    addresses = ADDRESSES | {host.name: "127.0.1.1", "localhost": "127.0.0.1"}
    hosts_file.write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))
    host.disk.mkdir()
    host.shell(
        f"hostname {host.name}; ip link set lo up; ip link set veth0 up;"
        f"ip address add {ADDRESSES[host.name]}/24 dev veth0;"
        f"mount --bind {hosts_file} /etc/hosts; mount --bind {host.disk} {host.mount_point}"
    )
