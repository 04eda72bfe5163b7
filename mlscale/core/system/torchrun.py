"""Read the torchrun launch environment of this process. Standard library only."""

from __future__ import annotations

import os
from dataclasses import dataclass

from mlscale.core.errors import MlscaleError

NONZERO_RANK_ERROR_DELAY_S = 10.0
"""Delay before a nonzero local rank prints a user error, so that it is usually printed once."""


@dataclass(frozen=True, slots=True)
class TorchrunWorld:
    """This process's position in a torchrun launch.

    Args:
        rank: Global rank. Rank 0 owns the run directory.
        size: World size: the number of processes on all machines.
        local_rank: Rank on this machine.
        local_size: Number of processes on this machine.
    """

    rank: int
    size: int
    local_rank: int
    local_size: int


class AlreadyReportedError(MlscaleError):
    """Exit without a message, because the failed rank and rank 0 already print the error."""


def torchrun_world() -> TorchrunWorld | None:
    """Return this process's rank and world size, or None if torchrun did not launch it."""
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        return None
    names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
    return TorchrunWorld(*(int(os.environ[name]) for name in names))


def get_launch_id() -> str:
    """Return an ID that all attempts of one torchrun process share. Empty without torchrun."""
    # The file is <unique directory>/attempt_N/<rank>/error.json.
    return os.environ.get("TORCHELASTIC_ERROR_FILE", "").rpartition(f"{os.sep}attempt_")[0]


def is_torchrun_restart(earlier_launch_id: str) -> bool:
    """Return whether torchrun is repeating the command of an earlier attempt.

    The restart count is not enough: it stays 0 on a machine that restarts because another failed.
    """
    has_restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    return has_restarted or (earlier_launch_id != "" and earlier_launch_id == get_launch_id())


def get_torchrun_world_size() -> int | None:
    """Return the torchrun world size, or None without torchrun."""
    world = torchrun_world()
    return world.size if world else None


def get_torchrun_rank() -> int:
    """Return this process's torchrun rank, or 0 without torchrun."""
    world = torchrun_world()
    return world.rank if world else 0
