"""The environment recorded with a result: versions, git state, command line and machine."""

from __future__ import annotations

import platform
import subprocess
import sys
from pathlib import Path
from typing import Any

from mlscale.core.resources.float32_kernels import get_float32_kernels
from mlscale.core.resources.limits import count_usable_cpus
from mlscale.core.system.environment import get_package_version
from mlscale.core.system.shell import format_shell_command
from mlscale.version import __version__

RECORDED_PACKAGES = (
    "torch", "numpy", "gymnasium", "ale-py", "mujoco-core",
    "transformers", "tokenizers", "datasets",
)  # fmt: skip


def describe_environment(device: str = "cpu") -> dict[str, Any]:
    """Collect the versions, git commit, command line, working directory and machine of a run.

    Versions are read from package metadata, so no heavy module is imported.
    """
    program = Path(sys.argv[0]).name.replace("__main__.py", "mlscale")  # for python -m mlscale
    commit, dirty = _get_git_state(Path(__file__).parents[2])
    return {
        "mlscale": __version__,
        "git": commit,
        "dirty": dirty,
        "folder": str(Path.cwd()),
        "command": format_shell_command([program, *sys.argv[1:]]),
        "python": platform.python_version(),
        "packages": {name: get_package_version(name) for name in RECORDED_PACKAGES},
        "torch": get_package_version("torch") or "",
        "device": device,
        "platform": platform.platform(),
        "threads": count_usable_cpus(),
        "float32_kernels": get_float32_kernels(),
    }


def describe_shared_environment(device: str = "cpu") -> dict[str, Any]:
    """Return the part of `describe_environment` that a report may show."""
    info = describe_environment(device)
    del info["folder"]
    program = Path(sys.argv[0])
    if program.stem != "mlscale" and not program.match("mlscale/__main__.py"):
        info["command"] = ""  # No one typed the arguments of a notebook's kernel or of a worker.
    return info


def _get_git_state(folder: Path) -> tuple[str, bool]:
    """Return the commit of mlscale's git checkout and whether it has uncommitted changes.

    Returns `("", False)` for an installed package, which its version identifies.
    """
    if not (folder.parent / ".git").exists():
        return "", False
    try:
        commit = _run_git(folder, "rev-parse", "HEAD")
        return commit, bool(_run_git(folder, "status", "--porcelain", "--untracked-files=no"))
    except (OSError, subprocess.SubprocessError):
        return "", False


def _run_git(folder: Path, *arguments: str) -> str:
    process = subprocess.run(  # noqa: S603 - fixed arguments, no shell
        ["git", "-C", str(folder), *arguments],  # noqa: S607 - the user's own git
        capture_output=True,
        text=True,
        check=True,
        timeout=10,
    )
    return process.stdout.strip()
